"""Locks, elections, services, partitions and views, built on the clients' public calls."""
