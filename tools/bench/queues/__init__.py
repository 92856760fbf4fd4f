"""Comparison of raftkv's queue with rq and Celery: ``scripts/bench queues``."""
