"""Keeps new jobs out of the last part of the quota.

Otherwise a backlog would leave no room for settings and locks, which its own workers may need to shrink it.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from raftkv.base.text import format_size
from raftkv.database.types import Quota
from raftkv.errors import QuotaExceeded
from raftkv.state_machine.store.store import Store

_JOB_QUOTA_FRACTION = 0.95

# The share of the remaining capacity for new jobs that one queue's tracebacks may use.
_TRACEBACK_FRACTION = 0.1

# Short errors may exceed the quota by this much. Most of the reserve for claims remains (``quota_exemptions.py``).
_SHORT_ERRORS_BYTES = 128 << 10


class JobAdmissionControl:
    """The room for the new jobs of one node. It can't count the puts in progress at other nodes."""

    def __init__(self, store: Store, quota: Quota) -> None:
        self._store = store
        self._quota = quota
        self._pending_bytes = 0

    @property
    def _used_bytes(self) -> int:
        return self._store.size_bytes + self._quota.overhead_bytes

    def can_admit(self, adds_bytes: int) -> bool:
        return (
            self._used_bytes + self._pending_bytes + adds_bytes
            <= _JOB_QUOTA_FRACTION * self._quota.limit_bytes
        )

    def can_store_traceback(self, record_bytes: int, stored_failures: int) -> bool:
        """Return whether a queue with ``stored_failures`` may store another complete failure record.

        Assume that its other records have the same size, because summing their sizes would need a scan.
        """
        return self.can_admit(round((stored_failures + 1) * record_bytes / _TRACEBACK_FRACTION))

    @property
    def can_store_short_error(self) -> bool:
        return self._used_bytes <= self._quota.limit_bytes + _SHORT_ERRORS_BYTES

    def make_quota_error(self) -> QuotaExceeded:
        """The error for a put that isn't admitted."""
        quota = self._quota
        return QuotaExceeded(
            f"no job was added: the store holds {format_size(self._used_bytes)}, and new jobs fill it only to "
            f"{_JOB_QUOTA_FRACTION:.0%} of its quota of {format_size(quota.limit_bytes)}. Let workers catch up, delete "
            f"jobs or keys, or {quota.increase_hint}",
            extra={"size_bytes": self._used_bytes, "quota_bytes": quota.limit_bytes},
        )

    @contextmanager
    def reserve(self, adds_bytes: int) -> Iterator[None]:
        """Within the block, ``adds_bytes`` count as stored."""
        self._pending_bytes += adds_bytes
        try:
            yield
        finally:
            self._pending_bytes -= adds_bytes
