"""Cooperative scheduling and size limits that keep multi-megabyte requests from delaying other requests."""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from time import perf_counter
from typing import Any

from raftkv.base.text import format_size
from raftkv.state_machine.commands.cost import MAX_READ_BYTES
from raftkv.state_machine.commands.results import (
    ClaimResult,
    DeleteResult,
    PutResult,
    RejectedResult,
    RejectionCode,
    TxnResult,
    count_read_bytes,
)

# Requests and responses above this size count as large.
LARGE_PAYLOAD_BYTES = 256 << 10

# The approximate maximum size of one read from the archive (the history on disk).
ARCHIVE_READ_BYTES = 2 << 20

# The pause between two steps of a large request: roughly the time that a step takes on the leader and then on
# the followers.
_PAUSE_S_PER_BYTE = 0.004 / (1 << 20)
# How long a computation may run before it yields to other tasks.
_SLICE_S = 0.001
_CALLS_PER_ITERATION = 32
# The maximum number of event loop iterations that ``yield_to_event_loop`` waits for.
_MAX_YIELD_ITERATIONS = 6


# The queue of ``wait_for_time_slice`` futures for each event loop.
_slice_waiters: dict[asyncio.AbstractEventLoop, deque[asyncio.Future[None]]] = {}


async def yield_to_event_loop() -> None:
    """Yield for several event loop iterations between two steps of a long computation.

    An ordinary request takes about fifteen iterations. If the computation yielded with a single ``sleep(0)``,
    it would run a step in each of them, and delay the request fifteen times. Idle iterations take only
    microseconds.
    """
    now = asyncio.get_running_loop().time
    deadline = now() + 2 * _SLICE_S
    for _ in range(_MAX_YIELD_ITERATIONS):
        await asyncio.sleep(0)
        # Return early on a busy node, so that the computation isn't starved.
        if now() > deadline:
            return


def wait_for_time_slice() -> asyncio.Future[None]:
    """Return a future that resolves when the caller may do about a millisecond of work.

    Each event loop iteration resumes at most one task, in FIFO order. With ``sleep(0)``, hundreds of tasks
    could all run in the same iteration.
    """
    loop = asyncio.get_running_loop()
    if loop not in _slice_waiters:
        _slice_waiters[loop] = deque()
        loop.call_soon(_grant_time_slice, loop)
    waiter = loop.create_future()
    _slice_waiters[loop].append(waiter)
    return waiter


def _grant_time_slice(loop: asyncio.AbstractEventLoop) -> None:
    waiter = _slice_waiters[loop].popleft()
    if not waiter.cancelled():
        waiter.set_result(None)
    if _slice_waiters[loop]:
        loop.call_soon(_grant_time_slice, loop)
    else:
        del _slice_waiters[loop]


def spread_calls_over_loop_iterations[T](action: Callable[[T], object], items: Iterable[T]) -> None:
    """Call ``action`` on all ``items``: on a few now, and on a few more in each event loop iteration.

    Use this to wake thousands of tasks without stalling the event loop.
    """
    remaining = list(items)[::-1]

    def run_next_calls() -> None:
        for _ in range(min(_CALLS_PER_ITERATION, len(remaining))):
            action(remaining.pop())
        if remaining:
            asyncio.get_running_loop().call_soon(run_next_calls)

    run_next_calls()


class TimeSlicer:
    """Lets other tasks run after each millisecond of a long computation."""

    def __init__(self) -> None:
        self._slice_ends_at_s = perf_counter() + _SLICE_S

    @property
    def should_yield(self) -> bool:
        return perf_counter() >= self._slice_ends_at_s

    async def maybe_yield(self) -> None:
        if self.should_yield:
            await yield_to_event_loop()
            await wait_for_time_slice()
            self._slice_ends_at_s = perf_counter() + _SLICE_S

    async def collect[T](self, items: Iterable[T]) -> list[T]:
        """Return ``list(items)``, yielding to other tasks after each time slice."""
        collected = []
        for item in items:
            collected.append(item)
            if perf_counter() >= self._slice_ends_at_s:
                await self.maybe_yield()
        return collected


async def pause_if_large_request(size_bytes: int) -> None:
    """Sleep between two steps of a large request, long enough for other requests to be replicated.

    Otherwise they would have to wait for all of its steps: parsing, writing, applying and responding.
    """
    if size_bytes > LARGE_PAYLOAD_BYTES:
        await asyncio.sleep(size_bytes * _PAUSE_S_PER_BYTE)


def apply_read_limit(results: Sequence[Any], already_read_bytes: int = 0) -> tuple[list[Any] | None, int]:
    """Enforce the per-request read limit on the results of a request with several operations.

    ``already_read_bytes`` is what earlier parts of the request have read.

    Returns the results, in which reads beyond the limit are replaced by errors, and the total size of the
    reads that were kept. Returns ``(None, 0)`` if a transaction or a ``Claim`` exceeds the limit. Both may
    also write, and an error would wrongly imply that the writes weren't applied.
    """
    limited_results = list(results)
    kept_bytes = 0

    # Fast path: most large batches only write.
    has_only_writes = {PutResult, DeleteResult}.issuperset(map(type, results))
    if has_only_writes:
        return limited_results, 0
    detail = f"more than {format_size(MAX_READ_BYTES)} would be read at once"
    for index, size_bytes in enumerate(map(count_read_bytes, results)):
        if already_read_bytes + kept_bytes + size_bytes <= MAX_READ_BYTES:
            kept_bytes += size_bytes
        elif type(results[index]) in (TxnResult, ClaimResult):
            return None, 0
        else:
            limited_results[index] = RejectedResult(
                RejectionCode.ANSWER_TOO_LARGE, detail, results[index].revision
            )
    return limited_results, kept_bytes
