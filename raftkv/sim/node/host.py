"""The machine under a simulated process: its files, its disk's speed, its event loop and its threads."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from raftkv.consensus.types import NodeId
from raftkv.sim.node.archive import ArchiveDisk
from raftkv.sim.node.context import Context
from raftkv.sim.world.durable import DurableState
from raftkv.sim.world.files import SimFiles
from raftkv.sim.world.loop import VirtualLoop
from raftkv.sim.world.world import Callback, World

# A thread takes this long to wake up.
THREAD_MS = 0.02


class Fsyncs:
    """A disk that can hang: then calls of ``fsync`` don't return until it resumes."""

    def __init__(self, world: World, name: str, in_thread: Callable[[float, Callback], None]) -> None:
        self._world = world
        self._name = name
        self._in_thread = in_thread
        self._waiting: list[Callback] = []
        self.is_hanging = False

    def hang(self) -> None:
        self._world.note(f"{self._name} disk hangs")
        self.is_hanging = True

    def resume(self) -> None:
        if self.is_hanging:
            self._world.note(f"{self._name} disk works again")
            self.is_hanging = False
            for call in self._waiting:
                self._in_thread(0.0, call)
            self.clear()

    def then(self, call: Callback) -> None:
        """Runs ``call`` now, or when the disk resumes if it hangs."""
        if self.is_hanging:
            self._waiting.append(call)
        else:
            call()

    def clear(self) -> None:
        """Drops the waiting calls, for example because their process has ended."""
        self._waiting.clear()


class Host(Protocol):
    """What all parts of a process need of their server."""

    name: NodeId
    context: Context
    files: SimFiles
    archive: ArchiveDisk
    durable: DurableState
    fsyncs: Fsyncs
    snapshot_calls: Fsyncs

    # This is the event loop of the current process.
    loop: VirtualLoop

    def in_thread(self, delay_ms: float, call: Callback) -> None:
        """Runs ``call`` beside the event loop after ``delay_ms``, unless the process has ended by then."""

    def fsync_ms(self) -> float:
        """Draws the time that an fsync takes."""
