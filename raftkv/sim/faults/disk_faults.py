"""Faults of disks, and failures while snapshots are written or sent.

Durable data is damaged on less than half of the nodes, so a cluster can always recover.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from random import Random

from raftkv.sim.faults.injector import FaultInjector, FaultNotApplicable
from raftkv.sim.node.server import SimServer
from raftkv.sim.world.files import TornWriteMode
from raftkv.sim.world.network import Link
from raftkv.storage.record import COMMIT_RECORD_BYTES

# A full disk has one of these amounts of free space. NB: A leader needs more than any of them.
FULL_DISK_FREE_BYTES = (0, 1_000, 100_000, 1_000_000)

# A tight disk has one of these amounts of free space, which the log of a run can fill.
TIGHT_DISK_FREE_BYTES = (3_000, 10_000, 50_000)


class DiskFaults:
    def __init__(self, injector: FaultInjector, lost_disks: Callable[[], int]) -> None:
        self._injector = injector
        self._world = injector.world
        self._plan = injector.plan
        self._network = injector.network
        self._count_lost_disks = lost_disks
        self._snapshots_fail_until_ms = float("-inf")

        # This share of the steps of taking a snapshot is followed by a failure.
        self._snapshot_failure_rate = 0.0

        # This damage is done to a stopping node's log once the node has stopped.
        self._pending_corruption: dict[SimServer, Callable[[], None]] = {}

    def slow_disk(self) -> None:
        server = self._injector.random.choice(self._injector.servers)
        sync_ms = self._injector.random.choice((20.0, 200.0, 1000.0))
        self._world.trace(f"{server.name} disk slow by {sync_ms}")
        self._injector.slow_down_disk(server, sync_ms)

    def hung_disk(self) -> None:
        server = self._injector.random.choice(self._injector.servers)
        if server.fsync_gate.is_hanging:
            raise FaultNotApplicable
        server.fsync_gate.hang()
        for_ms = self._injector.random.choice((1, 5, 20)) * self._plan.timing.election_timeout_max_ms
        self._injector.call_later(for_ms, server.fsync_gate.resume)

    def disk_full(self) -> None:
        server = self._injector.random.choice(self._injector.servers)
        free_bytes = self._injector.random.choice(FULL_DISK_FREE_BYTES)
        self._world.trace(f"{server.name} disk has {free_bytes} bytes left")
        server.files.fill_disk(free_bytes)
        self._injector.call_after_outage(server.files.restore_free_space)

    def tight_disk(self) -> None:
        """Makes a disk so small that the node's own files fill it. It is enlarged after several outages."""
        random = self._injector.random
        server = random.choice(self._injector.servers)
        free_bytes = random.choice(TIGHT_DISK_FREE_BYTES)
        self._world.trace(f"{server.name} disk shrinks, and has {free_bytes} bytes left")
        server.files.shrink_disk(free_bytes)
        self._injector.call_later(
            random.uniform(1, 8) * self._plan.outage_ms, server.files.restore_free_space
        )

    def fsync_error(self) -> None:
        server = self._injector.random.choice(self._injector.servers)
        server.files.fail_syncs = self._injector.random.choice((1, 1, 3))

    def write_error(self) -> None:
        self._injector.random.choice(self._injector.servers).files.fail_writes = 1

    def read_error(self) -> None:
        """Makes a node's next read fail, and kills the node, because logs are read when a node starts."""
        server = self._injector.random.choice(self._injector.servers)
        server.files.fail_reads = 1
        server.kill()

    def flipped_bit(self) -> None:
        server = self._injector.pick_running_server()
        if not self._try_flip_bit(server):
            raise FaultNotApplicable
        if self._injector.random.random() < 0.7:
            # After a kill, the next start finds the damage. Otherwise the file may first be sent or removed.
            server.kill()

    def _try_flip_bit(self, server: SimServer, what: str | None = None) -> bool:
        """Flips a synced bit, if the server may be damaged, and returns whether it did.

        The node must then refuse to start, repair the damage, or use an older snapshot.
        """
        if not self._can_corrupt(server):
            return False
        self._world.trace(f"{server.name} disk flips {server.files.flip_bit(what)}")
        return True

    def _can_corrupt(self, server: SimServer) -> bool:
        changes_members = self._plan.spares or self._plan.replaces_members
        if changes_members or server.has_lost_data or server.durable.is_blank:
            return False
        return self._count_lost_disks() < (self._plan.size - 1) // 2

    def shortened_segment(self) -> None:
        self._stop_and_corrupt_log(self._truncate_last_segment, may_crash=True)

    def missing_segment(self) -> None:
        self._stop_and_corrupt_log(self._remove_last_segment, may_crash=True)

    def zeros_after_stop(self) -> None:
        """Zeroes the end of a log after an orderly stop.

        After a crash, no node could tell such zeros from unused space.
        """
        self._stop_and_corrupt_log(partial(self._truncate_last_segment, leaves_zeros=True), may_crash=False)

    def _stop_and_corrupt_log(self, damage: Callable[[SimServer, Random], None], *, may_crash: bool) -> None:
        """Stops a node or lets it crash, and calls ``damage`` on its log before it starts again."""
        server = self._injector.pick_running_server()
        random = self._injector.random
        if server.node is None or server.is_stopping or not self._can_corrupt(server):
            raise FaultNotApplicable
        assert server.disk is not None
        if server.disk.statistics().failed:
            raise FaultNotApplicable
        if may_crash and random.random() < 0.6:
            server.cut_power(random.choice(list(TornWriteMode)))
            damage(server, random)
            self._world.probes["log lost its end after a crash"] += 1
        else:
            self._pending_corruption[server] = partial(damage, server, random)
            server.stop()

    def on_server_exit(self, server: SimServer) -> None:
        """Does the damage that waits for an orderly stop. Called when a process ends for any reason."""
        damage = self._pending_corruption.pop(server, None)
        is_stopped = server.disk is not None and server.disk.is_stopped
        if damage is not None and is_stopped and not self._injector.stopped and self._can_corrupt(server):
            damage()
            self._world.probes["log lost its end after an orderly stop"] += 1

    def _truncate_last_segment(
        self, server: SimServer, random: Random, *, leaves_zeros: bool = False
    ) -> None:
        """Cuts off the end of the last segment.

        Records begin at multiples of a COMMIT record's size, so some cuts leave only whole batches.
        """
        path, synced_bytes = server.files.last_segment
        step = random.choice((1, COMMIT_RECORD_BYTES))
        at = random.randrange(0, synced_bytes - COMMIT_RECORD_BYTES + 1, step)
        self._world.trace(f"{server.name} disk loses {path.name} from byte {at} on")
        server.files.lose_file_tail(path, at, leaves_zeros=leaves_zeros)

    def _remove_last_segment(self, server: SimServer, random: Random) -> None:
        self._world.trace(f"{server.name} disk loses {server.files.last_segment[0].name}")
        server.files.lose_last_segment()

    def snapshot(self) -> None:
        """Makes a node take a snapshot.

        Sometimes its connections break soon after, so that it must resume with followers that lack entries
        which it no longer has.
        """
        server = self._injector.pick_running_server()
        server.take_snapshot()
        if self._injector.random.random() < 0.5:
            pause_ms = self._injector.random.expovariate(1 / (5 * self._plan.fsync_ms))
            self._injector.call_later(pause_ms, partial(self._drop_connections, server))

    def _drop_connections(self, server: SimServer) -> None:
        for other in self._injector.other_servers(server):
            self._network.disconnect(server.name, other.name, [server.name])

    def fail_in_snapshot(self) -> None:
        for_ms = self._injector.random.uniform(1, 4) * self._plan.outage_ms
        self._snapshots_fail_until_ms = self._world.now_ms + for_ms
        self._snapshot_failure_rate = self._injector.random.choice((0.1, 0.3))

    def on_snapshot_step(self, server: SimServer, is_transfer: bool) -> None:
        """Sometimes injects a failure.

        Called at each step of taking, sending or receiving a snapshot. Transfers are rarer, so their steps
        fail more often.
        """
        if self._world.now_ms < self._snapshots_fail_until_ms and not self._injector.stopped:
            flip = partial(self._try_flip_bit, what=".snap") if is_transfer else self._try_flip_bit
            failures = self._injector.cut_power, self._injector.disconnect, SimServer.kill, flip, flip
            if self._injector.random.random() < (0.5 if is_transfer else self._snapshot_failure_rate):
                self._injector.fail_soon(
                    server, "fault during a snapshot", self._injector.random.choice(failures)
                )

    def isolate_long(self) -> None:
        """Disconnects a follower while the other nodes take snapshots and remove log entries."""
        follower = self._injector.pick_from(
            [server for server in self._injector.running_servers() if not server.is_leader]
        )
        cut = self._network.cut_links(self._network.node_links(follower.name))
        self._world.trace("cut for long " + follower.name)
        for_ms = self._injector.random.uniform(2, 6) * self._plan.outage_ms
        self._injector.call_later(for_ms / 2, self._take_snapshots)
        self._injector.call_later(for_ms, partial(self._reconnect, cut))
        if not cut:
            raise FaultNotApplicable

    def _take_snapshots(self) -> None:
        for server in self._injector.running_servers():
            server.take_snapshot()

    def _reconnect(self, cut: list[Link]) -> None:
        """Reconnects a follower, which may need a snapshot now. Sometimes damages the leader's first."""
        if self._injector.random.random() < 0.6:
            for server in self._injector.current_leaders():
                self._try_flip_bit(server, what=".snap")
        self._injector.heal_links(cut)

    def send_damaged_snapshot(self) -> None:
        """Makes a follower need the leader's newest snapshot, and damages that snapshot."""
        leader = self._injector.pick_leader()
        if not self._can_corrupt(leader):
            raise FaultNotApplicable
        follower = self._injector.pick_from(self._injector.other_servers(leader))
        cut = self._network.cut_links(self._network.node_links(follower.name))
        self._world.trace(f"cut {follower.name} until it needs a snapshot")

        # The leader must notice the cut, because it keeps its log for followers that seem to be connected.
        notice = partial(self._network.disconnect, leader.name, follower.name, [leader.name])
        step_ms = self._plan.timing.election_timeout_max_ms / 2
        self._injector.call_later(step_ms, notice)
        self._injector.call_later(2 * step_ms, self._take_snapshots)
        self._injector.call_later(3 * step_ms, partial(self._try_flip_bit, leader, ".snap"))
        self._injector.call_later(3 * step_ms, partial(self._injector.heal_links, cut))
