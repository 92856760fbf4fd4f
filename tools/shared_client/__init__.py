"""Runs with real clients: tasks that share their WebSockets, and queues (docs/internals/simulator.md)."""
