"""Admission control that stops new jobs from filling the store's entire quota.

Otherwise, a backlog would leave no capacity for the settings and locks that workers may need to process it.

The *failure record* of a failed job needs capacity too. If capacity is low, the record is reduced to a *short
error*: a truncated message without the traceback.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from raftkv.base.text import format_size
from raftkv.database.types import Quota
from raftkv.errors import QuotaExceeded
from raftkv.state_machine.store.store import Store

# New jobs may fill the store up to this fraction of its quota.
_JOB_QUOTA_FRACTION = 0.95

# The share of the remaining capacity for new jobs that one queue's tracebacks may use.
_TRACEBACK_FRACTION = 0.1

# How far short errors may exceed the quota. A full store may only grow by a limited amount
# (``database/quota_exemptions.py``), and most of that is left for the keys with which workers claim jobs.
_SHORT_ERROR_OVERDRAFT_BYTES = 128 << 10


class JobAdmissionController:
    """Decides whether new jobs and failure records fit in the quota.

    It counts the in-flight puts of the local node, but can't see those of other nodes.
    """

    def __init__(self, store: Store, quota: Quota) -> None:
        self._store = store
        self._quota = quota
        self._pending_bytes = 0

    @property
    def _used_bytes(self) -> int:
        return self._store.size_bytes + self._quota.overhead_bytes

    def can_admit(self, added_bytes: int) -> bool:
        """Return whether the store can grow by ``added_bytes`` without exceeding the limit for new jobs."""
        return (
            self._used_bytes + self._pending_bytes + added_bytes
            <= _JOB_QUOTA_FRACTION * self._quota.limit_bytes
        )

    def can_store_traceback(self, record_bytes: int, stored_failures: int) -> bool:
        """Return whether a queue that has ``stored_failures`` records may add one with a traceback.

        Assume that its other records have the same size, because summing their sizes would need a scan.
        """
        all_records_bytes = (stored_failures + 1) * record_bytes
        required_free_bytes = round(all_records_bytes / _TRACEBACK_FRACTION)
        return self.can_admit(required_free_bytes)

    @property
    def can_store_short_error(self) -> bool:
        return self._used_bytes <= self._quota.limit_bytes + _SHORT_ERROR_OVERDRAFT_BYTES

    def make_quota_error(self) -> QuotaExceeded:
        """Create the error for a put that isn't admitted."""
        quota = self._quota
        return QuotaExceeded(
            f"no job was added: the store holds {format_size(self._used_bytes)}, and new jobs fill it only "
            f"to {_JOB_QUOTA_FRACTION:.0%} of its quota of {format_size(quota.limit_bytes)}. "
            f"Let workers catch up, delete jobs or keys, or {quota.limit_increase_advice}",
            extra={"size_bytes": self._used_bytes, "quota_bytes": quota.limit_bytes},
        )

    @contextmanager
    def reserve_bytes(self, added_bytes: int) -> Iterator[None]:
        """Count ``added_bytes`` as used for the duration of the ``with`` block."""
        self._pending_bytes += added_bytes
        try:
            yield
        finally:
            self._pending_bytes -= added_bytes
