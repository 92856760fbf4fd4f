"""Sharding across several groups of nodes: locating keys, and moving shards between groups."""
