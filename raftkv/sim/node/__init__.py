"""The simulated process in which a real node runs: its environment, disk, threads and peer connections."""
