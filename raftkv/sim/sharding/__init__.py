"""Simulation of a sharded store, in which shards move between several groups."""
