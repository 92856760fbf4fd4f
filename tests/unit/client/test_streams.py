"""Tests for watch streams: parsing, failover, and exactly-once delivery of complete revisions."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import ANY

import pytest

from raftkv import AsyncClient, BadRequest, Event, RevisionCompacted, Unreachable, WrongCluster
from raftkv.client.calls import watches
from raftkv.client.errors import InvalidResponse
from raftkv.client.requests import Request
from tests.support.client.streams import progress, read, sent
from tests.support.client.stub import LOST, Answer, Step, Stream, Stub, problem
from tests.support.waiting import DEADLINE_S, until


def keys(events: list[Event]) -> list[tuple[int, str]]:
    return [(event.revision, event.key) for event in events]


async def test_ended_stream_resumes_on_next_node_after_last_event() -> None:
    first = Stream(progress(3) + sent("4", 4, "a") + ": alive\n\n" + sent("5", 5, "b"))
    second = Stream(sent("6", 6, "c"), ends=False)
    async with (
        Stub([first]) as one,
        Stub([second]) as two,
        AsyncClient([one.url, two.url], learn=False) as client,
    ):
        events = await read(client, 3, prefix="", from_revision=4)
        assert keys(events) == [(4, "a"), (5, "b"), (6, "c")]
        assert one.requests[0].query == {"prefix": "", "from": "4", "timeout": ANY}
        assert "Last-Event-ID" not in one.requests[0].headers
        assert two.requests[0].headers["Last-Event-ID"] == "5"


async def test_watch_connects_on_entering_context_manager() -> None:
    stream = Stream(progress(3) + sent("4", 4, "a"), ends=False)
    async with Stub([stream]) as one, AsyncClient(one.url, learn=False) as client, client.watch("a") as watch:
        assert (len(one.requests), watch.revision) == (1, 3)
        assert [keys(list(await anext(watch.together()))) for _ in range(2)] == [[], [(4, "a")]]


async def test_partial_revision_is_withheld_and_requested_again() -> None:
    half = Stream(sent("4", 4, "a") + sent("4.1", 5, "b"))
    whole = Stream(sent("4.1", 5, "b") + sent("4.2", 5, "c") + sent("5", 5, "d", "delete"), ends=False)
    async with (
        Stub([half]) as one,
        Stub([whole]) as two,
        AsyncClient([one.url, two.url], learn=False) as client,
    ):
        groups = []
        async with asyncio.timeout(DEADLINE_S), client.watch(prefix="") as watch:
            async for events in watch.together():
                groups.append(keys(list(events)))
                if len(groups) == 2:
                    break
            assert watch.revision == 5
        assert groups == [[(4, "a")], [(5, "b"), (5, "c"), (5, "d")]]
        assert two.requests[0].headers["Last-Event-ID"] == "4"


@pytest.mark.parametrize("step", [LOST, problem(503, "shutting_down"), problem(429, "too_many_requests")])
async def test_watch_fails_over_to_next_node_after_transient_error(step: Step) -> None:
    async with (
        Stub([step]) as one,
        Stub([Stream(sent("4", 4, "a"), ends=False)]) as two,
        AsyncClient([one.url, two.url], learn=False) as client,
    ):
        assert keys(await read(client, 1, key="a")) == [(4, "a")]


async def test_watch_raises_revision_compacted_with_oldest_revision() -> None:
    gone = 'event: compacted\ndata: {"oldest": 9, "end": "read anew"}\n\n'
    async with Stub([Stream(sent("4", 4, "a") + gone)]) as node, AsyncClient(node.url) as client:
        with pytest.raises(RevisionCompacted) as caught:
            await read(client, 2, prefix="")
        assert caught.value.extra["oldest"] == 9
    async with Stub([problem(410, "compacted", oldest=9)]) as node, AsyncClient(node.url) as client:
        with pytest.raises(RevisionCompacted) as caught:
            await read(client, 1, prefix="", from_revision=1)
        assert caught.value.extra["oldest"] == 9


async def test_watch_parses_large_events_and_crlf_line_endings() -> None:
    long = "x" * 300_000
    text = (sent("4", 4, long) + sent("5", 5, "b", "delete", prev={"key": "b", "value": "old"})).replace(
        "\n", "\r\n"
    )
    async with Stub([Stream(text, ends=False)]) as node, AsyncClient(node.url) as client:
        put, delete = await read(client, 2, prefix="", previous=True)
        assert put.key == long
        assert put.item is not None
        assert put.item.value == b"v"
        assert (delete.kind, delete.item) == ("delete", None)
        assert delete.previous is not None
        assert delete.previous.value == b"old"
        assert node.requests[0].query == {"prefix": "", "prev": "true", "timeout": ANY}


async def test_streams_raise_unreachable_if_no_node_accepts_connection() -> None:
    async with AsyncClient("http://127.0.0.1:1", timeout=0.2) as client, asyncio.timeout(DEADLINE_S):
        for stream in (client.watch("k"), client.observe("e"), client.follow_instances("s")):
            with pytest.raises(Unreachable, match=r"127\.0\.0\.1:1"):
                await anext(aiter(stream))


async def test_view_recovers_from_outage_longer_than_client_timeout() -> None:
    def page(value: str) -> Answer:
        item = {"key": "k", "value": value, "create_revision": 1, "mod_revision": 1, "version": 1}
        return Answer({"items": [item], "cursor": None, "revision": 9})

    down = problem(503, "no_quorum")
    async with (
        Stub([page("before"), down]) as node,
        AsyncClient(node.url, timeout=1) as client,
        client.view("") as view,
    ):
        # The watch has timed out, and the view reloads its keys.
        await until(lambda: any(request.path == "/v1/kv" for request in node.requests[1:]))
        node.script = [page("after"), Stream("", ends=False)]
        await until(lambda: view.value("k") == b"after")


async def test_non_object_event_data_raises_invalid_response() -> None:
    async with Stub([Stream("id: 4\ndata: 7\n\n")]) as node, AsyncClient(node.url) as client:
        with pytest.raises(InvalidResponse, match="isn't a JSON object"):
            await read(client, 1, key="a")


@pytest.mark.parametrize("arguments", [{}, {"key": "a", "prefix": "b"}, {"key": "a", "start": "b"}])
async def test_watch_requires_exactly_one_of_key_prefix_or_range(arguments: dict[str, str]) -> None:
    with pytest.raises(BadRequest, match="specify exactly one of key"):
        AsyncClient("http://127.0.0.1:1").watch(**arguments)  # type: ignore[arg-type]


async def test_watch_sends_server_timeout_shorter_than_client_wait() -> None:
    """The node must time out first, so that it can report a missing quorum."""
    async with Stub([Stream(sent("1", 1, "a"), ends=False)]) as node, AsyncClient(node.url) as client:
        await read(client, 1, prefix="")
        assert int(node.requests[0].query["timeout"].removesuffix("ms")) < 5_000, "the client waits so long"


async def test_watch_yields_to_event_loop_while_reading_large_revision(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    loop = asyncio.get_running_loop()
    convert = watches._parse_event
    size = 2_000
    in_this_pass = list[object]()
    counts = list[int]()

    def counted(event: Any) -> Any:
        in_this_pass.append(event)
        counts.append(len(in_this_pass))
        loop.call_soon(in_this_pass.clear)
        return event

    monkeypatch.setattr(watches, "_parse_event", lambda given: counted(convert(given)))
    text = "".join(sent(f"4.{number}", 4, "a") for number in range(1, size)) + sent("4", 4, "last")
    async with (
        Stub([Stream(text, ends=False)]) as one,
        AsyncClient(one.url, learn=False) as client,
        client.watch(prefix="") as watch,
    ):
        async for event in watch:
            if counted(event).key == "last":
                break
    assert (len(counts), max(counts) <= size // 2) == (2 * size, True)


async def test_concurrent_first_streams_are_accepted_from_only_one_cluster() -> None:
    """Neither request carries a cluster id yet, so the nodes can't reject it."""
    async with (
        Stub([Stream(progress(3))], cluster="one") as one,
        Stub([Stream(progress(3))], cluster="two") as two,
        AsyncClient([one.url, two.url], learn=False) as client,
    ):

        async def open_stream(node: Stub) -> None:
            response = await client._executor.sender.open_stream(
                node.url, Request("GET", "/v1/watch"), headers_timeout_s=1, stall_s=1
            )
            response.close()

        results = await asyncio.gather(open_stream(one), open_stream(two), return_exceptions=True)
        assert len(one.requests) == len(two.requests) == 1
        assert {type(result) for result in results} == {type(None), WrongCluster}
