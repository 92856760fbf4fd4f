"""A node in a sharded store: its background work, and its connections to the other groups."""
