"""Runs with real clients: tasks that share their WebSocketPool, and queues (docs/internals/simulator.md)."""
