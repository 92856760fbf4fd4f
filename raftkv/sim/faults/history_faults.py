"""Faults of wall clocks and archives, for runs that have them (``sim/history``)."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

import apsw

from raftkv.sim.faults.injector import FaultInjector, FaultNotApplicable
from raftkv.sim.node.server import SimServer
from raftkv.sim.world.files import TOTAL_BYTES

_JUMPS_MS = (3_000.0, 15_000.0, 30_000.0, 3_600_000.0)
_PAGE_BYTES = 4096

# A node keeps this much of its disk free. A tight disk has little more than that.
_RESERVED_BYTES = TOTAL_BYTES // 20
_FREE_BYTES = (0, 1_000_000, _RESERVED_BYTES + 60_000, _RESERVED_BYTES + 200_000)

# These stand for a locked file, and for a lack of file descriptors, of memory and of disk quota. The
# last stands for an error that the node doesn't know.
_TRANSIENT_ERRORS = (apsw.BusyError, apsw.CantOpenError, MemoryError, apsw.IOError, apsw.SQLError)


class ClockJump(NamedTuple):
    at_ms: float

    # From then on, the clocks are ahead by this much.
    error_ms: float


class HistoryFaults:
    def __init__(self, injector: FaultInjector) -> None:
        self._injector = injector
        self._world = injector.world
        self.clock_jumps: list[ClockJump] = []

        # The archives of these servers were damaged or lost.
        self.corrupted_servers: set[str] = set()

        # These servers were short of space, or their archives were blocked. They may have dropped changes.
        self.degraded_servers: set[str] = set()

    def jump_clock(self) -> None:
        """Makes the wall clock of one server or of all servers jump ahead or back, or corrects it."""
        random = self._injector.random
        servers = self._injector.servers
        error_ms = random.choice(_JUMPS_MS) * random.choice((-1, 1))
        if any(server.clock_skew_ms for server in servers) and random.random() < 0.5:
            error_ms = 0.0
        self.set_clock_skew(random.choice(([random.choice(servers)], servers, servers)), error_ms)

    def set_clock_skew(self, servers: list[SimServer], error_ms: float) -> None:
        self.clock_jumps.append(ClockJump(self._world.now_ms, error_ms))
        for server in servers:
            self._world.probes["clock set back"] += error_ms < server.clock_skew_ms
            self._world.record_step(server.name, f"has a clock that is {error_ms / 1000:+.0f} s off")
            server.clock_skew_ms = error_ms

    def flip_archive_bits(self) -> None:
        """Flips one bit on some pages of an archive.

        Most of the file is unused, so bytes that aren't zero are preferred.
        """
        random = self._injector.random
        server = self._injector.pick_from(self._injector.servers)
        if not (data := bytearray(server.archive.read())):
            raise FaultNotApplicable
        share = random.choice((0.1, 0.3, 1.0))
        for start in range(0, len(data), _PAGE_BYTES):
            if random.random() < share:
                places = (start + random.randrange(_PAGE_BYTES) for _ in range(100))
                data[next((at for at in places if data[at]), start)] ^= 1 << random.randrange(8)
        self._world.record_step(server.name, "has flipped bits in its archive")
        self.corrupted_servers.add(server.name)
        server.archive.corrupt(bytes(data))

    def lose_archive(self) -> None:
        """Kills a node and deletes its archive, as an operator might."""
        server = self._injector.pick_from(self._injector.servers)
        server.kill()
        self._world.record_step(server.name, "loses its archive")
        self.corrupted_servers.add(server.name)
        server.archive.delete()

    def short_of_space(self) -> None:
        """Lets another program fill a disk for some seconds, or nearly so."""
        server = self._injector.pick_from(self._injector.servers)
        free_bytes = self._injector.random.choice(_FREE_BYTES)
        self._world.record_step(server.name, f"has {free_bytes} bytes left on its disk")
        self.degraded_servers.add(server.name)
        server.files.fill_disk(free_bytes)
        self._schedule_recovery(server.files.restore_free_space)

    def block_archive(self) -> None:
        """Makes each use of an archive fail for some seconds. The node may take a snapshot meanwhile."""
        server = self._injector.pick_from(self._injector.servers)
        error = server.archive.error = self._injector.random.choice(_TRANSIENT_ERRORS)
        self._world.record_step(server.name, f"gets {error.__name__} from its archive")
        self.degraded_servers.add(server.name)
        if self._injector.random.random() < 0.5:
            self._injector.call_later(1_000, server.take_snapshot)
        self._schedule_recovery(partial(setattr, server.archive, "error", None))

    def slow_archive(self) -> None:
        """Slows down a disk for some seconds: its log a little, and its archive a lot."""
        server = self._injector.pick_from(self._injector.servers)
        self._world.record_step(server.name, "has a slow disk")
        server.archive.slow_ms = self._injector.random.choice((200.0, 1_500.0))
        self._injector.slow_down_disk(server, 100.0)
        self._schedule_recovery(partial(setattr, server.archive, "slow_ms", 0.0))

    def _schedule_recovery(self, call: Callable[[], object]) -> None:
        self._injector.call_later(self._injector.random.uniform(1_000, 6_000), call)

    def miss_changes(self) -> None:
        """Cuts off a follower until the other nodes have dropped the entries that it lacks."""
        injector = self._injector
        follower = injector.pick_from(
            [server for server in injector.running_servers() if not server.is_leader]
        )
        cut = injector.network.cut_links(injector.network.node_links(follower.name))
        for_ms = injector.random.uniform(3_000, 8_000)
        self._world.record_step(follower.name, "is cut off for long")
        for before_ms in (1_000, 500):
            injector.call_later(for_ms - before_ms, self._take_snapshots)
        injector.call_later(for_ms, partial(injector.heal_links, cut))

    def _take_snapshots(self) -> None:
        for server in self._injector.running_servers():
            server.take_snapshot()
