"""Enqueues tasks when their database transaction commits.

Django skips a transaction's remaining ``on_commit`` callbacks once one raises. So the rejection of one task
is handed on to the transaction's later tasks, and the last of them raises it.
"""

import logging
from collections.abc import Callable
from itertools import count
from weakref import WeakKeyDictionary, WeakSet

from django.db import transaction

import raftkv

logger = logging.getLogger("raftkv.contrib.django")

# These come at once, and may concern only one task or queue. In an outage, each further task would block the
# caller for another timeout.
_REJECTIONS = (raftkv.TooLarge, raftkv.BadRequest, raftkv.PermissionDenied, raftkv.QuotaExceeded)

# Django doesn't report a rollback, but it drops the callbacks, which then leave their set.
_pending_by_connection: WeakKeyDictionary[object, WeakSet[_PendingTask]] = WeakKeyDictionary()
_sequence_numbers = count()


def enqueue_on_commit(description: str, put_job: Callable[[], None]) -> None:
    """Call ``put_job`` when the default database's current transaction commits."""
    pending = _pending_by_connection.setdefault(transaction.get_connection(), WeakSet())
    task = _PendingTask(description, put_job, pending)
    pending.add(task)
    transaction.on_commit(task.enqueue)


class _PendingTask:
    def __init__(self, description: str, put_job: Callable[[], None], pending: WeakSet[_PendingTask]) -> None:
        self._description = description
        self._put_job = put_job
        self._pending = pending
        self._number = next(_sequence_numbers)
        # The transaction's first rejection so far.
        self._rejection: Exception | None = None

    def enqueue(self) -> None:
        self._pending.discard(self)
        try:
            self._put_job()
        except Exception as error:
            logger.error(
                "The transaction is committed, but enqueuing %s failed: %s", self._description, error
            )
            if not isinstance(error, _REJECTIONS):
                for task in self._find_later_tasks():
                    logger.error("The transaction is committed, but %s isn't enqueued", task._description)
                raise
            self._rejection = self._rejection or error
        if self._rejection is None:
            return
        later_tasks = self._find_later_tasks()
        if not later_tasks:
            raise self._rejection
        later_tasks[0]._rejection = self._rejection

    def _find_later_tasks(self) -> list[_PendingTask]:
        later_tasks = (task for task in self._pending if task._number > self._number)
        return sorted(later_tasks, key=lambda task: task._number)
