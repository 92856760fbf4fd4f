"""Runs in which many tasks share a real client and its WebSockets (docs/internals/simulator.md)."""
