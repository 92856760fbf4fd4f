"""The rule for every bounded table that users share: a user gets more only while it has less than is free.

So one user fills at most half of a table, the next one half of the rest, and a user that has little finds
room. Nothing has to be configured, and nothing is evicted (decision 36).
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

# The user of a node's own requests, and of all requests if credentials aren't required. It may fill a table.
NO_USER = ""


class FairShareQuota:
    """How much each user has of one table, in the table's unit."""

    def __init__(self) -> None:
        self.total = 0
        # Users that have nothing are left out.
        self._by_user: dict[str, int] = {}

    def __getitem__(self, user: str) -> int:
        return self._by_user.get(user, 0)

    def users(self) -> list[str]:
        """Returns the users that have something in the table, sorted."""
        return sorted(self._by_user)

    def add(self, user: str, amount: int) -> None:
        """Adds ``amount`` to the user's share. It is negative for what is given back."""
        self.total += amount
        if user == NO_USER:
            return
        if held := self._by_user.get(user, 0) + amount:
            self._by_user[user] = held
        else:
            self._by_user.pop(user, None)

    @contextmanager
    def reserve(self, user: str) -> Iterator[None]:
        """Counts one more unit for ``user`` while the ``with`` block runs."""
        self.add(user, 1)
        try:
            yield
        finally:
            self.add(user, -1)

    def has_capacity(self, user: str, capacity: int) -> bool:
        """Whether ``user`` may have more of a table that has room for ``capacity``."""
        held = self._by_user.get(user, 0)
        if held < capacity - self.total:
            return True
        # Shards that move may bring more than half for one user. That must not lock the others out.
        excess = max(0, max(self._by_user.values(), default=0) - (capacity + 1) // 2)
        return held < capacity - self.total + excess


def format_share_exhausted(user: str, what: str) -> str:
    """Returns the error text for a user whose share is used up.

    ``what`` names the table, such as "leases".
    """
    return f"user {user} has its share of the {what}, and the rest is kept for other users"
