"""Remembers recent purges for members that skip them by installing a snapshot, which doesn't name the keys.

A member that can't learn the keys must erase its archive. If that were the rule, purges during a rolling
restart could erase all archives faster than they are fetched again.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress

from raftkv.archive.buffer import ChangeBuffer
from raftkv.archive.file import ArchiveFile
from raftkv.archive.records import PurgeEvent, RevisionSkipEvent
from raftkv.state_machine.engine.machine import KvMachine

_MAX_PURGES = 10_000
_FETCH_TIMEOUT_S = 5.0


class RecentPurges:
    """The purges that this node has applied since it started or installed a snapshot. Only in memory."""

    def __init__(self, machine: KvMachine) -> None:
        self._machine = machine
        self._events: deque[PurgeEvent] = deque()
        self._complete_after_revision = 0
        # Calls ``find`` on the other members, and returns nothing if none knows. Set by the backfill.
        self.fetch: Callable[[int, int], Awaitable[list[PurgeEvent]]] | None = None

    def reset(self) -> None:
        self._events.clear()
        self._complete_after_revision = self._machine.timeline.purged_revision

    def add(self, event: PurgeEvent) -> None:
        self._events.append(event)
        if len(self._events) > _MAX_PURGES:
            self._complete_after_revision = self._events.popleft().revision

    def find(self, after: int, until: int) -> list[PurgeEvent]:
        """Return all purges with ``after < revision <= until``, or none if some may be unknown."""
        is_known = self._complete_after_revision <= after and until <= self._machine.timeline.purged_revision
        return [event for event in self._events if is_known and after < event.revision <= until]

    async def insert_missed(self, file: ArchiveFile, get_buffer: Callable[[], ChangeBuffer]) -> None:
        """Fetch the purges that the buffer's events skip, and insert them before those events."""
        after, until = file.state.purged_revision, self._machine.timeline.purged_revision
        if until <= after or self.fetch is None or not file.state.current_span.until_revision:
            return
        if any(type(event) is RevisionSkipEvent for event in get_buffer().events):
            with suppress(TimeoutError):
                async with asyncio.timeout(_FETCH_TIMEOUT_S):
                    purges = await self.fetch(after, until)
                events = get_buffer().events
                for index, event in reversed(list(enumerate(events))):
                    if type(event) is RevisionSkipEvent:
                        events[index:index] = [
                            each for each in purges if each.revision <= event.purged_revision
                        ]
