"""Tests for the sandbox, which denies real files, sockets, threads and processes to simulated code only."""

import _thread
import asyncio
import os
import random
import socket
import sqlite3
import subprocess
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import datetime
from pathlib import Path
from typing import Any

import pytest

import raftkv
from raftkv.testing import Sim, SimulationFailed, simulate

simulate_once = simulate(seeds=1)


async def test_simulation_leaves_outer_event_loop_threads_and_globals_unaffected() -> None:
    """A notebook, for example, has its own running event loop and threads."""

    def state() -> tuple[object, ...]:
        running = asyncio.get_running_loop(), asyncio.current_task()
        return running, time.time, datetime.now, random.getstate(), dict(os.environ), raftkv.AsyncClient.put

    before = state()
    with ThreadPoolExecutor(1) as pool:
        real_s = pool.submit(time.time).result()

        @simulate_once
        async def run(sim: Sim) -> None:
            await raftkv.AsyncClient().put("k", "v")
            assert (await sim.client().get("k")).text == "v"
            assert 0 <= pool.submit(time.time).result() - real_s < 3600
            assert pool.submit(Path(__file__).read_bytes).result()

        run()
    assert state() == before


def block() -> None:
    time.sleep(1)


def spin() -> None:
    while time.monotonic() < 100:
        pass


@pytest.mark.parametrize(
    ("act", "told"),
    [
        (block, r"time.sleep\(\).*asyncio.sleep"),
        (spin, "waits for the clock"),
        (Path(os.devnull).read_bytes, r"open\(.*sim.service"),
        (lambda: sqlite3.connect(os.devnull), "sqlite3.connect"),
        (lambda: socket.create_connection(("127.0.0.1", 1)), "getaddrinfo.*127.0.0.1"),
        (lambda: subprocess.run(["true"], check=True), "subprocess.Popen"),
        (lambda: threading.Thread().start(), "Thread.*create_task"),
        (lambda: _thread.start_new_thread(int, ()), "Thread.*create_task"),
        (lambda: asyncio.to_thread(int), "to_thread"),
        (lambda: asyncio.open_connection("127.0.0.1", 1), "connection to 127.0.0.1:1"),
        (lambda: asyncio.create_subprocess_exec("true"), "create_subprocess_exec"),
        (lambda: raftkv.Client().get("k"), "AsyncClient"),
    ],
)
def test_unsimulated_operation_fails_simulation_even_if_error_is_caught(
    monkeypatch: pytest.MonkeyPatch, act: Any, told: str
) -> None:
    monkeypatch.setattr("raftkv.sim.programs.run.MAX_CLOCK_READS_PER_EVENT", 1000)

    async def worker(client: raftkv.AsyncClient) -> None:
        with suppress(Exception):
            await act()

    @simulate_once
    async def run(sim: Sim) -> None:
        sim.process("a", worker)

    with pytest.raises(SimulationFailed, match=f"NotSimulated: .*{told}"):
        run()
