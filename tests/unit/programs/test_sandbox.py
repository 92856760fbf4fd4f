"""Simulated code has the simulation's clocks and random numbers, and nothing real."""

from __future__ import annotations

import asyncio
import os
import random
import secrets
import socket
import sqlite3
import subprocess
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from time import monotonic
from typing import Any
from zoneinfo import ZoneInfo

import pytest

import raftkv
from raftkv.sim.programs.sandbox import is_users
from raftkv.testing import Sim, SimulationFailed, simulate

once = simulate(seeds=1)


@once
async def test_all_clocks_are_virtual(sim: Sim) -> None:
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
async def test_clocks_in_defaults_are_virtual(sim: Sim) -> None:
    stamp = Stamp()
    assert (stamp.unix_s, stamp.date, stamp.clock()) == (time.time(), datetime.now(), time.monotonic())


@once
async def test_time_zones_can_be_loaded(sim: Sim) -> None:
    tokyo = ZoneInfo.no_cache("Asia/Tokyo")
    assert datetime.now(tokyo) == datetime.now(UTC)
    assert datetime.now(tokyo).isoformat().endswith("+09:00")


def test_random_numbers_depend_on_the_seed_only() -> None:
    drawn = []

    @simulate(seeds=2)
    async def run(sim: Sim) -> None:
        drawn.append({random.random(), sim.rng.random(), secrets.token_hex(), uuid.uuid4(), time.time()})

    run()
    run()
    assert drawn[:2] == drawn[2:]
    assert drawn[0].isdisjoint(drawn[1])


async def test_a_notebook_with_its_event_loop_and_threads_is_not_affected() -> None:
    def state() -> tuple[object, ...]:
        loop = asyncio.get_running_loop()
        return loop, time.time, datetime, random.getstate(), dict(os.environ), raftkv.AsyncClient.put

    before = state()
    with ThreadPoolExecutor(1) as pool:
        real_s = pool.submit(time.time).result()

        @once
        async def run(sim: Sim) -> None:
            await raftkv.AsyncClient().put("k", "v")
            assert (await sim.client().get("k")).text == "v"
            assert 0 <= pool.submit(time.time).result() - real_s < 3600
            assert pool.submit(Path(__file__).read_bytes).result()

        run()
    assert state() == before


def spin() -> None:
    while time.monotonic() < 100:
        pass


@pytest.mark.parametrize(
    ("act", "told"),
    [
        (lambda: time.sleep(1), r"time.sleep\(\).*asyncio.sleep"),
        (spin, "waits for the clock"),
        (Path(os.devnull).read_bytes, r"open\(.*sim.service"),
        (lambda: sqlite3.connect(os.devnull), "sqlite3.connect"),
        (lambda: socket.create_connection(("127.0.0.1", 1)), "getaddrinfo.*127.0.0.1"),
        (lambda: subprocess.run(["true"], check=True), "subprocess.Popen"),
        (lambda: threading.Thread().start(), "Thread.*create_task"),
        (lambda: asyncio.to_thread(int), "to_thread"),
        (lambda: asyncio.open_connection("127.0.0.1", 1), "connection to 127.0.0.1:1"),
        (lambda: asyncio.create_subprocess_exec("true"), "create_subprocess_exec"),
        (lambda: raftkv.Client().get("k"), "AsyncClient"),
    ],
)
def test_real_things_fail_the_test_even_if_the_error_is_caught(
    monkeypatch: pytest.MonkeyPatch, act: Any, told: str
) -> None:
    monkeypatch.setattr("raftkv.sim.programs.run.MAX_CLOCK_READS", 1000)

    async def worker(client: raftkv.AsyncClient) -> None:
        with suppress(Exception):
            await act()

    @once
    async def run(sim: Sim) -> None:
        sim.process("a", worker)

    with pytest.raises(SimulationFailed, match=f"NotSimulated: .*{told}"):
        run()


def test_the_code_of_raftkv_is_not_the_users() -> None:
    assert is_users(__file__)
    assert not is_users(raftkv.__file__)
