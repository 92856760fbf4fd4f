"""Network faults: partitions, broken connections, congestion and narrow links."""

from __future__ import annotations

from collections.abc import Iterable
from functools import partial

from raftkv.consensus.types import NodeId
from raftkv.sim.faults.injector import FaultInjector, FaultNotApplicable
from raftkv.sim.faults.swarm import min_bandwidth_bytes_per_ms
from raftkv.sim.world.network import Link


class NetworkFaults:
    def __init__(self, injector: FaultInjector) -> None:
        self._injector = injector
        self._world = injector.world
        self._plan = injector.plan
        self._network = injector.network

    def _partition(self, links: Iterable[Link]) -> None:
        if not self._injector.cut_links(links):
            raise FaultNotApplicable

    def isolate(self) -> None:
        self._partition(self._network.node_links(self._injector.pick_server_name()))

    def block_incoming(self) -> None:
        self._partition(self._network.incoming_links(self._injector.pick_server_name()))

    def block_outgoing(self) -> None:
        self._partition(self._network.outgoing_links(self._injector.pick_server_name()))

    def _pick_node_subset(self) -> list[NodeId]:
        """Returns some of the nodes, and all of them only if there is just one."""
        names = self._injector.random.sample(self._injector.names, len(self._injector.names))
        return names[: self._injector.random.randint(1, max(1, len(names) - 1))]

    def split(self) -> None:
        part = self._pick_node_subset()
        self._partition(link for link in self._network.links if (link[0] in part) != (link[1] in part))

    def bridge(self) -> None:
        part = self._pick_node_subset()
        bridge = self._injector.random.choice(self._injector.names)
        links = [link for link in self._network.links if bridge not in link]
        self._partition(link for link in links if (link[0] in part) != (link[1] in part))

    def _pick_link(self) -> Link:
        if len(self._injector.names) < 2:
            raise FaultNotApplicable
        sender, receiver = self._injector.random.sample(self._injector.names, 2)
        return sender, receiver

    def cut_pair(self) -> None:
        one, other = self._pick_link()
        self._partition([(one, other), (other, one)])

    def one_way(self) -> None:
        self._partition([self._pick_link()])

    def lose_connection(self) -> None:
        one, other = self._pick_link()
        notified = [name for name in (one, other) if self._injector.random.random() < 0.5]
        notice = "with" if notified else "without"
        self._world.probes[f"connection lost {notice} notice"] += 1
        self._world.trace(f"{one} and {other} lose their connection {notice} notice")
        self._network.disconnect(one, other, notified)

    def clog(self) -> None:
        link = self._pick_link()
        for_ms = self._injector.random.expovariate(1 / self._plan.outage_ms)
        self._network.clog_links([link], self._world.now_ms + for_ms)

    def swizzle(self) -> None:
        """Clogs and unclogs nodes at different times, like FoundationDB's swizzle-clogging."""
        for name in self._injector.names:
            if self._injector.random.random() < 0.5:
                begin_ms = self._injector.random.uniform(0, self._plan.outage_ms)
                for_ms = self._injector.random.uniform(0, 2 * self._plan.outage_ms)
                until_ms = self._world.now_ms + begin_ms + for_ms
                self._injector.call_later(
                    begin_ms, partial(self._network.clog_links, self._network.node_links(name), until_ms)
                )
        if len(self._injector.names) == 1:
            raise FaultNotApplicable

    def limit_bandwidth(self) -> None:
        """Limits the bandwidth of one node's links or of all links, at times to less than elections need."""
        name = self._injector.pick_server_name()
        is_one = self._injector.random.random() < 0.7
        links = self._network.node_links(name) if is_one else list(self._network.links)
        times = self._injector.random.choice((0.2, 1, 5))
        bytes_per_ms = min_bandwidth_bytes_per_ms(self._plan.limits, self._plan.timing) / times
        self._world.trace(f"links of {name if is_one else 'all'} carry {bytes_per_ms:.3f} bytes/ms")
        self._network.limit_bandwidth(links, bytes_per_ms)
        self._injector.call_after_outage(partial(self._network.limit_bandwidth, links, 0.0))
        if not links:
            raise FaultNotApplicable
