"""Simulates a store with several groups, between which shards move."""
