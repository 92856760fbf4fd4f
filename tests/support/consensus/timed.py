"""A ``ConsensusCluster`` whose links and disks take virtual time, to measure how long an election lasts."""

import heapq
import itertools
import random
from collections.abc import Callable, Collection, Mapping
from functools import partial

from raftkv.consensus import Envelope
from raftkv.consensus.types import RaftTiming
from tests.support.consensus.harness import ConsensusCluster, ConsensusServer, Link

WRITE_MS = 2.0
JITTER_MS = 1.0


class TimedCluster(ConsensusCluster):
    """A cluster that runs by itself after ``start_with_leader``. Links keep the order of their messages.

    Args:
        round_trips_ms: The round-trip time of each link. Each message takes half of it, and a random jitter.
    """

    def __init__(
        self,
        round_trips_ms: Mapping[Link, float],
        *,
        seed: int,
        timing: RaftTiming,
        paxos: Collection[str] = (),
    ) -> None:
        names = sorted({sender for sender, _ in round_trips_ms})
        super().__init__(names, seed=seed, timing=timing, paxos=paxos)
        self.round_trips_ms = dict(round_trips_ms)
        self.write_ms = dict.fromkeys(names, WRITE_MS)
        self.random = random.Random(f"links {seed}")
        self._events: list[tuple[float, int, Callable[[], None]]] = []
        self._event_numbers = itertools.count()
        self._last_arrivals_ms: dict[Link, float] = {}
        self._writing: set[str] = set()
        self._is_timed = False

    def start_with_leader(self, name: str) -> None:
        """Elect ``name`` in no time. Then let the cluster run until a random point between two heartbeats."""
        self.elect(name)
        self._is_timed = True
        for server in self.live_servers:
            server.disk.slow = True
        heartbeats = self.random.uniform(2, 3)
        self.run_until(
            lambda: False, max(self.round_trips_ms.values()) + heartbeats * self.timing.heartbeat_ms
        )

    def call_later(self, delay_ms: float, action: Callable[[], None]) -> None:
        self._call_at(self.now_ms + delay_ms, action)

    def run_until(self, condition: Callable[[], bool], limit_ms: float) -> bool:
        """Run until ``condition`` holds, but for at most ``limit_ms``. Return whether it holds."""
        end_ms = self.now_ms + limit_ms
        while not condition():
            tick_ms, name = min((self.due_ms(server.node_id), server.node_id) for server in self.live_servers)
            event_ms = self._events[0][0] if self._events else float("inf")
            self.now_ms = max(self.now_ms, min(tick_ms, event_ms, end_ms))
            if self.now_ms == end_ms:
                return False
            if tick_ms < event_ms:
                self.tick(name)
            else:
                _, _, action = heapq.heappop(self._events)
                action()
        return True

    def kill(self, name: str) -> None:
        """Crash a node. Each peer sees its connection break after the last message has arrived."""
        self.crash(name)
        for server in self.live_servers:
            link = (name, server.node_id)
            self._call_at(self._draw_arrival_ms(link), partial(self._break_connection, link))

    def send(self, envelope: Envelope) -> None:
        link = (envelope.sender, envelope.receiver)
        if not self._is_timed:
            super().send(envelope)
        elif link not in self.cuts:
            self._call_at(self._draw_arrival_ms(link), partial(self.receive, envelope))

    def turn(self, server: ConsensusServer) -> None:
        super().turn(server)
        if server.disk.queue and server.node_id not in self._writing:
            self._writing.add(server.node_id)
            write, _, _ = server.disk.queue[0]
            duration_ms = self.write_ms[server.node_id] if write else 0.0
            self.call_later(duration_ms, partial(self._finish_write, server))

    def _call_at(self, at_ms: float, action: Callable[[], None]) -> None:
        heapq.heappush(self._events, (at_ms, next(self._event_numbers), action))

    def _draw_arrival_ms(self, link: Link) -> float:
        arrival_ms = self.now_ms + self.round_trips_ms[link] / 2 + self.random.uniform(0, JITTER_MS)
        self._last_arrivals_ms[link] = max(arrival_ms, self._last_arrivals_ms.get(link, 0.0))
        return self._last_arrivals_ms[link]

    def _break_connection(self, link: Link) -> None:
        peer, name = link
        if self.servers[name].node is not None and link not in self.cuts:
            self.node(name).set_time(self.now_ms)
            self.peer_lost(name, peer)

    def _finish_write(self, server: ConsensusServer) -> None:
        self._writing.remove(server.node_id)
        if server.node is not None:
            server.node.set_time(self.now_ms)
            self.complete_write(server.node_id)
