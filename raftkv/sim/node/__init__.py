"""A real node in a simulated process: its environment, disk and peers."""
