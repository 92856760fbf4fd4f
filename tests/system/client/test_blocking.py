"""Tests for the blocking client's views, watches, leader election and failing calls."""

import asyncio
import gc
import logging
import queue
import threading
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from raftkv import Client, ConnectionState, Item, Unreachable
from raftkv.client import requests
from tests.support.api.node import RestNode
from tests.support.client.stub import StubNode, StubResponse
from tools.harness.waiting import DEADLINE_S, block_until, until

NOWHERE = "http://127.0.0.1:1"
TTL_S = 3600


def test_client_reports_disconnected_state_once_even_if_another_listener_raises(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO, "raftkv")
    states: list[ConnectionState] = []
    with Client("http://127.0.0.1:1", timeout=0.05) as client:
        client.on_state_change(lambda _: client.get("k"))
        client.on_state_change(states.append)
        with pytest.raises(Unreachable):
            client.get("k")
        with pytest.raises(TypeError, match="coroutine"):
            client.on_state_change(asyncio.sleep)
    assert states == [ConnectionState.DISCONNECTED]
    assert [record.levelname for record in caplog.records if record.name == "raftkv.client"] == [
        "WARNING",
        "ERROR",
    ]


def test_view_starts_on_first_read_and_stops_updating_after_close(client: Client) -> None:
    view = client.view("config/")
    client.put("config/colour", "red")
    assert view.value("config/colour") == b"red"
    view.wait_for(client.put("config/colour", "blue").revision, DEADLINE_S)
    assert view.is_current
    view.close()
    client.put("config/colour", "green")
    assert (view["config/colour"].text, view.is_current) == ("blue", False)


def test_callback_or_iterator_keeps_view_from_being_garbage_collected(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    seen: queue.SimpleQueue[list[str]] = queue.SimpleQueue()

    @client.view("c/").on_change
    def fail(items: dict[str, Item]) -> None:
        seen.put(list(items))
        raise ZeroDivisionError

    states = client.view("c/").changes()
    gc.collect()
    assert seen.get(timeout=DEADLINE_S) == list(next(states)) == []
    client.put("c/k", "v")
    assert list(next(states)) == ["c/k"]
    # A callback that has failed is retried after a backoff, so it may see the empty state again first.
    block_until(lambda: seen.get(timeout=DEADLINE_S) == ["c/k"])
    assert "ZeroDivisionError" in caplog.text


def test_unreferenced_view_stops_watching(client: Client) -> None:
    view = client.view("")
    view.start()
    inner = view._inner_without_fork_check
    assert inner._is_following
    del view
    block_until(lambda: not inner._is_following)


def test_view_that_cannot_start_raises_on_every_read() -> None:
    with Client(NOWHERE, timeout=0.05) as client:
        view = client.view("")
        for _ in range(2):
            with pytest.raises(Unreachable):
                view.get("k")
        assert not view.is_current
        with pytest.raises(TypeError, match="AsyncClient"):
            view.on_change(asyncio.sleep)


def test_watch_starts_on_entering_with_block_and_ends_on_exit(client: Client) -> None:
    with client.watch("k") as watch:
        revision = client.put("k", "before the first read").revision
        event = watch.poll(DEADLINE_S)
        assert event is not None
        assert event.revision == revision
    with pytest.raises(RuntimeError, match="has ended"):
        watch.poll(DEADLINE_S)


def test_run_as_leader_stops_work_and_campaigns_again_after_lease_loss(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Frequent renewals notice the revocation soon, although the TTL is too long to run out.
    monkeypatch.setattr("raftkv.client.calls.leases._RENEWALS_PER_TTL", 10 * TTL_S)
    tokens: list[int] = []

    def work(leadership: Any, stop: threading.Event) -> None:
        tokens.append(leadership.fencing_token)
        if len(tokens) == 2:
            client.stop()
            raise KeyError("a bug")
        client.revoke(leadership.lease)
        assert stop.wait(DEADLINE_S)

    client.run_as_leader("boss", work, ttl=TTL_S)
    assert tokens[0] < tokens[1]
    assert client.leader("boss") is None


def test_closing_client_stops_run_as_leader_and_resigns(node: RestNode, client: Client) -> None:
    leading = threading.Event()

    def work(leadership: Any, stop: threading.Event) -> None:
        leading.set()
        stop.wait()

    with ThreadPoolExecutor() as pool, client.with_endpoints(node.url) as other:
        call = pool.submit(client.run_as_leader, "boss", work, ttl=TTL_S)
        assert leading.wait(DEADLINE_S)
        client.close()
        assert call.exception() is None
        assert other.leader("boss") is None


async def test_raw_batch_waits_for_first_attempt_if_hedged_response_lacks_results(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("raftkv.client.http.attempts._INITIAL_HEDGE_DELAY_S", 0.01)
    without_results = StubResponse(
        {"succeeded": True, "revision": 7, "results": None, "detail": "done at revision 7"}
    )
    async with StubNode([without_results]) as second:

        async def respond_last(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            await reader.readuntil(b"{}")
            await until(lambda: bool(second.requests))
            writer.write(b'HTTP/1.1 200 OK\r\nRaftkv-Cluster: a\r\nConnection: close\r\n\r\n{"results": []}')
            writer.close()

        async with await asyncio.start_server(respond_last, "127.0.0.1", 0) as first:
            endpoints = [f"127.0.0.1:{first.sockets[0].getsockname()[1]}", second.url]
            request = requests.build_txn_or_batch_request("/v1/batch", b"{}", idempotency_key="mine")
            with Client(endpoints, timeout=DEADLINE_S, learn=False) as client:
                reply = await asyncio.to_thread(client._runner.run, client._executor.call(request))
            assert reply.json() == {"results": []}


def test_response_is_freed_without_garbage_collection(client: Client) -> None:
    def count_responses() -> int:
        return sum(type(instance) is requests.BufferedResponse for instance in gc.get_objects())

    client.put("k", "v")
    gc.collect()
    gc.disable()
    try:
        count_before = count_responses()
        for _ in range(10):
            client.page()
        assert count_responses() <= count_before
    finally:
        gc.enable()
