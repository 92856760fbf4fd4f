"""A cluster with bandwidth-limited links, in virtual time.

A large message takes long to send, and delays later messages on the same connection.
"""

from collections import Counter
from heapq import heapify, heappop, heappush
from itertools import count
from typing import Any

from raftkv.consensus import Envelope
from raftkv.transport.wire.codec import encode_envelope
from tests.support.replica.harness import ReplicaCluster

LATENCY_MS = 5.0


class SlowLinkCluster(ReplicaCluster):
    """A cluster in which the connections from one node to another split ``mbit_per_s`` equally."""

    def __init__(self, mbit_per_s: float, *, connections: int = 2, **settings: Any) -> None:
        self._bytes_per_ms = mbit_per_s * 1e6 / 8 / 1000 / connections
        self._connections = connections
        # when each connection finishes sending its backlog
        self._busy_until_ms: dict[tuple[str, str, bool], float] = {}
        self._in_flight: list[tuple[float, int, Envelope]] = []
        self._sequence = count()
        self.sent_bytes: Counter[tuple[str, str]] = Counter()
        super().__init__(**settings)

    def send(self, envelope: Envelope) -> None:
        if {envelope.sender, envelope.receiver} & self.partitioned:
            return
        size = len(encode_envelope(envelope))
        link = (envelope.sender, envelope.receiver)
        self.sent_bytes[link] += size
        connection = (*link, envelope.bulk and self._connections > 1)
        sent_ms = max(self.now_ms, self._busy_until_ms.get(connection, 0.0)) + size / self._bytes_per_ms
        self._busy_until_ms[connection] = sent_ms
        heappush(self._in_flight, (sent_ms + LATENCY_MS, next(self._sequence), envelope))

    def settle(self) -> None:
        while self._in_flight and self._in_flight[0][0] <= self.now_ms:
            self.queue.append(heappop(self._in_flight)[2])
        super().settle()

    def break_bulk_connections(self) -> None:
        """Break all bulk connections, and drop their in-flight messages."""
        self._in_flight = [delivery for delivery in self._in_flight if not delivery[2].bulk]
        heapify(self._in_flight)
        self._busy_until_ms = {
            connection: free_ms for connection, free_ms in self._busy_until_ms.items() if not connection[2]
        }
