"""The faults of scripts/bench failover, and the network namespaces that partitions need (Linux, as root).

For a partition, every node runs in its own network namespace, where iptables drops packets between the leader
and the other nodes. Clients, outside, still reach every node.
"""

import asyncio
import os
import signal
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path

from tools.bench.common.harness import Host
from tools.harness.cluster import HarnessNode
from tools.nemesis.hosts import make_hosts
from tools.nemesis.network import NamespaceNetwork

# For "kill-between-sites", each node is at a site of its own, with this round trip to the others.
ROUND_TRIP_MS = 30
FAULTS: Mapping[str, str] = {
    "kill": "kill -9",
    "term": "SIGTERM",
    "stop": "SIGSTOP",
    "partition": "silent partition",
    "kill-between-sites": f"kill -9, {ROUND_TRIP_MS} ms between sites",
}
_SIGNALS = {
    "kill": signal.SIGKILL,
    "kill-between-sites": signal.SIGKILL,
    "term": signal.SIGTERM,
    "stop": signal.SIGSTOP,
}


class PartitionableNetwork:
    """Partitions nodes that run on ``hosts``."""

    def __init__(self, hosts: Sequence[Host]) -> None:
        self.hosts = hosts

    def partition(self, node: HarnessNode, others: Sequence[HarnessNode]) -> None:
        """Drop all packets between ``node`` and ``others``.

        The rules are applied atomically. Otherwise, the node that is partitioned first would have a shorter
        log, and its first election would fail.
        """
        rules = "".join(f"-A INPUT -s {n.host} -j DROP\n-A OUTPUT -d {n.host} -j DROP\n" for n in others)
        self._run(node, "iptables-restore --noflush", f"*filter\n{rules}COMMIT\n")

    def heal(self, node: HarnessNode) -> None:
        self._run(node, "iptables --flush", "")

    def _run(self, node: HarnessNode, command: str, stdin: str) -> None:
        """Run a command on the node's host."""
        prefix = next(host.command_prefix for host in self.hosts if host.ip == node.host)
        subprocess.run([*prefix, *command.split()], input=stdin, text=True, capture_output=True, check=True)


@contextmanager
def running_network(hosts: int) -> Iterator[PartitionableNetwork]:
    """Create the namespaces, and remove them on exit. Check ``namespace_skip_reason`` first."""
    namespace_hosts = make_hosts(Path(), hosts)
    namespaces = NamespaceNetwork(f"fo{os.getpid()}", namespace_hosts)
    try:
        namespaces.create()
        yield PartitionableNetwork([Host(host.ip, host.command_prefix) for host in namespace_hosts])
    finally:
        namespaces.remove()


async def inject_fault(
    fault: str, leader: HarnessNode, others: Sequence[HarnessNode], network: PartitionableNetwork | None
) -> None:
    """Inject the fault, and return once it is effective."""
    if fault in _SIGNALS:
        leader.signal(_SIGNALS[fault])
    elif network is not None:
        await asyncio.to_thread(network.partition, leader, others)


async def repair_fault(fault: str, leader: HarnessNode, network: PartitionableNetwork | None) -> None:
    """Undo the fault. The old leader runs again when this returns, but may not have caught up."""
    if fault == "stop":
        leader.signal(signal.SIGCONT)
    elif fault in _SIGNALS:
        await asyncio.to_thread(leader.wait)
        leader.start()
    elif network is not None:
        await asyncio.to_thread(network.heal, leader)
