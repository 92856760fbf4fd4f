"""Integrations with APScheduler, Celery and Django.

Each integration requires its own package extra. Except for the Django task backend, they use only the public
client API.
"""
