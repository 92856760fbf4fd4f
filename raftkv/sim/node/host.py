"""The interface to the machine that hosts a simulated process: files, disk latency, event loop, threads."""

from collections.abc import Callable
from typing import Protocol

from raftkv.consensus.types import NodeId
from raftkv.sim.node.archive import SimArchiveStorage
from raftkv.sim.node.context import SimClusterContext
from raftkv.sim.world.durable import ExpectedDiskState
from raftkv.sim.world.files import SimFileSystem
from raftkv.sim.world.loop import VirtualLoop
from raftkv.sim.world.world import Callback, SimWorld

# The wakeup latency of a thread.
THREAD_WAKEUP_MS = 0.02


class FsyncGate:
    """Simulates a hung disk: between ``hang`` and ``resume``, calls to ``fsync`` don't complete."""

    def __init__(self, world: SimWorld, name: str, run_in_thread: Callable[[float, Callback], None]) -> None:
        self._world = world
        self._name = name
        self._run_in_thread = run_in_thread
        self._blocked_calls: list[Callback] = []
        self.is_hanging = False

    def hang(self) -> None:
        self._world.trace(f"{self._name} disk hangs")
        self.is_hanging = True

    def resume(self) -> None:
        if self.is_hanging:
            self._world.trace(f"{self._name} disk works again")
            self.is_hanging = False
            for call in self._blocked_calls:
                self._run_in_thread(0.0, call)
            self.drop_blocked_calls()

    def call_when_unblocked(self, call: Callback) -> None:
        """Run ``call`` now or, if the disk is hung, when it resumes."""
        if self.is_hanging:
            self._blocked_calls.append(call)
        else:
            call()

    def drop_blocked_calls(self) -> None:
        """Drop the blocked calls, for example because their process has exited."""
        self._blocked_calls.clear()


class SimServerProtocol(Protocol):
    """The subset of ``SimServer`` that all components of a simulated process use."""

    name: NodeId
    context: SimClusterContext
    files: SimFileSystem
    archive: SimArchiveStorage

    # The simulator's record of the data that must survive a crash.
    expected_disk: ExpectedDiskState

    # The first gate blocks the fsyncs of all threads, and the second only the thread that writes snapshots.
    fsync_gate: FsyncGate
    snapshot_gate: FsyncGate

    # The event loop of the current process.
    loop: VirtualLoop

    def run_in_thread(self, delay_ms: float, call: Callback) -> None:
        """Run ``call`` outside the event loop after ``delay_ms``, unless the process has exited by then."""

    def draw_fsync_ms(self) -> float:
        """Draw a random duration for one fsync."""
