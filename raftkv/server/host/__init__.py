"""What a node gets from the machine that it runs on: memory, threads, files and directories."""
