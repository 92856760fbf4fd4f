"""Simulations of job queues and schedules, with real clients (docs/internals/simulator.md)."""
