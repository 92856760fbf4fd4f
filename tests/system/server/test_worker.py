"""The thread in which a node makes calls that wait for a disk."""

from __future__ import annotations

import asyncio
import threading
from contextlib import closing

import pytest

from raftkv.server.worker import OsIoThread
from tests.support.waiting import DEADLINE_S, until


async def test_calls_are_made_in_order_even_if_their_caller_is_cancelled() -> None:
    made = list[str]()
    goes_on = threading.Event()
    with closing(OsIoThread("test")) as worker:
        worker.submit(lambda: goes_on.wait(DEADLINE_S))
        cancelled = asyncio.create_task(worker.run(lambda: made.append("cancelled")))
        await asyncio.sleep(0)
        cancelled.cancel()
        worker.submit(lambda: made.append("later"))
        await until(cancelled.done)
        assert made == []
        goes_on.set()
        assert await worker.run(made.copy) == ["cancelled", "later"]


async def test_the_caller_gets_the_error_of_its_call() -> None:
    with closing(OsIoThread("test")) as worker:
        with pytest.raises(ZeroDivisionError):
            await worker.run(lambda: 1 / 0)
        with pytest.raises(RuntimeError, match="StopIteration"):
            await worker.run(lambda: next(iter(())))
