"""The project's database connections, as tasks and schedules see them."""

from collections.abc import Iterator
from contextlib import contextmanager

from django.db import DEFAULT_DB_ALIAS, connections


def is_in_transaction() -> bool:
    """Whether this thread is in an ``atomic`` block of the default database. It opens no connection."""
    used = connections.all(initialized_only=True)
    return any(each.alias == DEFAULT_DB_ALIAS and each.in_atomic_block for each in used)


@contextmanager
def recycle_connections() -> Iterator[None]:
    """Closes this thread's broken and old connections, before and after the block."""
    _close_old_connections()
    try:
        yield
    finally:
        _close_old_connections()


def _close_old_connections() -> None:
    for connection in connections.all(initialized_only=True):
        # Django's function of this name would also end the transaction of a test that runs a worker.
        if not connection.in_atomic_block:
            connection.close_if_unusable_or_obsolete()
