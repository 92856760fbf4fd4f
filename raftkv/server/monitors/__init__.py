"""Background checks of a running node's membership, disk space, log and state."""
