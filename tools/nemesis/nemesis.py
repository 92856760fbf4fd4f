"""The nemesis, which injects planned faults into real nodes and repairs them.

- A node is *busy* while a fault affects its process or disk. A busy node gets no second fault of that type,
  but network faults and bad clients may still affect it.
- A node may exit on its own only if its disk fails (with ``EXIT_DISK``), if it was removed, or if it has lost
  data. Any other exit is a violation.
- Synced data is never destroyed, except on a node that is no longer a member or is being replaced.
- Only one fault at a time changes the membership, and it preserves the member count.
"""

import asyncio
import shutil
import signal
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, nullcontext, suppress

import aiohttp

from raftkv.base.exit_codes import EXIT_CORRUPT, EXIT_DISK
from tools.harness.cluster import HarnessNode, ProcessCluster
from tools.harness.waiting import until
from tools.nemesis.bad_clients import leak_connections, send_over_budget_commands
from tools.nemesis.disks import fdatasync_fault, fill_disk, has_reserve
from tools.nemesis.fault_log import FaultLog
from tools.nemesis.hosts import Host
from tools.nemesis.membership import CHANGE_DEADLINE_S, ClusterMembers
from tools.nemesis.network import HostPair, Network, bidirectional_pairs
from tools.nemesis.pause import pause
from tools.nemesis.plan import CLIENT_FAULTS, MEMBERSHIP_FAULTS, NETWORK_FAULTS, Fault, FaultKind

POLL_S = 0.05
MAX_FSYNC_S = 0.4
HUNG_FSYNC_S = 60.0  # unless the disk recovers earlier
MIN_HANG_S = 1.5  # a shorter hang would only be a slow disk
MAX_DELAY_S = 0.15
SLOW_BYTES_PER_S = 1_250_000  # 10 Mbit/s
# A removed node exits a second after it is notified. An unreachable node isn't notified, and must be stopped.
REMOVAL_DEADLINE_S = 3.0
KILL_DURING_ADD_PROBABILITY = 0.5  # probability
ALL_NODE_FAULTS = (FaultKind.KILL_ALL, FaultKind.ROLLING_RESTART)  # even if there are more nodes than planned


class Nemesis:
    def __init__(
        self,
        cluster: ProcessCluster,
        membership: ClusterMembers,
        network: Network,
        small_disks: Sequence[Host],
        log: FaultLog,
    ) -> None:
        """Create a nemesis for ``cluster``, whose ``nodes`` must be ``membership.members``.

        ``small_disks`` lists the hosts with a small filesystem.
        """
        self._cluster = cluster
        self.other_hosts: Callable[[], list[Host]] = list  # of other groups
        self.membership = membership
        self.log = log
        self._network = network
        self._small_disks = small_disks
        self._busy: set[str] = set()
        self.injected: Counter[str] = Counter()  # by kind
        self.skipped: Counter[str] = Counter()  # by kind: the targets were busy
        self.violations: list[str] = []

    def start(self, node: HarnessNode) -> None:
        self.log.write(f"start {node.name}")
        node.start(self.membership.get_host(node).command_prefix)

    def check_processes(self) -> None:
        """Report and restart nodes that have exited, but aren't busy."""
        for node in self._cluster.nodes:
            if node.name not in self._busy and not node.alive:
                self._report_exit(node)
                self.start(node)

    def _report_exit(self, node: HarnessNode) -> None:
        output = node.messages()[-3:]
        self.log.write(f"{node.name} exited with {node.exit_status}")
        self.violations.append(f"{node.name} exited with {node.exit_status}: {output}")

    async def inject(self, fault: Fault) -> str | None:
        """Inject a fault, wait for its duration, and repair it.

        Return the names of the affected nodes, or None if all possible targets were busy.
        """
        async with self.membership.change_lock if fault.kind in MEMBERSHIP_FAULTS else nullcontext():
            ranked = await self._rank_nodes()
            affected: str | None
            if fault.kind in CLIENT_FAULTS:
                affected = await self._run_bad_clients(fault, ranked)
            elif fault.kind in NETWORK_FAULTS:
                affected = await self._inject_network_fault(fault, ranked)
            else:
                affected = await self._inject_node_fault(fault, ranked)
        (self.injected if affected else self.skipped)[fault.kind] += 1
        return affected

    async def _rank_nodes(self) -> list[HarnessNode]:
        """Return the nodes in rank order: the leader, if known, and then the others by name."""
        responsive = [node for node in self._cluster.nodes if node.alive and node.name not in self._busy]
        statuses = await asyncio.gather(*(self._cluster.status(node) for node in responsive))
        terms = {
            node.name: status["term"]
            for node, status in zip(responsive, statuses, strict=True)
            if status and status["role"] == "leader"
        }
        leader = max(terms, key=lambda name: terms[name], default="")
        return sorted(self._cluster.nodes, key=lambda node: (node.name != leader, node.name))

    async def _run_bad_clients(self, fault: Fault, ranked: Sequence[HarnessNode]) -> str:
        node = select_nodes(ranked, fault.ranks)[0]
        self.log.write(f"begin {fault.kind} {node.name}")
        misbehave = leak_connections if fault.kind is FaultKind.LEAK else send_over_budget_commands
        await misbehave(node, fault.duration_s)
        self.log.write(f"end {fault.kind} {node.name}")
        return node.name

    # -- network -------------------------------------------------------------------------------------------

    async def _inject_network_fault(self, fault: Fault, ranked: Sequence[HarnessNode]) -> str:
        nodes = select_nodes(ranked, fault.ranks)
        self.log.write(f"begin {fault.kind} {format_node_names(nodes)}")
        targets = [self.membership.get_host(node) for node in nodes]
        others = [self.membership.get_host(node) for node in ranked if node not in nodes]
        others += self.other_hosts()
        pairs: list[HostPair]
        match fault.kind:
            case FaultKind.ISOLATE | FaultKind.SPLIT | FaultKind.SLOW_LINKS:
                pairs = bidirectional_pairs(targets, others)
            case FaultKind.BRIDGE:
                pairs = bidirectional_pairs(targets, others[1:])
            case FaultKind.MUTE:
                pairs = [(targets[0], other) for other in others]
            case FaultKind.DEAF:
                pairs = [(other, targets[0]) for other in others]
            case FaultKind.CUT_PAIR:
                pairs = bidirectional_pairs(targets[:1], targets[1:])
            case _:
                pairs = [(targets[0], targets[1])]
        if fault.kind is FaultKind.SLOW_LINKS:
            self._network.slow(pairs, MAX_DELAY_S * fault.severity, SLOW_BYTES_PER_S)
            await pause(fault.duration_s)
            self._network.restore_speed(pairs)
        else:
            self._network.block(pairs, reset=fault.resets)
            await pause(fault.duration_s)
            self._network.unblock(pairs)
        self.log.write(f"end {fault.kind} {format_node_names(nodes)}")
        return format_node_names(nodes)

    # -- processes, disks and members ----------------------------------------------------------------------

    async def _inject_node_fault(self, fault: Fault, ranked: Sequence[HarnessNode]) -> str | None:
        async with self._reserve_targets(fault, ranked) as nodes:
            if not nodes:
                self.log.write(f"skip {fault.kind}: all targets are busy")
                return None
            self.log.write(f"begin {fault.kind} {format_node_names(nodes)}")
            directory = self._cluster.directory
            match fault.kind:
                case FaultKind.KILL | FaultKind.KILL_ALL:
                    await self._kill(nodes, fault.duration_s)
                case FaultKind.RESTART_STORM:
                    await self._restart_storm(nodes, fault.duration_s)
                case FaultKind.STOP:
                    await self._stop(nodes[0])
                    await pause(fault.duration_s)
                case FaultKind.ROLLING_RESTART:
                    await self._rolling_restart(nodes)
                case FaultKind.PAUSE | FaultKind.PAUSE_MAJORITY:
                    await self._pause(nodes, fault.duration_s)
                case FaultKind.SLOW_DISK:
                    delay_us = int(1e6 * MAX_FSYNC_S * max(0.05, fault.severity))
                    async with fdatasync_fault(nodes[0], directory, f"delay_enter={delay_us}"):
                        await pause(fault.duration_s)
                case FaultKind.HUNG_DISK:
                    async with fdatasync_fault(nodes[0], directory, f"delay_enter={int(1e6 * HUNG_FSYNC_S)}"):
                        await pause(MIN_HANG_S + fault.duration_s)
                case FaultKind.BAD_DISK:
                    await self._inject_fsync_errors(nodes[0], fault.duration_s)
                case FaultKind.FULL_DISK:
                    await self._inject_full_disk(nodes[0], fault.duration_s)
                case FaultKind.SNAPSHOT:
                    await self._kill_during_snapshot(nodes[0], fault.duration_s)
                case FaultKind.ADD_MEMBER:
                    await self._add_and_remove(nodes[0], fault)
                case FaultKind.REMOVE_MEMBER:
                    await self._remove(nodes[0])
                    await pause(fault.duration_s)
                    await self.membership.add(self._cluster, self._start_new_node())
                case FaultKind.REPLACE_MEMBER:
                    await self._kill(nodes, 0.0)
                    self.membership.erase_disk(nodes[0])
                    await self._reject_and_replace(nodes[0])
                case FaultKind.OLD_COPY:
                    await self._restore_old_copy(nodes[0])
                    await self._reject_and_replace(nodes[0])
                case _:
                    raise AssertionError(fault.kind)
            for node in nodes:
                if node in self.membership.members and not node.alive:
                    self.start(node)
            self.log.write(f"end {fault.kind} {format_node_names(nodes)}")
            return format_node_names(nodes)

    @asynccontextmanager
    async def _reserve_targets(
        self, fault: Fault, ranked: Sequence[HarnessNode]
    ) -> AsyncIterator[list[HarnessNode]]:
        """Mark the targets as busy, substituting free nodes for busy ones. Yield [] if too few are free."""
        candidates = select_nodes(ranked, fault.ranks, count=len(ranked))
        if fault.kind is FaultKind.FULL_DISK:
            candidates = [node for node in candidates if self.membership.get_host(node) in self._small_disks]
        count = len(ranked) if fault.kind in ALL_NODE_FAULTS else min(len(fault.ranks), len(ranked))
        # The members may have changed since they were ranked.
        members = self.membership.members
        free = [node for node in candidates if node in members and node.name not in self._busy]
        nodes = free[:count] if len(free) >= count else []
        self._busy.update(node.name for node in nodes)
        try:
            for node in nodes:
                if not node.alive:
                    self._report_exit(node)
                    self.start(node)
            yield nodes
        finally:
            self._busy.difference_update(node.name for node in nodes)

    async def _kill(self, nodes: Sequence[HarnessNode], down_s: float) -> None:
        for node in nodes:
            node.signal(signal.SIGKILL)
        for node in nodes:
            await self._expect_exit(node, -signal.SIGKILL)
        await pause(down_s)

    async def _restart_storm(self, nodes: Sequence[HarnessNode], duration_s: float) -> None:
        """Kill and restart each node twice. Some are killed before they serve."""
        for node in (*nodes, *nodes):
            node.signal(signal.SIGKILL)
            await self._expect_exit(node, -signal.SIGKILL)
            self.start(node)
            await pause(duration_s / (2 * len(nodes)))

    async def _stop(self, node: HarnessNode) -> None:
        """Send SIGTERM. The node must transfer its leadership, finish its requests, and exit with 0."""
        codes: tuple[int, ...] = (0,)
        if await self._cluster.status(node) is None:  # during startup, it may not handle signals yet
            codes = (0, -signal.SIGTERM)
        if node.alive:
            node.signal(signal.SIGTERM)
        await self._expect_exit(node, *codes)

    async def _rolling_restart(self, nodes: Sequence[HarnessNode]) -> None:
        for node in nodes:
            await self._stop(node)
            self.start(node)
            await self._cluster.until_serving(node)

    async def _pause(self, nodes: Sequence[HarnessNode], duration_s: float) -> None:
        for node in nodes:
            node.signal(signal.SIGSTOP)
        try:
            await pause(duration_s)
        finally:
            for node in nodes:
                node.signal(signal.SIGCONT)

    async def _kill_during_snapshot(self, node: HarnessNode, duration_s: float) -> None:
        deadline = time.monotonic() + duration_s
        while time.monotonic() < deadline and node.alive:
            with suppress(aiohttp.ClientError, TimeoutError):  # its disk may be full
                await self._cluster.request("POST", node, "/v1/snapshot")
            await pause(POLL_S)
        await self._kill([node], 0.0)

    async def _inject_fsync_errors(self, node: HarnessNode, duration_s: float) -> None:
        """Make every fsync fail. If the node attempts an fsync, it must exit."""
        async with fdatasync_fault(node, self._cluster.directory, "error=EIO") as trace:
            await self._wait_for_exit(node, duration_s)
        if "INJECTED" in trace.read_text(errors="replace"):
            await self._expect_exit(node, EXIT_DISK)

    async def _inject_full_disk(self, node: HarnessNode, duration_s: float) -> None:
        """Fill the node's disk. The node must keep running, and must be able to restart."""
        await until(lambda: has_reserve(node.data_dir) or not node.alive, f"{node.name} has started once")
        filler = node.data_dir.with_name("filler")
        fill_disk(filler)
        try:
            await pause(duration_s)
            if not node.alive:
                self._report_exit(node)
            await self._kill([node], 0.0)
            self.start(node)
            await self._cluster.until_serving(node)
            if not node.alive:
                self._report_exit(node)
        finally:
            filler.unlink()

    async def _add_and_remove(self, old: HarnessNode, fault: Fault) -> None:
        """Add a new node, perhaps while ``old`` is down. Then remove ``old``."""
        adding = self.membership.add(self._cluster, self._start_new_node())
        if fault.severity < KILL_DURING_ADD_PROBABILITY:
            await asyncio.gather(adding, self._kill([old], fault.duration_s))
            self.start(old)
        else:
            await adding
            await pause(fault.duration_s)
        await self._remove(old)

    async def _reject_and_replace(self, node: HarnessNode) -> None:
        """Start a node that has lost data, wait until its peers reject it, and replace it in one step."""
        self.start(node)

        async def is_rejected() -> bool:
            status = await self._cluster.status(node)
            return not node.alive or bool(status and status.get("rejected_by"))

        await until(is_rejected, f"{node.name} is rejected because it has lost data", CHANGE_DEADLINE_S)
        self.log.write(f"{node.name} is rejected")
        if node.alive:  # it exits only if a majority rejects it
            await self._kill([node], 0.0)
        else:
            await self._expect_exit(node, EXIT_CORRUPT)
        await self.membership.add(self._cluster, self._start_new_node(), replaces=node)
        self.membership.discard(node)

    async def _restore_old_copy(self, node: HarnessNode) -> None:
        """Restore the node's disk to a copy from before its latest incarnation.

        All peers must first apply the entry that registers that incarnation: they need it to detect the stale
        copy.
        """
        copy = node.data_dir.with_name(f"{node.name}.copy")
        await self._kill([node], 0.0)
        await asyncio.to_thread(shutil.copytree, node.data_dir, copy)
        before = node.count_registrations()
        self.start(node)
        await until(
            lambda: node.count_registrations() > before, f"{node.name} is registered", CHANGE_DEADLINE_S
        )
        registered = await self._last_applied(node)
        for other in self._cluster.others(node):

            async def has_applied(other: HarnessNode = other) -> bool:
                return await self._last_applied(other) >= registered > 0

            await until(has_applied, f"{other.name} knows the start of {node.name}", CHANGE_DEADLINE_S)
        await self._kill([node], 0.0)
        self.membership.erase_disk(node)
        copy.rename(node.data_dir)

    async def _last_applied(self, node: HarnessNode) -> int:
        """Return the node's last applied index, or 0 if it doesn't respond."""
        status = await self._cluster.status(node)
        return status["last_applied"] if status else 0

    def _start_new_node(self) -> HarnessNode:
        node = self.membership.new_node()
        self.start(node)
        return node

    async def _remove(self, node: HarnessNode) -> None:
        """Remove the node and wait for it to exit. Stop it if it was unreachable and wasn't notified."""
        await self.membership.remove(self._cluster, node)
        self.log.write(f"{node.name} is removed")
        await self._wait_for_exit(node, REMOVAL_DEADLINE_S)
        self.membership.responses["removed node stopped" if node.alive else "removed node exited"] += 1
        await (self._stop(node) if node.alive else self._expect_exit(node, 0))
        self.membership.discard(node)

    async def _wait_for_exit(self, node: HarnessNode, timeout_s: float) -> None:
        """Wait until the node has exited, or for ``timeout_s``."""
        deadline = time.monotonic() + timeout_s
        while node.alive and time.monotonic() < deadline:
            await pause(POLL_S)

    async def _expect_exit(self, node: HarnessNode, *codes: int) -> None:
        """Wait for the node to exit, and check its exit code. Raises AssertionError on timeout."""
        if await node.wait_for_exit() not in codes:
            self._report_exit(node)


def select_nodes(
    ranked: Sequence[HarnessNode], ranks: Sequence[int], count: int | None = None
) -> list[HarnessNode]:
    """Return ``count`` nodes: those with the given ranks, followed by those after the first rank.

    ``count`` defaults to the number of ranks. During a membership change, there may be more or fewer nodes
    than planned.
    """
    size = len(ranked)
    following = ((ranks[0] + step) % size for step in range(size))
    order = dict.fromkeys([*(rank for rank in ranks if rank < size), *following])
    return [ranked[rank] for rank in order][: len(ranks) if count is None else count]


def format_node_names(nodes: Sequence[HarnessNode]) -> str:
    return ",".join(node.name for node in nodes)
