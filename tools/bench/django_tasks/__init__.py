"""Comparison of Django tasks on raftkv with django-tasks-db on PostgreSQL."""
