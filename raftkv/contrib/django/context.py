"""Keeps a task's language, time zone and context variables from leaking into the next task."""

from contextlib import suppress
from contextvars import Context, copy_context
from typing import Any

import django
from django.core.cache import caches

# These handlers store their backends in context variables. Database connections are thread-local instead.
_HANDLERS: list[Any] = [caches]
if django.VERSION >= (6,):
    from django.tasks import task_backends

    _HANDLERS.append(task_backends)


def copy_task_context() -> Context:
    """Copy this thread's context for one task or scheduled run. All copies share the thread's connections."""
    # A backend that was first created in the copy would be discarded with it, and reconnect for each task.
    for handler in _HANDLERS:
        for alias in handler:
            # A misconfigured backend must only fail the tasks that use it.
            with suppress(Exception):
                handler[alias]
    return copy_context()
