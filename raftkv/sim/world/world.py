"""The discrete-event core of the simulator: virtual time, random numbers, the event queue and the trace.

The module is independent of what is simulated. Time is in milliseconds, starts at 0, and jumps from event to
event. Simultaneous events run in the order in which they were scheduled. The *trace* is a text log of the
run, whose hash shows whether two runs were identical.
"""

import heapq
from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from hashlib import blake2b
from random import Random

from raftkv.sim.world.story import ClusterSummary, LaneState, StoryEvent

Callback = Callable[[], None]

# The number of most recent trace lines to retain. Earlier lines only contribute to the hash.
TRACE_TAIL_LINES = 60

# The node name of a timeline event that concerns no particular node.
NO_PARTICULAR_NODE = ""


class SimWorld:
    """The clock, random number generator, event queue, trace and timeline of one run."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.now_ms = 0.0
        self.executed_event_count = 0

        # A human-readable account of the run, which can be drawn as a sequence diagram.
        self.timeline_events: list[StoryEvent] = []

        # Whether ``timeline_events`` also includes messages and commits.
        self.is_story_detailed = False

        # If set, each timeline event includes this function's result. It must have no effect on the run.
        self.summarize_cluster: Callable[[], ClusterSummary] | None = None

        # Coverage counters: how often each rare situation has occurred (see ``probes.py``).
        self.probes: Counter[str] = Counter()
        self._failure: BaseException | None = None
        # (due time, sequence number, callback). The sequence number breaks ties in scheduling order.
        self._event_heap: list[tuple[float, int, Callback]] = []
        self._scheduled_count = 0
        self._trace_hash = blake2b(digest_size=16)

        self._unhashed_lines: list[str] = []

    def call_at(self, at_ms: float, callback: Callback) -> None:
        """Schedule ``callback`` for ``at_ms``, or for now if that time has passed. It can't be cancelled."""
        self._scheduled_count += 1
        due_at_ms = at_ms if at_ms > self.now_ms else self.now_ms
        heapq.heappush(self._event_heap, (due_at_ms, self._scheduled_count, callback))

    def call_later(self, delay_ms: float, callback: Callback) -> None:
        self.call_at(self.now_ms + delay_ms, callback)

    def trace(self, line: str) -> None:
        """Add a timestamped line to the trace."""
        self._unhashed_lines.append(f"{self.now_ms:.3f} {line}\n")

    def record_timeline_event(self, name: str, action: str, state: LaneState = "") -> None:
        """Add the sentence "<name> <action>", such as "n1 is killed", to the trace and the timeline.

        ``name`` is "" if the event concerns no particular node. ``state`` is the node's new state, or "" if
        it is unchanged.
        """
        text = f"{name} {action}".lstrip()
        self.trace(text)
        self.append_to_timeline(StoryEvent(round(self.now_ms), name, text, state=state))

    def append_to_timeline(self, event: StoryEvent) -> None:
        """Add an event to the timeline only, so that the trace's hash doesn't depend on it."""
        if self.summarize_cluster is not None:
            cluster = self.summarize_cluster()
            previous = self.timeline_events[-1].cluster if self.timeline_events else None
            # Share equal summaries, to save memory in a long run.
            event = replace(event, cluster=previous if cluster == previous else cluster)
        self.timeline_events.append(event)

    def fail(self, error: BaseException) -> None:
        """Drop all scheduled events, and make ``run`` raise the first error that was reported."""
        self._failure = self._failure or error
        self._event_heap.clear()

    def run(self, until_ms: float) -> None:
        """Execute all events up to ``until_ms``, and advance the clock to that time."""
        heap = self._event_heap
        pop = heapq.heappop
        while heap and heap[0][0] <= until_ms:
            self.now_ms, _, callback = pop(heap)
            self.executed_event_count += 1
            callback()
        if self._failure is not None:
            raise self._failure
        self.now_ms = until_ms

        # Hashing many lines at once is much faster than hashing line by line.
        if len(self._unhashed_lines) > 10 * TRACE_TAIL_LINES:
            self._trace_hash.update("".join(self._unhashed_lines[:-TRACE_TAIL_LINES]).encode())
            del self._unhashed_lines[:-TRACE_TAIL_LINES]

    def run_next_event(self) -> bool:
        """Execute only the next event, and return whether there was one."""
        if not self._event_heap:
            return False
        at_ms, _, callback = heapq.heappop(self._event_heap)
        self.now_ms = max(self.now_ms, at_ms)
        self.executed_event_count += 1
        callback()
        return True

    @property
    def trace_digest(self) -> str:
        """The hash of the trace, as 32 hexadecimal digits."""
        full_hash = self._trace_hash.copy()
        full_hash.update("".join(self._unhashed_lines).encode())
        return full_hash.hexdigest()

    @property
    def trace_tail(self) -> str:
        return "".join(self._unhashed_lines[-TRACE_TAIL_LINES:]).removesuffix("\n")
