"""Background tasks that watch a running node: its members, disk space, log and state."""
