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
from raftkv.sim.world.world import Call, World

THREAD_MS = 0.02  # until a thread wakes up


class Fsyncs:
    """A disk that can hang: then calls of ``fsync`` don't return until it resumes."""

    def __init__(self, world: World, name: str, in_thread: Callable[[float, Call], None]) -> None:
        self._world = world
        self._name = name
        self._in_thread = in_thread
        self._waiting: list[Call] = []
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

    def then(self, call: Call) -> None:
        """Run ``call`` when an fsync returns that would return now."""
        if self.is_hanging:
            self._waiting.append(call)
        else:
            call()

    def clear(self) -> None:
        """The waiting process has ended."""
        self._waiting.clear()


class Host(Protocol):
    """What all parts of a process need of their server."""

    name: NodeId
    context: Context
    files: SimFiles
    archive: ArchiveDisk
    durable: DurableState
    fsyncs: Fsyncs
    loop: VirtualLoop  # of the current process

    def in_thread(self, delay_ms: float, call: Call) -> None:
        """Run ``call`` beside the event loop, unless the process has ended by then."""

    def fsync_ms(self) -> float:
        """Draw the time that an fsync takes."""
