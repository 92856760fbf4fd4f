"""Counts the requests and the size of this node's shards, so that hot shards can be moved or divided.

Requests are counted as they come. Keys and bytes are counted by going through the store in small pieces, when
they are asked for and the last count is old: keeping them up to date would cost every write.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from itertools import islice
from typing import NamedTuple

from raftkv.database.large_requests import yield_to_event_loop
from raftkv.state_machine.store.locks import shard_of_row
from raftkv.state_machine.store.ring import SHARDS
from raftkv.state_machine.store.row import FIRST_KEY
from raftkv.state_machine.store.store import Store

# Counting this many rows takes about a millisecond.
_SLICE_ROWS = 1_000
_RECOUNT_INTERVAL_S = 60.0

# A request waits at most this long for a count, such as the first count of a large store.
_MAX_COUNT_WAIT_S = 1.0


class ShardStats(NamedTuple):
    """The load of a shard: reads and writes since the node's start, keys, and bytes of keys and values."""

    requests: int
    keys: int
    bytes: int


EMPTY_SHARD_STATS = ShardStats(0, 0, 0)


def combine_shard_stats(loads: Iterable[Sequence[int]]) -> ShardStats:
    """Combines several nodes' loads of a shard. Each served its own requests, but all have the same keys."""
    requests, keys, sizes = zip(*loads, strict=True)
    return ShardStats(sum(requests), max(keys), max(sizes))


class ShardLoadTracker:
    def __init__(self, store: Store) -> None:
        self._store = store
        self.request_counts = [0] * SHARDS
        self._sizes = [(0, 0)] * SHARDS  # (keys, bytes)
        self._count_task: asyncio.Task[None] | None = None
        self._next_count_at = 0.0

    async def get_stats(self) -> list[ShardStats]:
        """Returns each shard's load. Sizes are at most a minute old, unless counting takes over a second."""
        loop = asyncio.get_running_loop()
        if (self._count_task is None or self._count_task.done()) and loop.time() >= self._next_count_at:
            self._count_task = loop.create_task(self._count_shard_sizes())
        if self._count_task is not None and not self._count_task.done():
            await asyncio.wait({self._count_task}, timeout=_MAX_COUNT_WAIT_S)
        return [
            ShardStats(requests, *size)
            for requests, size in zip(self.request_counts, self._sizes, strict=True)
        ]

    async def _count_shard_sizes(self) -> None:
        keys = [0] * SHARDS
        sizes = [0] * SHARDS
        after: bytes | None = FIRST_KEY
        while after is not None:
            start, after = after, None
            for key, row in islice(self._store.rows(start, None), _SLICE_ROWS):
                shard = shard_of_row(key)
                if shard is not None:
                    keys[shard] += 1
                    sizes[shard] += len(key) + len(row)
                after = key + b"\0"
            await yield_to_event_loop()
        self._sizes = list(zip(keys, sizes, strict=True))
        self._next_count_at = asyncio.get_running_loop().time() + _RECOUNT_INTERVAL_S
