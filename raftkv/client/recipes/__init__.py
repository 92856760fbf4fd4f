"""Coordination recipes built on the client's public API: locks, elections, queues, views and more."""
