"""Disk faults, and failures while a snapshot is written or transferred.

Each ``inject_<kind>`` method starts one kind of fault, or raises ``FaultNotApplicable``. Durable data is
corrupted on fewer than half of the nodes, so the cluster can always recover.
"""

from collections.abc import Callable
from functools import partial
from random import Random

from raftkv.sim.faults.injector import FaultInjector, FaultNotApplicable
from raftkv.sim.node.server import SimServer
from raftkv.sim.world.files import TornWriteMode
from raftkv.sim.world.network import Link
from raftkv.storage.record import COMMIT_RECORD_BYTES

# All of these are less than the free space that a leader needs.
FULL_DISK_FREE_BYTES_CHOICES = (0, 1_000, 100_000, 1_000_000)

# Small enough for the log of one simulation to fill the disk.
SMALL_DISK_FREE_BYTES_CHOICES = (3_000, 10_000, 50_000)

_KILL_AFTER_BIT_FLIP_PROBABILITY = 0.7
_POWER_CUT_PROBABILITY = 0.6
_DISCONNECT_AFTER_SNAPSHOT_PROBABILITY = 0.5
_TRANSFER_FAILURE_PROBABILITY = 0.5
_SNAPSHOT_CORRUPTION_PROBABILITY = 0.6


class DiskFaults:
    """Faults that slow down, fill or corrupt disks, or that interfere with snapshots."""

    def __init__(self, injector: FaultInjector, count_disks_with_data_loss: Callable[[], int]) -> None:
        self._injector = injector
        self._world = injector.world
        self._plan = injector.plan
        self._network = injector.network
        self._count_disks_with_data_loss = count_disks_with_data_loss
        self._snapshots_fail_until_ms = float("-inf")
        self._snapshot_failure_probability = 0.0

        # For each stopping server, a callback that corrupts its log once it has stopped.
        self._pending_corruption: dict[SimServer, Callable[[], None]] = {}

    def inject_slow_disk(self) -> None:
        server = self._injector.random.choice(self._injector.servers)
        fsync_delay_ms = self._injector.random.choice((20.0, 200.0, 1000.0))
        self._world.trace(f"{server.name} disk slow by {fsync_delay_ms}")
        self._injector.slow_down_disk(server, fsync_delay_ms)

    def inject_hung_disk(self) -> None:
        """Block a node's fsync calls for one or more election timeouts."""
        server = self._injector.random.choice(self._injector.servers)
        if server.fsync_gate.is_hanging:
            raise FaultNotApplicable
        server.fsync_gate.hang()
        duration_ms = self._injector.random.choice((1, 5, 20)) * self._plan.timing.election_timeout_max_ms
        self._injector.call_later(duration_ms, server.fsync_gate.resume)

    def inject_disk_full(self) -> None:
        server = self._injector.random.choice(self._injector.servers)
        free_bytes = self._injector.random.choice(FULL_DISK_FREE_BYTES_CHOICES)
        self._world.trace(f"{server.name} disk has {free_bytes} bytes left")
        server.files.fill_disk(free_bytes)
        self._injector.call_after_outage(server.files.restore_free_space)

    def inject_tight_disk(self) -> None:
        """Shrink a disk so that the node's own files fill it, for up to eight mean outage durations."""
        random = self._injector.random
        server = random.choice(self._injector.servers)
        free_bytes = random.choice(SMALL_DISK_FREE_BYTES_CHOICES)
        self._world.trace(f"{server.name} disk shrinks, and has {free_bytes} bytes left")
        server.files.shrink_disk(free_bytes)
        duration_ms = random.uniform(1, 8) * self._plan.outage_ms
        self._injector.call_later(duration_ms, server.files.restore_free_space)

    def inject_fsync_error(self) -> None:
        """Make a node's next fsync call fail, or its next three."""
        server = self._injector.random.choice(self._injector.servers)
        server.files.syncs_to_fail = self._injector.random.choice((1, 1, 3))

    def inject_write_error(self) -> None:
        self._injector.random.choice(self._injector.servers).files.writes_to_fail = 1

    def inject_read_error(self) -> None:
        """Make a node's next read fail, and kill the node, because the log is read at startup."""
        server = self._injector.random.choice(self._injector.servers)
        server.files.reads_to_fail = 1
        server.kill()

    def inject_flipped_bit(self) -> None:
        server = self._injector.pick_running_server()
        if not self._try_flip_bit(server):
            raise FaultNotApplicable
        if self._injector.random.random() < _KILL_AFTER_BIT_FLIP_PROBABILITY:
            # Let a restart detect the corruption, before the file is sent or removed.
            server.kill()

    def _try_flip_bit(self, server: SimServer, suffix: str | None = None) -> bool:
        """Flip a bit of synced data if that is safe for the cluster, and return whether a bit was flipped.

        ``suffix`` selects the preferred type of file, ".log" or ".snap". If the node later needs that data to
        start, it must refuse to start, repair the corruption, or fall back to an older snapshot.
        """
        if not self._is_safe_to_corrupt(server):
            return False
        location = server.files.flip_random_bit(suffix)
        self._world.trace(f"{server.name} disk flips {location}")
        return True

    def _is_safe_to_corrupt(self, server: SimServer) -> bool:
        """Return whether ``server`` has intact data that it can lose without endangering a majority."""
        # With spare servers or replacements, the voters change, so corrupt disks could become a majority.
        changes_members = self._plan.spare_count or self._plan.replaces_members
        if changes_members or server.has_lost_data or server.expected_disk.is_blank:
            return False
        largest_minority = (self._plan.size - 1) // 2
        return self._count_disks_with_data_loss() < largest_minority

    def inject_shortened_segment(self) -> None:
        self._stop_and_corrupt_log(self._truncate_last_segment, may_crash=True)

    def inject_missing_segment(self) -> None:
        self._stop_and_corrupt_log(self._remove_last_segment, may_crash=True)

    def inject_zeros_after_stop(self) -> None:
        """Overwrite the tail of a log with zeros after a graceful shutdown.

        This fault never follows a crash, because the zeros would be indistinguishable from unused space.
        """
        self._stop_and_corrupt_log(partial(self._truncate_last_segment, leaves_zeros=True), may_crash=False)

    def _stop_and_corrupt_log(self, corrupt: Callable[[SimServer, Random], None], *, may_crash: bool) -> None:
        """Crash a node and call ``corrupt`` on it, or stop it and leave that to ``on_server_exit``."""
        server = self._injector.pick_running_server()
        random = self._injector.random
        if server.node is None or server.is_stopping or not self._is_safe_to_corrupt(server):
            raise FaultNotApplicable
        assert server.log_writer is not None
        if server.log_writer.statistics().failed:
            raise FaultNotApplicable
        if may_crash and random.random() < _POWER_CUT_PROBABILITY:
            server.cut_power(random.choice(list(TornWriteMode)))
            corrupt(server, random)
            self._world.probes["log lost its end after a crash"] += 1
        else:
            self._pending_corruption[server] = partial(corrupt, server, random)
            server.stop()

    def on_server_exit(self, server: SimServer) -> None:
        """Apply any pending corruption if the shutdown was graceful and the corruption is still safe.

        Called whenever a process exits.
        """
        corrupt = self._pending_corruption.pop(server, None)
        was_graceful = server.log_writer is not None and server.log_writer.was_closed_cleanly
        if corrupt and was_graceful and not self._injector.is_stopped and self._is_safe_to_corrupt(server):
            corrupt()
            self._world.probes["log lost its end after a graceful shutdown"] += 1

    def _truncate_last_segment(
        self, server: SimServer, random: Random, *, leaves_zeros: bool = False
    ) -> None:
        """Truncate the last log segment at a random offset, or zero its tail if ``leaves_zeros`` is set.

        Each batch of writes ends with a COMMIT record. Records start at multiples of that record's size, so
        an aligned offset sometimes leaves only complete batches.
        """
        path, synced_bytes = server.files.last_segment_path_and_size
        alignment = random.choice((1, COMMIT_RECORD_BYTES))
        offset = random.randrange(0, synced_bytes - COMMIT_RECORD_BYTES + 1, alignment)
        self._world.trace(f"{server.name} disk loses {path.name} from byte {offset} on")
        server.files.lose_file_tail(path, offset, leaves_zeros=leaves_zeros)

    def _remove_last_segment(self, server: SimServer, random: Random) -> None:
        path, _ = server.files.last_segment_path_and_size
        self._world.trace(f"{server.name} disk loses {path.name}")
        server.files.lose_last_segment()

    def inject_snapshot(self) -> None:
        """Make a node take a snapshot.

        Sometimes break its connections soon afterwards, so that it must resume replication to followers that
        need entries which it has already discarded.
        """
        server = self._injector.pick_running_server()
        server.take_snapshot()
        if self._injector.random.random() < _DISCONNECT_AFTER_SNAPSHOT_PROBABILITY:
            mean_delay_ms = 5 * self._plan.fsync_ms
            delay_ms = self._injector.random.expovariate(1 / mean_delay_ms)
            self._injector.call_later(delay_ms, partial(self._drop_connections, server))

    def _drop_connections(self, server: SimServer) -> None:
        for other in self._injector.other_servers(server):
            self._network.disconnect(server.name, other.name, notified=[server.name])

    def inject_fail_in_snapshot(self) -> None:
        """Start a period in which ``on_snapshot_step`` injects failures."""
        duration_ms = self._injector.random.uniform(1, 4) * self._plan.outage_ms
        self._snapshots_fail_until_ms = self._world.now_ms + duration_ms
        self._snapshot_failure_probability = self._injector.random.choice((0.1, 0.3))

    def on_snapshot_step(self, server: SimServer, is_transfer: bool) -> None:
        """Randomly inject a failure while the "fail_in_snapshot" fault is active.

        Called at each step of taking, sending or receiving a snapshot. Transfers are rarer, so their steps
        have a higher failure probability.
        """
        injector = self._injector
        if self._world.now_ms >= self._snapshots_fail_until_ms or injector.is_stopped:
            return
        probability = _TRANSFER_FAILURE_PROBABILITY if is_transfer else self._snapshot_failure_probability
        if injector.random.random() < probability:
            flip_bit = partial(self._try_flip_bit, suffix=".snap") if is_transfer else self._try_flip_bit
            # A bit flip is twice as likely as each other failure.
            faults = (injector.cut_power, injector.partition_temporarily, SimServer.kill, flip_bit, flip_bit)
            injector.disrupt_after_current_event(
                server, counter_name="fault during a snapshot", disrupt=injector.random.choice(faults)
            )

    def inject_isolate_long(self) -> None:
        """Partition a follower while the other nodes take snapshots and discard log entries."""
        follower = self._injector.pick_server_from(
            [server for server in self._injector.running_servers() if not server.is_leader]
        )
        cut_links = self._network.cut_links(self._network.node_links(follower.name))
        self._world.trace("cut for long " + follower.name)
        duration_ms = self._injector.random.uniform(2, 6) * self._plan.outage_ms
        self._injector.call_later(duration_ms / 2, self._take_snapshots)
        self._injector.call_later(duration_ms, partial(self._maybe_corrupt_snapshot_and_reconnect, cut_links))
        # A single-node cluster has no links.
        if not cut_links:
            raise FaultNotApplicable

    def _take_snapshots(self) -> None:
        for server in self._injector.running_servers():
            server.take_snapshot()

    def _maybe_corrupt_snapshot_and_reconnect(self, cut_links: list[Link]) -> None:
        """Reconnect a lagging follower. Sometimes first corrupt the snapshot that it may be sent."""
        if self._injector.random.random() < _SNAPSHOT_CORRUPTION_PROBABILITY:
            for server in self._injector.current_leaders():
                self._try_flip_bit(server, suffix=".snap")
        self._injector.heal_links(cut_links)

    def inject_send_damaged_snapshot(self) -> None:
        """Partition a follower until it needs the leader's newest snapshot, and corrupt that snapshot."""
        leader = self._injector.pick_leader_for_failover()
        if not self._is_safe_to_corrupt(leader):
            raise FaultNotApplicable
        follower = self._injector.pick_server_from(self._injector.other_servers(leader))
        cut_links = self._network.cut_links(self._network.node_links(follower.name))
        self._world.trace(f"cut {follower.name} until it needs a snapshot")

        # The leader retains its log for connected followers, so it must notice the partition.
        notify_leader = partial(self._network.disconnect, leader.name, follower.name, notified=[leader.name])
        interval_ms = self._plan.timing.election_timeout_max_ms / 2
        self._injector.call_later(interval_ms, notify_leader)
        self._injector.call_later(2 * interval_ms, self._take_snapshots)
        self._injector.call_later(3 * interval_ms, partial(self._try_flip_bit, leader, ".snap"))
        self._injector.call_later(3 * interval_ms, partial(self._injector.heal_links, cut_links))
