"""Locks, elections, queues, services, partitions and views, built on the clients' public calls."""
