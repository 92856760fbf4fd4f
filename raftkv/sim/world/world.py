"""Virtual time, random numbers, scheduled events and the trace. Independent of what is simulated.

Time is in milliseconds from 0, and jumps from event to event. Events at the same time happen in the order in
which they were scheduled.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Callable
from hashlib import blake2b
from random import Random

from raftkv.sim.world.story import LaneState, StoryStep

Callback = Callable[[], None]

# This many lines at the end of the trace are kept. Of earlier lines, only a hash is kept.
TRACE_TAIL_LINES = 60


class SimWorld:
    """The clock, the random numbers and the events of one run, with its trace and its story."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.now_ms = 0.0
        self.events = 0

        # These are the steps of the run's story.
        self.steps: list[StoryStep] = []

        # With details, the steps include messages and commits.
        self.has_details = False

        # This counts how often each rare event occurred (see ``probes.py``).
        self.probes: Counter[str] = Counter()
        self._failure: BaseException | None = None
        self._heap: list[tuple[float, int, Callback]] = []
        self._scheduled = 0
        self._hash = blake2b(digest_size=16)

        # These lines of the trace aren't in the hash yet.
        self._lines: list[str] = []

    def call_at(self, at_ms: float, call: Callback) -> None:
        """Schedules ``call`` at ``at_ms``, or now if that time has passed. The call can't be canceled."""
        self._scheduled += 1
        heapq.heappush(self._heap, (at_ms if at_ms > self.now_ms else self.now_ms, self._scheduled, call))

    def call_later(self, delay_ms: float, call: Callback) -> None:
        self.call_at(self.now_ms + delay_ms, call)

    def trace(self, line: str) -> None:
        """Adds a line to the trace."""
        self._lines.append(f"{self.now_ms:.3f} {line}\n")

    def record_step(self, name: str, what: str, state: LaneState = "") -> None:
        """Adds an event to the trace and the story. ``what`` is a sentence without its subject, ``name``."""
        text = f"{name} {what}".lstrip()
        self.trace(text)
        self.steps.append(StoryStep(round(self.now_ms), name, text, state=state))

    def fail(self, error: BaseException) -> None:
        """Ends the simulation, so that ``run`` raises the first ``error``."""
        self._failure = self._failure or error
        self._heap.clear()

    def run(self, until_ms: float) -> None:
        """Executes all events up to ``until_ms``, and advances the time to ``until_ms``."""
        heap = self._heap
        pop = heapq.heappop
        while heap and heap[0][0] <= until_ms:
            self.now_ms, _, call = pop(heap)
            self.events += 1
            call()
        if self._failure is not None:
            raise self._failure
        self.now_ms = until_ms

        # Hashing many lines at once is much faster than hashing line by line.
        if len(self._lines) > 10 * TRACE_TAIL_LINES:
            self._hash.update("".join(self._lines[:-TRACE_TAIL_LINES]).encode())
            del self._lines[:-TRACE_TAIL_LINES]

    def step(self) -> bool:
        """Executes the next event, for a caller that decides when to stop. Returns whether there was one."""
        if not self._heap:
            return False
        at_ms, _, call = heapq.heappop(self._heap)
        self.now_ms = max(self.now_ms, at_ms)
        self.events += 1
        call()
        return True

    @property
    def digest(self) -> str:
        """The hash of the trace, as 32 hexadecimal digits."""
        whole = self._hash.copy()
        whole.update("".join(self._lines).encode())
        return whole.hexdigest()

    @property
    def trace_tail(self) -> str:
        return "".join(self._lines[-TRACE_TAIL_LINES:]).removesuffix("\n")
