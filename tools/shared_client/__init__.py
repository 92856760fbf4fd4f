"""Simulations in which tasks share real clients and their WebSockets (docs/internals/simulator.md)."""
