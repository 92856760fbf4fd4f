"""Clusters whose nodes are connected through relays, so that tests can partition the network."""

from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from pathlib import Path

from raftkv.playground.relays import TcpRelay, install_relays
from tools.harness.cluster import HarnessNode, ProcessCluster, launch_cluster


class RelayNetwork:
    def __init__(self, relays: Sequence[TcpRelay]) -> None:
        self._relays = relays

    def _find_relays(self, node: HarnessNode) -> list[TcpRelay]:
        return [relay for relay in self._relays if node in (relay.source, relay.target)]

    def isolate(self, node: HarnessNode) -> None:
        """Silently drop everything between ``node`` and all others."""
        for relay in self._find_relays(node):
            relay.block()

    def mute(self, node: HarnessNode) -> None:
        """Drop everything that ``node`` sends, including replies to its peers. It still receives messages."""
        for relay in self._find_relays(node):
            if relay.source == node:
                relay.block()

    def half_open(self, node: HarnessNode) -> None:
        """Reset only the peers' ends of their connections with ``node``, leaving its ends half-open."""
        for relay in self._find_relays(node):
            relay.abort_and_reject_connections(relay.target if relay.source == node else relay.source)

    def disconnect(self, one: HarnessNode, other: HarnessNode) -> None:
        """Reset the connections between two nodes, and refuse new ones."""
        for relay in self._relays:
            if {relay.source.name, relay.target.name} == {one.name, other.name}:
                relay.abort_and_reject_connections(one)
                relay.abort_and_reject_connections(other)

    def heal(self) -> None:
        for relay in self._relays:
            relay.heal()


@asynccontextmanager
async def running_with_relays(
    directory: Path, size: int = 3, options: Sequence[str] = ()
) -> AsyncIterator[tuple[ProcessCluster, RelayNetwork]]:
    """Start a cluster whose nodes are connected by relays."""
    async with launch_cluster(directory, size, options=options, start=False) as cluster:
        relays = install_relays(cluster.nodes)
        try:
            for relay in relays:
                await relay.open()
            for node in cluster.nodes:
                node.start()
            await cluster.leader()
            yield cluster, RelayNetwork(relays)
        finally:
            for relay in relays:
                await relay.close()
