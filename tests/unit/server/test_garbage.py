"""A node's regular garbage collection, which frees old cycles that Python's own would leave for long."""

from __future__ import annotations

import asyncio
import gc
import sys
import weakref
from collections.abc import Iterator

import pytest

from raftkv.server.process import keep_collecting
from tests.support.virtual_time import advance


class Connection:
    def __init__(self) -> None:
        self.cycle = self


@pytest.fixture(autouse=True)
def without_other_collections() -> Iterator[None]:
    gc.disable()
    yield
    gc.enable()


@pytest.mark.parametrize(
    ("objects", "keys", "is_freed"),
    [(320_000, 0, True), (2_320_000, 1_000_000, True), (1_000_000, 0, False)],
    ids=["idle", "many keys", "many watches"],
)
async def test_an_old_cycle_is_freed_within_a_minute_unless_that_could_take_long(
    objects: int, keys: int, is_freed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "getallocatedblocks", lambda: objects)
    collecting = asyncio.create_task(keep_collecting(lambda: keys))
    for _ in range(2):
        connection = Connection()
        gc.collect(1)
        closed = weakref.ref(connection)
        del connection
        await advance(60_001)
        assert (closed() is None) == is_freed
    collecting.cancel()
