"""Keeps requests that read or write megabytes from delaying others."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from time import perf_counter
from typing import Any, TypeVar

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

LARGE_BYTES = 256 << 10

# One read of the archive returns about this much at most.
ARCHIVE_READ_BYTES = 2 << 20

# A step of a large request takes about this long, on the leader and then on the followers.
_S_PER_BYTE = 0.004 / (1 << 20)
_SLICE_S = 0.001
_CALLBACK_BATCH_SIZE = 32
_LOOP_PASSES = 6

T = TypeVar("T")

# These are the tasks that wait in ``wait_for_time_slice``, for each event loop.
_slice_waiters: dict[asyncio.AbstractEventLoop, deque[asyncio.Future[None]]] = {}


async def yield_to_event_loop() -> None:
    """Pauses between two steps of a long computation, for several passes of the event loop.

    Another request needs about fifteen passes. With a single ``sleep(0)``, it would wait for one step in each
    of them. Empty passes take microseconds.
    """
    now = asyncio.get_running_loop().time
    until_s = now() + 2 * _SLICE_S
    for _ in range(_LOOP_PASSES):
        await asyncio.sleep(0)
        # The node is busy, and the computation must make progress, too.
        if now() > until_s:
            return


def wait_for_time_slice() -> asyncio.Future[None]:
    """Wait for permission to do about a millisecond of work. Each pass of the event loop gives it to one
    task, in order. After ``sleep(0)``, hundreds of tasks would all work in the same pass.
    """
    loop = asyncio.get_running_loop()
    if loop not in _slice_waiters:
        _slice_waiters[loop] = deque()
        loop.call_soon(_grant_time_slice, loop)
    _slice_waiters[loop].append(permission := loop.create_future())
    return permission


def _grant_time_slice(loop: asyncio.AbstractEventLoop) -> None:
    if not (permission := _slice_waiters[loop].popleft()).cancelled():
        permission.set_result(None)
    if _slice_waiters[loop]:
        loop.call_soon(_grant_time_slice, loop)
    else:
        del _slice_waiters[loop]


def call_in_batches(action: Callable[[T], object], items: Iterable[T]) -> None:
    """Applies ``action`` to the first ``items`` now, and to the others in the next passes of the event loop.

    Use it to wake thousands of tasks.
    """
    left = list(items)[::-1]

    def next_batch() -> None:
        for _ in range(min(_CALLBACK_BATCH_SIZE, len(left))):
            action(left.pop())
        if left:
            asyncio.get_running_loop().call_soon(next_batch)

    next_batch()


class TimeSlicer:
    """Lets other tasks run after each millisecond of a long computation."""

    def __init__(self) -> None:
        self._slice_end_s = perf_counter() + _SLICE_S

    @property
    def should_yield(self) -> bool:
        return perf_counter() >= self._slice_end_s

    async def maybe_yield(self) -> None:
        if self.should_yield:
            await yield_to_event_loop()
            await wait_for_time_slice()
            self._slice_end_s = perf_counter() + _SLICE_S

    async def collect(self, items: Iterable[T]) -> list[T]:
        found = []
        for item in items:
            found.append(item)
            if perf_counter() >= self._slice_end_s:
                await self.maybe_yield()
        return found


async def pause_if_large(size_bytes: int) -> None:
    """Pause between two steps of a large request, long enough for others to be replicated. Otherwise they
    would wait for all steps: parsing, writing, applying and responding.
    """
    if size_bytes > LARGE_BYTES:
        await asyncio.sleep(size_bytes * _S_PER_BYTE)


def apply_read_limit(results: Sequence[Any], read_before: int = 0) -> tuple[list[Any] | None, int]:
    """Applies the read limit of one request to the results of a batch.

    Returns the results, with errors for the reads beyond the limit, and the bytes that the other reads
    returned. The results are None if a transaction or claim is beyond the limit, because an error would deny
    that its writes happened. ``read_before`` is the bytes that other parts of the request have read.
    """
    kept = list(results)
    total_bytes = 0

    # This is a fast path: most large batches only write.
    if {PutResult, DeleteResult}.issuperset(map(type, results)):
        return kept, 0
    detail = f"more than {format_size(MAX_READ_BYTES)} would be read at once"
    for index, size_bytes in enumerate(map(count_read_bytes, results)):
        if read_before + total_bytes + size_bytes <= MAX_READ_BYTES:
            total_bytes += size_bytes
        elif type(results[index]) in (TxnResult, ClaimResult):
            return None, 0
        else:
            kept[index] = RejectedResult(RejectionCode.ANSWER_TOO_LARGE, detail, results[index].revision)
    return kept, total_bytes
