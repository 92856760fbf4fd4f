"""A cluster with bandwidth-limited links, in virtual time.

A large message takes long to send, and delays later messages on the same connection.
"""

from __future__ import annotations

from collections import Counter
from heapq import heapify, heappop, heappush
from itertools import count
from typing import Any

from raftkv.consensus import Envelope
from raftkv.transport.wire.codec import encode_envelope
from tests.support.replica.harness import Cluster

LATENCY_MS = 5.0


class SlowCluster(Cluster):
    """A cluster in which the connections from one node to another split ``mbit_per_s`` equally."""

    def __init__(self, mbit_per_s: float, *, connections: int = 2, **settings: Any) -> None:
        self._bytes_per_ms = mbit_per_s * 1e6 / 8 / 1000 / connections
        self._connections = connections
        # when each connection finishes sending its backlog
        self._free_ms: dict[tuple[str, str, bool], float] = {}
        self._due: list[tuple[float, int, Envelope]] = []
        self._number = count()
        self.sent_bytes: Counter[tuple[str, str]] = Counter()
        super().__init__(**settings)

    def send(self, envelope: Envelope) -> None:
        if {envelope.sender, envelope.receiver} & self.cut:
            return
        size = len(encode_envelope(envelope))
        link = (envelope.sender, envelope.receiver)
        self.sent_bytes[link] += size
        connection = (*link, envelope.bulk and self._connections > 1)
        sent_ms = max(self.now_ms, self._free_ms.get(connection, 0.0)) + size / self._bytes_per_ms
        self._free_ms[connection] = sent_ms
        heappush(self._due, (sent_ms + LATENCY_MS, next(self._number), envelope))

    def settle(self) -> None:
        while self._due and self._due[0][0] <= self.now_ms:
            self.queue.append(heappop(self._due)[2])
        super().settle()

    def lose_bulk(self) -> None:
        """Break all bulk connections, and drop their in-flight messages."""
        self._due = [delivery for delivery in self._due if not delivery[2].bulk]
        heapify(self._due)
        self._free_ms = {
            connection: free_ms for connection, free_ms in self._free_ms.items() if not connection[2]
        }
