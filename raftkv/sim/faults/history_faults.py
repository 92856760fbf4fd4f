"""Wall clock and archive faults, for the history simulations in ``sim/history``.

A node's *archive* is the SQLite file in which it stores the past changes of keys.
"""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import apsw

from raftkv.sim.faults.injector import FaultInjector, FaultNotApplicable
from raftkv.sim.node.server import SimServer
from raftkv.sim.world.files import DEFAULT_DISK_BYTES

_CLOCK_SKEW_CHOICES_MS = (3_000.0, 15_000.0, 30_000.0, 3_600_000.0)
_PAGE_BYTES = 4096

# The disk space that a node keeps free. A nearly full disk has only slightly more.
_RESERVED_BYTES = DEFAULT_DISK_BYTES // 20
# Choices for the free space of a full or nearly full disk.
_FREE_BYTES_CHOICES = (0, 1_000_000, _RESERVED_BYTES + 60_000, _RESERVED_BYTES + 200_000)

# In order: a locked file, no file descriptors, no memory, an exceeded disk quota, and an error that the node
# doesn't recognize.
_TRANSIENT_ERRORS = (apsw.BusyError, apsw.CantOpenError, MemoryError, apsw.IOError, apsw.SQLError)


class ClockJump(NamedTuple):
    at_ms: float

    # How far the affected clocks are ahead of true time after the jump.
    skew_ms: float


class HistoryFaults:
    """Clock and archive faults, with a record of those that the history checks must allow for."""

    def __init__(self, injector: FaultInjector) -> None:
        self._injector = injector
        self._world = injector.world
        self.clock_jumps: list[ClockJump] = []

        # Servers whose archive was corrupted or lost.
        self.corrupted_servers: set[str] = set()

        # Servers that may have dropped changes because of low disk space or a blocked archive.
        self.degraded_servers: set[str] = set()

    def inject_jump_clock(self) -> None:
        """Set the wall clock of one server or all servers forward, backward, or to the correct time."""
        random = self._injector.random
        servers = self._injector.servers
        skew_ms = random.choice(_CLOCK_SKEW_CHOICES_MS) * random.choice((-1, 1))
        if any(server.clock_skew_ms for server in servers) and random.random() < 0.5:
            skew_ms = 0.0
        one_server = [random.choice(servers)]
        # Two thirds of the jumps affect all servers.
        self.set_clock_skew(random.choice((one_server, servers, servers)), skew_ms)

    def set_clock_skew(self, servers: list[SimServer], skew_ms: float) -> None:
        self.clock_jumps.append(ClockJump(self._world.now_ms, skew_ms))
        for server in servers:
            if skew_ms < server.clock_skew_ms:
                self._world.probes["clock set back"] += 1
            self._world.record_timeline_event(server.name, f"has a clock that is {skew_ms / 1000:+.0f} s off")
            server.clock_skew_ms = skew_ms

    def inject_flip_archive_bits(self) -> None:
        """Flip one bit in each of a random selection of an archive's pages.

        Nonzero bytes are preferred, because most of the file is unused.
        """
        random = self._injector.random
        server = self._injector.pick_server_from(self._injector.servers)
        data = bytearray(server.archive.close_and_read())
        if not data:
            raise FaultNotApplicable
        flip_probability = random.choice((0.1, 0.3, 1.0))
        for page_start in range(0, len(data), _PAGE_BYTES):
            if random.random() < flip_probability:
                candidates = (page_start + random.randrange(_PAGE_BYTES) for _ in range(100))
                offset = next((candidate for candidate in candidates if data[candidate]), page_start)
                data[offset] ^= 1 << random.randrange(8)
        self._world.record_timeline_event(server.name, "has flipped bits in its archive")
        self.corrupted_servers.add(server.name)
        server.archive.write_corrupted_data(bytes(data))

    def inject_lose_archive(self) -> None:
        """Kill a node and delete its archive, as an operator might."""
        server = self._injector.pick_server_from(self._injector.servers)
        server.kill()
        self._world.record_timeline_event(server.name, "loses its archive")
        self.corrupted_servers.add(server.name)
        server.archive.delete()

    def inject_short_of_space(self) -> None:
        """Simulate another program that fills a disk, completely or nearly, for a few seconds."""
        server = self._injector.pick_server_from(self._injector.servers)
        free_bytes = self._injector.random.choice(_FREE_BYTES_CHOICES)
        self._world.record_timeline_event(server.name, f"has {free_bytes} bytes left on its disk")
        self.degraded_servers.add(server.name)
        server.files.fill_disk(free_bytes)
        self._schedule_fault_end(server.files.restore_free_space)

    def inject_block_archive(self) -> None:
        """Make every access to an archive fail for a few seconds, sometimes with a snapshot meanwhile."""
        server = self._injector.pick_server_from(self._injector.servers)
        error = server.archive.injected_error = self._injector.random.choice(_TRANSIENT_ERRORS)
        self._world.record_timeline_event(server.name, f"gets {error.__name__} from its archive")
        self.degraded_servers.add(server.name)
        if self._injector.random.random() < 0.5:
            self._injector.call_later(1_000, server.take_snapshot)
        self._schedule_fault_end(partial(setattr, server.archive, "injected_error", None))

    def inject_slow_archive(self) -> None:
        """Slow down a disk for a while: slightly for the log, and more for the archive."""
        server = self._injector.pick_server_from(self._injector.servers)
        self._world.record_timeline_event(server.name, "has a slow disk")
        server.archive.wakeup_delay_ms = self._injector.random.choice((200.0, 1_500.0))
        self._injector.slow_down_disk(server, fsync_delay_ms=100.0)
        self._schedule_fault_end(partial(setattr, server.archive, "wakeup_delay_ms", 0.0))

    def _schedule_fault_end(self, end_fault: Callable[[], object]) -> None:
        self._injector.call_later(self._injector.random.uniform(1_000, 6_000), end_fault)

    def inject_miss_changes(self) -> None:
        """Partition a follower until the other nodes have discarded the entries that it lacks."""
        injector = self._injector
        follower = injector.pick_server_from(
            [server for server in injector.running_servers() if not server.is_leader]
        )
        cut_links = injector.network.cut_links(injector.network.node_links(follower.name))
        duration_ms = injector.random.uniform(3_000, 8_000)
        self._world.record_timeline_event(follower.name, "is partitioned for a long time")
        for before_healing_ms in (1_000, 500):
            injector.call_later(duration_ms - before_healing_ms, self._take_snapshots)
        injector.call_later(duration_ms, partial(injector.heal_links, cut_links))

    def _take_snapshots(self) -> None:
        for server in self._injector.running_servers():
            server.take_snapshot()
