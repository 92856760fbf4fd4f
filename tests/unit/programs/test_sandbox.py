"""Tests for the virtual clocks and seeded randomness of simulated code."""

import asyncio
import importlib
import random
import secrets
import sys
import time
import uuid
from dataclasses import dataclass, field
from datetime import UTC, date, datetime
from pathlib import Path
from time import monotonic
from typing import Any
from unittest.mock import patch
from zoneinfo import ZoneInfo

import msgspec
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


@pytest.mark.slow
@once
async def test_clocks_captured_in_dataclass_defaults_use_virtual_time(sim: Sim) -> None:
    stamp = Stamp()
    assert (stamp.unix_s, stamp.date, stamp.clock()) == (time.time(), datetime.now(), time.monotonic())


@pytest.mark.slow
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


@pytest.mark.slow
@pytest.mark.parametrize("generate", [uuid.uuid1, uuid.uuid6, uuid.uuid7, uuid.uuid8])
def test_uuids_are_determined_by_seed(generate: Any) -> None:
    drawn = []

    @once
    async def run(sim: Sim) -> None:
        drawn.append((generate(), generate()))

    run()
    with patch("uuid.getnode", return_value=1):  # The real function may start a process.
        generate()
    run()
    assert drawn[0] == drawn[1]
    assert len(set(drawn[0])) == 2


@pytest.mark.slow
def test_uuid_after_run_has_real_time_even_if_simulated_time_was_later() -> None:
    @once
    async def run(sim: Sim) -> None:
        with patch("time.time_ns", return_value=2**62):
            uuid.uuid7()

    run()
    assert uuid.uuid7().time <= time.time() * 1000


def read_calendar() -> list[date]:
    return [date.today(), datetime.today().date(), datetime.now().date()]


@pytest.mark.slow
def test_calendar_is_simulated_only_during_run_even_in_code_that_python_has_optimized() -> None:
    @once
    async def run(sim: Sim) -> None:
        for _ in range(5000):
            assert read_calendar() == [date.fromtimestamp(time.time())] * 3
        assert datetime.utcnow() == datetime.now(UTC).replace(tzinfo=None)
        assert time.clock_gettime_ns(time.CLOCK_REALTIME) == time.time_ns()

    first_day = min(min(read_calendar()) for _ in range(5000))
    run()
    assert all(first_day <= day <= date.fromtimestamp(time.time()) for day in read_calendar())


@pytest.mark.slow
@once
async def test_libraries_recognize_datetime_class(sim: Sim) -> None:
    assert type(msgspec.convert("2030-01-02T03:04:05", datetime)) is datetime


@pytest.mark.slow
@pytest.mark.parametrize(
    "source",
    [
        "lazy from datetime import datetime\ndef read(): return datetime.now().timestamp()",
        "lazy import datetime as dt\ndef read(): return dt.datetime.now().timestamp()",
        "lazy from time import time\ndef read(): return time()",
        "lazy import late\ndef read(): return late.datetime.now().timestamp()",
        "lazy from late import datetime\ndef read(): return datetime.now().timestamp()",
        "def read():\n from late import time\n return time()",
        "from importlib import import_module\ndef read(): return import_module('late').time()",
    ],
)
def test_first_run_equals_second_although_it_imports_clock(
    source: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "late.py").write_text(
        "import os, random\nfrom datetime import datetime\nfrom time import time\n"
        "ID = os.urandom(8), random.random()"
    )
    (tmp_path / "program.py").write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    seen = []

    @once
    async def run(sim: Sim) -> None:
        assert program.read() == pytest.approx(time.time(), abs=0.001)
        seen.append((uuid.uuid4(), random.random()))

    with monkeypatch.context() as hidden:
        # Python doesn't defer the import of a name from a module that is already loaded.
        hidden.delitem(sys.modules, "datetime")
        hidden.delitem(sys.modules, "time")
        program = importlib.import_module("program")
    try:
        run()
        run()
    finally:
        del sys.modules["program"]
        sys.modules.pop("late", None)
    assert seen[0] == seen[1]


def test_is_user_file_accepts_test_module_and_rejects_raftkv_package() -> None:
    assert is_user_file(__file__)
    assert not is_user_file(raftkv.__file__)


@pytest.mark.slow
@once
async def test_program_can_start_eager_tasks(sim: Sim) -> None:
    async def answer() -> int:
        return 42

    assert asyncio.create_task(answer(), eager_start=True).result() == 42
    async with asyncio.TaskGroup() as group:
        assert group.create_task(answer(), eager_start=True).done()
        assert not group.create_task(answer()).done()
