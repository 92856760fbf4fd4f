"""Simulations with real clients, covering shared WebSockets and queues (docs/internals/simulator.md)."""
