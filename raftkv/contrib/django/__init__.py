"""The app for Django: a client from the settings, a rate limit, tasks, schedules and system checks.

See docs/guide/django.md. Only tasks need Django 6, and every module can be imported without it.
"""

from raftkv.contrib.django.conf import client
from raftkv.contrib.django.limits import rate_limit

__all__ = ["client", "rate_limit"]
