"""How much a user may use a node: requests per second, connections and watches.

Each node counts for itself, and only for users who have limits. Every user also has only a share of what the
node has room for: ``check_fair_share``.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterator
from contextlib import contextmanager
from typing import NamedTuple

from raftkv.errors import UserLimitExceeded
from raftkv.state_machine.store.fair_share import NO_USER, FairShareQuota, format_share_exhausted

# A user may have this many more streams than watches.
_SPARE_STREAMS = 8


def check_fair_share(shares: FairShareQuota, user: str, capacity: int, what: str) -> None:
    """Raises ``UserLimitExceeded`` if ``user`` has its share of something that this node limits, such as "watches".
    The caller checks the limit itself.
    """
    if user != NO_USER and not shares.has_capacity(user, capacity):
        raise UserLimitExceeded(
            f"{format_share_exhausted(user, what)}: ask another node", retry_after_ms=1000
        )


class UserLimits(NamedTuple):
    """The limits of one user on each node. 0 means unlimited."""

    requests_per_s: int = 0
    connections: int = 0
    watches: int = 0


class UsageLimiter:
    """Counts one user's use of this node, over all credentials. Exceeding a limit raises ``UserLimitExceeded``."""

    def __init__(self) -> None:
        self.limits = UserLimits()
        self._connections: set[Hashable] = set()
        self._watch_count = 0
        # The open streams are grouped by kind.
        self._streams: dict[Hashable, set[Hashable]] = {}
        # This many requests may be sent now. At most one second's worth accumulates.
        self._bucket_tokens = 0.0
        self._refilled_s = float("-inf")

    def admit_request(self, connection: Hashable, now_s: float) -> None:
        """Counts a request on ``connection``. ``now_s`` is the event loop's time."""
        most = self.limits.connections
        if most and connection not in self._connections and len(self._connections) >= most:
            raise UserLimitExceeded(f"the user has {most} connections to this node, and may not have more")
        rate = self.limits.requests_per_s
        if rate:
            self._bucket_tokens = min(rate, self._bucket_tokens + (now_s - self._refilled_s) * rate)
            self._refilled_s = now_s
            if self._bucket_tokens < 1:
                wait_ms = max(1, round((1 - self._bucket_tokens) / rate * 1000))
                raise UserLimitExceeded(
                    f"the user may send {rate} requests per second", retry_after_ms=wait_ms
                )
            self._bucket_tokens -= 1
        self._connections.add(connection)

    def on_disconnect(self, connection: Hashable) -> None:
        self._connections.discard(connection)

    @contextmanager
    def track_watch(self) -> Iterator[None]:
        """Counts a watch of the user for the duration of the block."""
        most = self.limits.watches
        if most and self._watch_count >= most:
            raise UserLimitExceeded(f"the user has {most} watches on this node, and may not have more")
        self._watch_count += 1
        try:
            yield
        finally:
            self._watch_count -= 1

    def try_open_stream(self, kind: Hashable, stream: Hashable) -> bool:
        """Counts a long-lived call of etcd's API until ``close_stream``, or returns False if the user has too
        many. Each ``kind`` has its own limit.
        """
        streams = self._streams.setdefault(kind, set())
        if self.limits.watches and len(streams) >= self.limits.watches + _SPARE_STREAMS:
            return False
        streams.add(stream)
        return True

    def close_stream(self, kind: Hashable, stream: Hashable) -> None:
        self._streams.get(kind, set()).discard(stream)
