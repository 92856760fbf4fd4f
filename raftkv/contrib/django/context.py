"""Context isolation, so that a task's language, time zone and context variables don't leak to the next."""

from contextlib import suppress
from contextvars import Context, copy_context
from typing import Any

from django.core.cache import caches
from django.tasks import task_backends

# These registries store their backends in context variables. Database connections are thread-local instead.
_BACKEND_REGISTRIES: list[Any] = [caches, task_backends]


def copy_task_context() -> Context:
    """Copy this thread's context for one task or scheduled run. All copies share the thread's connections."""
    # Create the backends before copying. A backend created inside the copy would be discarded with it, so
    # every task would reconnect.
    for registry in _BACKEND_REGISTRIES:
        for alias in registry:
            # A misconfigured backend must only fail the tasks that use it.
            with suppress(Exception):
                # The lookup creates the backend.
                registry[alias]
    return copy_context()
