"""Network faults: partitions, broken connections, congestion and narrow links."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from raftkv.consensus.types import NodeId
from raftkv.sim.faults.injector import Injector, NoEffect
from raftkv.sim.faults.swarm import narrow_bytes_per_ms
from raftkv.sim.world.network import Link


class NetworkFaults(Injector):
    def _partition(self, links: Iterable[Link]) -> None:
        if not self._cut(links):
            raise NoEffect

    def _isolate(self) -> None:
        self._partition(self._network.links_of(self._pick_name()))

    def _block_incoming(self) -> None:
        self._partition(self._network.incoming(self._pick_name()))

    def _block_outgoing(self) -> None:
        self._partition(self._network.outgoing(self._pick_name()))

    def _part(self) -> list[NodeId]:
        """Some of the nodes, in most cases not all."""
        names = self._random.sample(self._names, len(self._names))
        return names[: self._random.randint(1, max(1, len(names) - 1))]

    def _split(self) -> None:
        part = self._part()
        self._partition(link for link in self._network.links if (link[0] in part) != (link[1] in part))

    def _bridge(self) -> None:
        part, bridge = self._part(), self._random.choice(self._names)
        links = [link for link in self._network.links if bridge not in link]
        self._partition(link for link in links if (link[0] in part) != (link[1] in part))

    def _pick_link(self) -> Link:
        if len(self._names) < 2:
            raise NoEffect
        sender, receiver = self._random.sample(self._names, 2)
        return sender, receiver

    def _cut_pair(self) -> None:
        one, other = self._pick_link()
        self._partition([(one, other), (other, one)])

    def _one_way(self) -> None:
        self._partition([self._pick_link()])

    def _lose_connection(self) -> None:
        one, other = self._pick_link()
        notified = [name for name in (one, other) if self._random.random() < 0.5]
        notice = "with" if notified else "without"
        self._world.probes[f"connection lost {notice} notice"] += 1
        self._world.note(f"{one} and {other} lose their connection {notice} notice")
        self._network.disconnect(one, other, notified)

    def _clog(self) -> None:
        link = self._pick_link()
        for_ms = self._random.expovariate(1 / self._plan.outage_ms)
        self._network.clog([link], self._world.now_ms + for_ms)

    def _swizzle(self) -> None:
        """FoundationDB's swizzle-clogging: nodes are clogged and unclogged at different times."""
        for name in self._names:
            if self._random.random() < 0.5:
                begin_ms = self._random.uniform(0, self._plan.outage_ms)
                for_ms = self._random.uniform(0, 2 * self._plan.outage_ms)
                until_ms = self._world.now_ms + begin_ms + for_ms
                self._after(begin_ms, partial(self._network.clog, self._network.links_of(name), until_ms))
        if len(self._names) == 1:
            raise NoEffect

    def _limit_bandwidth(self) -> None:
        """Limit the bandwidth of one node's links, or of all: at times to less than elections need."""
        name = self._pick_name()
        is_one = self._random.random() < 0.7
        links = self._network.links_of(name) if is_one else list(self._network.links)
        times = self._random.choice((0.2, 1, 5))
        bytes_per_ms = narrow_bytes_per_ms(self._plan.limits, self._plan.timing) / times
        self._world.note(f"links of {name if is_one else 'all'} carry {bytes_per_ms:.3f} bytes/ms")
        self._network.narrow(links, bytes_per_ms)
        self._after_outage(partial(self._network.narrow, links, 0.0))
        if not links:
            raise NoEffect
