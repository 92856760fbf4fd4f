"""A node's connections to the other groups of a sharded store."""
