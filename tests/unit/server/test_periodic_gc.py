"""Tests for periodic garbage collection, which frees old cycles that Python would keep for a long time."""

import asyncio
import gc
import sys
import weakref
from collections.abc import Iterator

import pytest

from raftkv.server.process import run_periodic_gc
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
    [
        pytest.param(420_000, 0, True, id="idle"),
        pytest.param(1_530_000, 500_000, True, id="half a million keys"),
        pytest.param(1_720_000, 500_000, True, id="half a million keys and a large history"),
        pytest.param(4_420_000, 2_000_000, False, id="two million keys"),
        pytest.param(1_100_000, 0, False, id="many watches"),
        pytest.param(0, 0, False, id="unknown number of objects"),
    ],
)
async def test_old_reference_cycle_is_freed_within_minute_unless_gc_could_be_slow(
    objects: int, keys: int, is_freed: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys, "getallocatedblocks", lambda: objects)
    collecting = asyncio.create_task(run_periodic_gc(lambda: keys))
    for _ in range(2):
        connection = Connection()
        gc.collect(1)
        closed = weakref.ref(connection)
        del connection
        await advance(60_001)
        assert (closed() is None) == is_freed
    collecting.cancel()
