"""Fair-share quotas for bounded tables that several users share.

A user may add to a table only while that user's usage is less than the table's free capacity. As a result,
one user can fill about half of the table, the next user half of the remainder, and light users still find
space. The rule needs no configuration, and never evicts anything.

A fixed limit per user would have to suit both 2 users and 2,000, and evicting entries would break the
guarantees of leases and idempotency keys. Network switches use this rule for their buffers (Choudhury and
Hahne, dynamic queue length thresholds).
"""

from collections.abc import Iterator
from contextlib import contextmanager

# The user of a node's internal requests, and of all requests if authentication is disabled. It is exempt from
# the fair-share rule, and may fill a table.
NO_USER = ""


class FairShareQuota:
    """Tracks each user's usage of one table, in that table's unit (such as entries or bytes)."""

    def __init__(self) -> None:
        self.total_usage = 0
        # Users with zero usage are omitted.
        self._usage_by_user: dict[str, int] = {}

    def __getitem__(self, user: str) -> int:
        return self._usage_by_user.get(user, 0)

    def users(self) -> list[str]:
        """Return the users with nonzero usage, sorted. ``NO_USER`` isn't included."""
        return sorted(self._usage_by_user)

    def add(self, user: str, amount: int) -> None:
        """Add ``amount`` to the user's usage. A negative amount releases capacity."""
        self.total_usage += amount
        if user == NO_USER:
            return
        usage = self._usage_by_user.get(user, 0) + amount
        if usage:
            self._usage_by_user[user] = usage
        else:
            self._usage_by_user.pop(user, None)

    @contextmanager
    def reserve_slot(self, user: str) -> Iterator[None]:
        """Add 1 to the user's usage for the duration of the ``with`` block."""
        self.add(user, 1)
        try:
            yield
        finally:
            self.add(user, -1)

    def has_capacity(self, user: str, capacity: int) -> bool:
        """Return whether ``user`` may add to a table whose total capacity is ``capacity``."""
        usage = self._usage_by_user.get(user, 0)
        if usage < capacity - self.total_usage:
            return True
        # Entries that arrive with a moved shard bypass this check, and can push one user above half of the
        # capacity. Ignore that excess, so that it doesn't lock out the other users.
        excess = max(0, max(self._usage_by_user.values(), default=0) - (capacity + 1) // 2)
        return usage < capacity - self.total_usage + excess


def format_share_exhausted_message(user: str, resource: str) -> str:
    """Return the error message for a user whose share of ``resource``, such as "leases", is used up."""
    return f"user {user} has its share of the {resource}, and the rest is kept for other users"
