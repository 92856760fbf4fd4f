"""Tests for the blocking client's iterators and locks: thread use, interruption and cleanup."""

import asyncio
from collections.abc import AsyncGenerator, Callable
from contextlib import closing

import pytest

from raftkv import Client
from raftkv.client.runtime import threads
from raftkv.client.sync.iterators import BlockingIterator
from raftkv.client.sync.runner import CoroutineRunner
from tests.support.client.stub import StubNode, StubResponse
from tools.harness.waiting import until


def test_closing_iterator_with_pending_fetch_runs_generator_cleanup() -> None:
    ended = []

    async def items() -> AsyncGenerator[int]:
        try:
            yield 1
            await runner.runtime.create_event().wait()
        finally:
            await runner.runtime.sleep(0)  # such as closing a connection
            ended.append(True)

    with closing(CoroutineRunner()) as runner:
        with BlockingIterator(runner, items()) as steps:
            assert next(steps) == 1
            assert steps.poll(0) is None
        assert ended == [True]


@pytest.mark.parametrize("has_started", [False, True])
def test_ctrl_c_during_thread_start_loses_no_iterator_item(has_started: bool) -> None:
    async def items() -> AsyncGenerator[int]:
        yield 1
        yield 2

    def interrupted(run: Callable[[], object]) -> None:
        if has_started:
            run()
        raise KeyboardInterrupt

    with closing(CoroutineRunner()) as runner, BlockingIterator(runner, items()) as steps:
        with pytest.MonkeyPatch.context() as patch, pytest.raises(KeyboardInterrupt):  # noqa: PT012
            patch.setattr(threads, "start_thread", interrupted)
            next(steps)
        assert list(steps) == [1, 2]


async def test_lock_acquire_and_release_send_three_requests_and_start_one_thread(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    started = []
    start = threads.start_thread
    monkeypatch.setattr(threads, "start_thread", lambda run: (started.append(run), start(run)))
    granted = StubResponse({"lease": 7, "ttl_ms": 3_600_000, "revision": 1}, 201)
    locked = StubResponse({"name": "l", "lease": 7, "fencing_token": 2, "key": "x"})
    async with StubNode([granted, locked, StubResponse({"deleted": 1, "revision": 3})]) as node:
        with Client(node.url, timeout=3600, learn=False) as client:
            lock = client.lock("l", ttl=3600)
            await asyncio.to_thread(lock.acquire)
            await asyncio.to_thread(lock.release)
        assert (len(node.requests), len(started)) == (3, 1)


async def test_lock_waiter_requeues_after_losing_lease() -> None:
    granted = StubResponse({"lease": 7, "ttl_ms": 3_600_000, "revision": 1}, 201)
    locked = StubResponse({"key": "k", "fencing_token": 9, "revision": 9})
    async with StubNode([granted, "hangs", granted, locked]) as node:
        with Client(node.url, timeout=3600, learn=False) as client:
            lock = client.lock("l", ttl=3600)
            waiting = asyncio.ensure_future(asyncio.to_thread(lock.acquire))
            await until(lambda: len(node.requests) == 2)
            lock._inner._kept_lease._mark_lost("no renewal was answered")
            assert await waiting == 9


async def test_client_close_aborts_lock_wait_and_revokes_lease() -> None:
    granted = StubResponse({"lease": 7, "ttl_ms": 3_600_000, "revision": 1}, 201)
    async with StubNode([granted, "hangs", StubResponse({"deleted": 1, "revision": 2})]) as node:
        client = Client(node.url, timeout=3600, learn=False)
        waiting = asyncio.ensure_future(asyncio.to_thread(client.lock("l", ttl=3600).acquire))
        await until(lambda: len(node.requests) == 2)
        await asyncio.to_thread(client.close)
        with pytest.raises(RuntimeError, match="closed in the meantime"):
            await waiting
        assert (node.requests[-1].method, node.requests[-1].path) == ("DELETE", "/v1/leases/7")
