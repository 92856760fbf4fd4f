"""Runs in which many tasks share a real client, which joins their calls (docs/internals/simulator.md)."""
