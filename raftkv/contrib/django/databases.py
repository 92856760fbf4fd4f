"""Database connection handling for tasks and schedules."""

from collections.abc import Iterator
from contextlib import contextmanager

from django.db import DEFAULT_DB_ALIAS, connections


def is_in_transaction() -> bool:
    """Return whether this thread is in an ``atomic`` block of the default database, without connecting."""
    initialized = connections.all(initialized_only=True)
    return any(
        connection.alias == DEFAULT_DB_ALIAS and connection.in_atomic_block for connection in initialized
    )


@contextmanager
def recycle_connections() -> Iterator[None]:
    """Close this thread's unusable or expired database connections, before and after the block."""
    _close_old_connections()
    try:
        yield
    finally:
        _close_old_connections()


def _close_old_connections() -> None:
    for connection in connections.all(initialized_only=True):
        # Unlike Django's ``close_old_connections``, preserve the transaction of a test that runs a worker.
        if not connection.in_atomic_block:
            connection.close_if_unusable_or_obsolete()
