"""Tests for ``OsIoThread``, which runs a node's blocking disk calls."""

import asyncio
import threading
from contextlib import closing

import pytest

from raftkv.server.host.worker import OsIoThread
from tools.harness.waiting import DEADLINE_S, until


async def test_io_thread_runs_calls_in_order_even_if_caller_is_cancelled() -> None:
    calls = list[str]()
    resume = threading.Event()
    with closing(OsIoThread("test")) as worker:
        worker.submit(lambda: resume.wait(DEADLINE_S))
        cancelled = asyncio.create_task(worker.run(lambda: calls.append("cancelled")))
        await asyncio.sleep(0)
        cancelled.cancel()
        worker.submit(lambda: calls.append("later"))
        await until(cancelled.done)
        assert calls == []
        resume.set()
        assert await worker.run(calls.copy) == ["cancelled", "later"]


async def test_io_thread_propagates_exception_to_caller() -> None:
    with closing(OsIoThread("test")) as worker:
        with pytest.raises(ZeroDivisionError):
            await worker.run(lambda: 1 / 0)
        with pytest.raises(RuntimeError, match="StopIteration"):
            await worker.run(lambda: next(iter(())))
