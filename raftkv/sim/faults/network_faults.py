"""Network faults: partitions, broken connections, congestion and limited bandwidth."""

from collections.abc import Iterable
from functools import partial

from raftkv.consensus.types import NodeId
from raftkv.sim.faults.injector import FaultInjector, FaultNotApplicable
from raftkv.sim.faults.swarm import THROTTLED_BYTES_PER_MS, min_bandwidth_bytes_per_ms
from raftkv.sim.world.network import Link

_NO_BANDWIDTH_LIMIT = 0.0


class NetworkFaults:
    """Faults on links. A link is a (sender, receiver) pair, so each direction can fail separately."""

    def __init__(self, injector: FaultInjector) -> None:
        self._injector = injector
        self._world = injector.world
        self._plan = injector.plan
        self._network = injector.network

    def _cut_links_or_raise(self, links: Iterable[Link]) -> None:
        """Cut ``links`` for a random time. Raises ``FaultNotApplicable`` if ``links`` is empty."""
        if not self._injector.cut_links_temporarily(links):
            raise FaultNotApplicable

    def inject_isolate(self) -> None:
        self._cut_links_or_raise(self._network.node_links(self._injector.pick_server_name()))

    def inject_block_incoming(self) -> None:
        self._cut_links_or_raise(self._network.incoming_links(self._injector.pick_server_name()))

    def inject_block_outgoing(self) -> None:
        self._cut_links_or_raise(self._network.outgoing_links(self._injector.pick_server_name()))

    def _pick_node_subset(self) -> list[NodeId]:
        """Pick a nonempty subset of the nodes that omits at least one, unless there is only one node."""
        names = self._injector.server_names
        shuffled = self._injector.random.sample(names, len(names))
        return shuffled[: self._injector.random.randint(1, max(1, len(names) - 1))]

    def inject_split(self) -> None:
        """Partition the nodes into two sides."""
        side = self._pick_node_subset()
        self._cut_links_or_raise(
            (sender, receiver)
            for sender, receiver in self._network.links
            if (sender in side) != (receiver in side)
        )

    def inject_bridge(self) -> None:
        """Partition the nodes into two sides, except for one node that stays connected to both."""
        side = self._pick_node_subset()
        bridge = self._injector.random.choice(self._injector.server_names)
        links = [link for link in self._network.links if bridge not in link]
        self._cut_links_or_raise(
            (sender, receiver) for sender, receiver in links if (sender in side) != (receiver in side)
        )

    def _pick_link(self) -> Link:
        if len(self._injector.server_names) < 2:
            raise FaultNotApplicable
        sender, receiver = self._injector.random.sample(self._injector.server_names, 2)
        return sender, receiver

    def inject_cut_pair(self) -> None:
        node, peer = self._pick_link()
        self._cut_links_or_raise([(node, peer), (peer, node)])

    def inject_one_way(self) -> None:
        """Cut the link between two nodes in one direction only."""
        self._cut_links_or_raise([self._pick_link()])

    def inject_lose_connection(self) -> None:
        """Break the connection between two nodes, each of which may or may not be notified."""
        node, peer = self._pick_link()
        notified = [name for name in (node, peer) if self._injector.random.random() < 0.5]
        notice = "with" if notified else "without"
        self._world.probes[f"connection lost {notice} notice"] += 1
        self._world.trace(f"{node} and {peer} lose their connection {notice} notice")
        self._network.disconnect(node, peer, notified)

    def inject_clog(self) -> None:
        """Hold back the messages on one link, or on some of its connections, for a while."""
        link = self._pick_link()
        duration_ms = self._injector.random.expovariate(1 / self._plan.outage_ms)
        network = self._network
        clog = self._injector.random.choice(
            (network.clog_links, network.stall_entries, network.stall_heartbeat_copies)
        )
        clog([link], self._world.now_ms + duration_ms)

    def inject_swizzle(self) -> None:
        """Clog and unclog nodes at different times, like FoundationDB's swizzle-clogging."""
        for name in self._injector.server_names:
            if self._injector.random.random() < 0.5:
                delay_ms = self._injector.random.uniform(0, self._plan.outage_ms)
                duration_ms = self._injector.random.uniform(0, 2 * self._plan.outage_ms)
                until_ms = self._world.now_ms + delay_ms + duration_ms
                self._injector.call_later(
                    delay_ms, partial(self._network.clog_links, self._network.node_links(name), until_ms)
                )
        if len(self._injector.server_names) == 1:
            # A single node has no links, so nothing was clogged.
            raise FaultNotApplicable

    def inject_throttle_uplink(self) -> None:
        """Let one node send almost nothing but heartbeats, while it receives at full speed."""
        name = self._injector.pick_server_name()
        links = self._network.outgoing_links(name)
        self._world.trace(f"the uplink of {name} is throttled")
        self._network.limit_bandwidth(links, THROTTLED_BYTES_PER_MS)
        self._injector.call_after_outage(partial(self._network.limit_bandwidth, links, _NO_BANDWIDTH_LIMIT))

    def inject_limit_bandwidth(self) -> None:
        """Limit the bandwidth of one node's links or all links, sometimes enough to disturb elections."""
        name = self._injector.pick_server_name()
        is_single_node = self._injector.random.random() < 0.7
        links = self._network.node_links(name) if is_single_node else list(self._network.links)
        # Above 1, the links are slower than the minimum at which leadership must stay stable.
        slowdown = self._injector.random.choice((0.2, 1, 5))
        bytes_per_ms = min_bandwidth_bytes_per_ms(self._plan.limits, self._plan.timing) / slowdown
        self._world.trace(f"links of {name if is_single_node else 'all'} carry {bytes_per_ms:.3f} bytes/ms")
        self._network.limit_bandwidth(links, bytes_per_ms)
        self._injector.call_after_outage(partial(self._network.limit_bandwidth, links, _NO_BANDWIDTH_LIMIT))
        if not links:
            raise FaultNotApplicable
