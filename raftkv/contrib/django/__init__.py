"""Django integration: a shared client, rate limiting, a task backend, schedules and system checks.

See docs/guide/django.md.
"""

from raftkv.contrib.django.conf import client
from raftkv.contrib.django.limits import rate_limit

__all__ = ["client", "rate_limit"]
