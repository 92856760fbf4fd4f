"""Tests for the virtual clocks and seeded randomness of simulated code."""

import asyncio
import random
import secrets
import time
import uuid
from dataclasses import dataclass, field
from datetime import UTC, datetime
from time import monotonic
from typing import Any
from zoneinfo import ZoneInfo

import pytest

import raftkv
from raftkv.sim.programs.sandbox import is_user_file
from raftkv.testing import Sim, simulate

once = simulate(seeds=1)


@pytest.mark.slow
@once
async def test_monotonic_and_wall_clocks_advance_with_virtual_time(sim: Sim) -> None:
    clocks = (monotonic, time.monotonic, time.perf_counter, time.time, lambda: datetime.now(UTC).timestamp())
    before = [clock() for clock in clocks]
    with pytest.raises(TimeoutError):
        await asyncio.wait_for(asyncio.sleep(100), 50)
    assert [round(clock() - began) for clock, began in zip(clocks, before, strict=True)] == [50] * 5
    assert isinstance(datetime.now(), datetime)


@dataclass
class Stamp:
    unix_s: float = field(default_factory=time.time)
    date: datetime = field(default_factory=datetime.now)
    clock: Any = time.monotonic


@once
async def test_clocks_captured_in_dataclass_defaults_use_virtual_time(sim: Sim) -> None:
    stamp = Stamp()
    assert (stamp.unix_s, stamp.date, stamp.clock()) == (time.time(), datetime.now(), time.monotonic())


@once
async def test_virtual_datetime_supports_freshly_loaded_time_zone(sim: Sim) -> None:
    tokyo = ZoneInfo.no_cache("Asia/Tokyo")
    assert datetime.now(tokyo) == datetime.now(UTC)
    assert datetime.now(tokyo).isoformat().endswith("+09:00")


@pytest.mark.slow
def test_random_values_and_start_time_are_determined_by_seed() -> None:
    drawn = []

    @simulate(seeds=2)
    async def run(sim: Sim) -> None:
        drawn.append({random.random(), sim.rng.random(), secrets.token_hex(), uuid.uuid4(), time.time()})

    run()
    run()
    assert drawn[:2] == drawn[2:]
    assert drawn[0].isdisjoint(drawn[1])


def test_is_user_file_accepts_test_module_and_rejects_raftkv_package() -> None:
    assert is_user_file(__file__)
    assert not is_user_file(raftkv.__file__)


@once
async def test_program_can_start_eager_tasks(sim: Sim) -> None:
    async def answer() -> int:
        return 42

    assert asyncio.create_task(answer(), eager_start=True).result() == 42
    async with asyncio.TaskGroup() as group:
        assert group.create_task(answer(), eager_start=True).done()
        assert not group.create_task(answer()).done()
