"""The machine under a simulated process: its files, its disk's speed, its event loop and its threads."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from raftkv.consensus.types import NodeId
from raftkv.sim.node.archive import ArchiveDisk
from raftkv.sim.node.context import ClusterContext
from raftkv.sim.world.durable import DurableState
from raftkv.sim.world.files import SimFileSystem
from raftkv.sim.world.loop import VirtualLoop
from raftkv.sim.world.world import Callback, SimWorld

# A thread takes this long to wake up.
THREAD_WAKEUP_MS = 0.02


class FsyncGate:
    """A disk that can hang: then calls of ``fsync`` don't return until it resumes."""

    def __init__(self, world: SimWorld, name: str, in_thread: Callable[[float, Callback], None]) -> None:
        self._world = world
        self._name = name
        self._run_in_thread = in_thread
        self._waiting: list[Callback] = []
        self.is_hanging = False

    def hang(self) -> None:
        self._world.trace(f"{self._name} disk hangs")
        self.is_hanging = True

    def resume(self) -> None:
        if self.is_hanging:
            self._world.trace(f"{self._name} disk works again")
            self.is_hanging = False
            for call in self._waiting:
                self._run_in_thread(0.0, call)
            self.clear()

    def call_when_unblocked(self, call: Callback) -> None:
        """Runs ``call`` now, or when the disk resumes if it hangs."""
        if self.is_hanging:
            self._waiting.append(call)
        else:
            call()

    def clear(self) -> None:
        """Drops the waiting calls, for example because their process has ended."""
        self._waiting.clear()


class SimHost(Protocol):
    """What all parts of a process need of their server."""

    name: NodeId
    context: ClusterContext
    files: SimFileSystem
    archive: ArchiveDisk
    durable: DurableState
    fsync_gate: FsyncGate
    snapshot_gate: FsyncGate

    # This is the event loop of the current process.
    loop: VirtualLoop

    def run_in_thread(self, delay_ms: float, call: Callback) -> None:
        """Runs ``call`` beside the event loop after ``delay_ms``, unless the process has ended by then."""

    def draw_fsync_ms(self) -> float:
        """Draws the time that an fsync takes."""
