"""The limit on connections that are held by waiting requests, such as watches and waits for a lock.

Such a connection is never idle, so it can't be evicted. Without this limit, watchers could take all
connections, and lock out health probes and the very writes that they wait for.
"""

from collections import Counter
from collections.abc import Hashable, Iterator
from contextlib import contextmanager

from raftkv.errors import TooManyRequests

# The share of the connection limit up to which a request may wait. Writes have a higher one, so that watches
# can't starve locks and workers.
_READ_SHARE = 0.8
_WRITE_SHARE = 0.9


def max_waiting_connections(max_connections: int, *, is_write: bool) -> int:
    """Return the number of waiting connections at which further reads, or writes, may not wait."""
    return max(1, int(max_connections * (_WRITE_SHARE if is_write else _READ_SHARE)))


class WaitingConnections:
    """Counts the connections with waiting requests. A WebSocket or gRPC connection counts only once."""

    def __init__(self, max_connections: int) -> None:
        self._max_connections = max_connections
        self._request_counts: Counter[Hashable] = Counter()

    def add_request(self, connection: Hashable, *, is_write: bool) -> None:
        """Count a waiting request until ``remove_request``. Raises ``TooManyRequests`` at the limit."""
        limit = max_waiting_connections(self._max_connections, is_write=is_write)
        if connection not in self._request_counts and len(self._request_counts) >= limit:
            raise TooManyRequests(
                f"watches and other waiting requests hold {len(self._request_counts)} of this node's "
                f"{self._max_connections} connections, and the rest is reserved: try another node, or raise "
                "--max-connections and the limit of open files (ulimit -n)",
                retry_after_ms=1000,
            )
        self._request_counts[connection] += 1

    def remove_request(self, connection: Hashable) -> None:
        self._request_counts[connection] -= 1
        if not self._request_counts[connection]:
            del self._request_counts[connection]

    @contextmanager
    def track_request(self, connection: Hashable, *, is_write: bool) -> Iterator[None]:
        """Count a waiting request during the block. Raises ``TooManyRequests`` at the limit."""
        self.add_request(connection, is_write=is_write)
        try:
            yield
        finally:
            self.remove_request(connection)
