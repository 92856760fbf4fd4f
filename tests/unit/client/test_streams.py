"""Tests for watch streams: parsing, failover, and exactly-once delivery of complete revisions."""

import asyncio
from collections.abc import AsyncGenerator
from dataclasses import FrozenInstanceError
from typing import Any
from unittest.mock import ANY

import pytest

from raftkv import AsyncClient, BadRequest, Event, RevisionCompacted, Unreachable, WrongCluster
from raftkv.client.calls import watches
from raftkv.client.errors import InvalidResponse
from raftkv.client.http import streams
from raftkv.client.http.transport import StreamingResponse
from raftkv.client.requests import Request
from tests.support.client.streams import format_change_event, format_progress_event, read_watch_events
from tests.support.client.stub import (
    CONNECTION_LOST,
    ScriptStep,
    StubNode,
    StubResponse,
    StubStream,
    make_problem,
)
from tools.harness.waiting import DEADLINE_S, until


def keys(events: list[Event]) -> list[tuple[int, str]]:
    return [(event.revision, event.key) for event in events]


async def test_ended_stream_resumes_on_next_node_after_last_event() -> None:
    first = StubStream(
        format_progress_event(3)
        + format_change_event("4", 4, "a")
        + ": alive\n\n"
        + format_change_event("5", 5, "b")
    )
    second = StubStream(format_change_event("6", 6, "c"), ends=False)
    async with (
        StubNode([first]) as one,
        StubNode([second]) as two,
        AsyncClient([one.url, two.url], learn=False) as client,
    ):
        events = await read_watch_events(client, 3, prefix="", from_revision=4)
        assert keys(events) == [(4, "a"), (5, "b"), (6, "c")]
        assert one.requests[0].query == {"prefix": "", "from": "4", "timeout": ANY}
        assert "Last-Event-ID" not in one.requests[0].headers
        assert two.requests[0].headers["Last-Event-ID"] == "5"


async def test_watch_connects_on_entering_context_manager() -> None:
    stream = StubStream(format_progress_event(3) + format_change_event("4", 4, "a"), ends=False)
    async with (
        StubNode([stream]) as one,
        AsyncClient(one.url, learn=False) as client,
        client.watch("a") as watch,
    ):
        assert (len(one.requests), watch.revision) == (1, 3)
        assert [keys(list(await anext(watch.together()))) for _ in range(2)] == [[], [(4, "a")]]


async def test_partial_revision_is_withheld_and_requested_again() -> None:
    half = StubStream(format_change_event("4", 4, "a") + format_change_event("4.1", 5, "b"))
    whole = StubStream(
        format_change_event("4.1", 5, "b")
        + format_change_event("4.2", 5, "c")
        + format_change_event("5", 5, "d", "delete"),
        ends=False,
    )
    async with (
        StubNode([half]) as one,
        StubNode([whole]) as two,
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


@pytest.mark.parametrize(
    "step", [CONNECTION_LOST, make_problem(503, "shutting_down"), make_problem(429, "too_many_requests")]
)
async def test_watch_fails_over_to_next_node_after_transient_error(step: ScriptStep) -> None:
    async with (
        StubNode([step]) as one,
        StubNode([StubStream(format_change_event("4", 4, "a"), ends=False)]) as two,
        AsyncClient([one.url, two.url], learn=False) as client,
    ):
        assert keys(await read_watch_events(client, 1, key="a")) == [(4, "a")]


async def test_watch_raises_revision_compacted_with_oldest_revision() -> None:
    gone = 'event: compacted\ndata: {"oldest": 9, "end": "read anew"}\n\n'
    async with (
        StubNode([StubStream(format_change_event("4", 4, "a") + gone)]) as node,
        AsyncClient(node.url) as client,
    ):
        with pytest.raises(RevisionCompacted) as caught:
            await read_watch_events(client, 2, prefix="")
        assert caught.value.extra["oldest"] == 9
    async with StubNode([make_problem(410, "compacted", oldest=9)]) as node, AsyncClient(node.url) as client:
        with pytest.raises(RevisionCompacted) as caught:
            await read_watch_events(client, 1, prefix="", from_revision=1)
        assert caught.value.extra["oldest"] == 9


async def test_watch_parses_large_events_and_crlf_line_endings() -> None:
    long = "x" * 300_000
    text = (
        format_change_event("4", 4, long)
        + format_change_event("5", 5, "b", "delete", prev={"key": "b", "value": "old"})
    ).replace("\n", "\r\n")
    async with StubNode([StubStream(text, ends=False)]) as node, AsyncClient(node.url) as client:
        put, delete = await read_watch_events(client, 2, prefix="", previous=True)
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
    def page(value: str) -> StubResponse:
        item = {"key": "k", "value": value, "create_revision": 1, "mod_revision": 1, "version": 1}
        return StubResponse({"items": [item], "cursor": None, "revision": 9})

    down = make_problem(503, "no_quorum")
    async with (
        StubNode([page("before"), down]) as node,
        AsyncClient(node.url, timeout=1) as client,
        client.view("") as view,
    ):
        # The watch has timed out, and the view reloads its keys.
        await until(lambda: any(request.path == "/v1/kv" for request in node.requests[1:]))
        node.script = [page("after"), StubStream("", ends=False)]
        await until(lambda: view.value("k") == b"after")


async def test_non_object_event_data_raises_invalid_response() -> None:
    async with StubNode([StubStream("id: 4\ndata: 7\n\n")]) as node, AsyncClient(node.url) as client:
        with pytest.raises(InvalidResponse, match="isn't a JSON object"):
            await read_watch_events(client, 1, key="a")


@pytest.mark.parametrize("arguments", [{}, {"key": "a", "prefix": "b"}, {"key": "a", "start": "b"}])
async def test_watch_requires_exactly_one_of_key_prefix_or_range(arguments: dict[str, str]) -> None:
    with pytest.raises(BadRequest, match="specify exactly one of key"):
        AsyncClient("http://127.0.0.1:1").watch(**arguments)  # type: ignore[arg-type]


async def test_watch_sends_server_timeout_shorter_than_client_wait() -> None:
    """The node must time out first, so that it can report a missing quorum."""
    async with (
        StubNode([StubStream(format_change_event("1", 1, "a"), ends=False)]) as node,
        AsyncClient(node.url) as client,
    ):
        await read_watch_events(client, 1, prefix="")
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
    text = "".join(
        format_change_event(f"4.{number}", 4, "a") for number in range(1, size)
    ) + format_change_event("4", 4, "last")
    async with (
        StubNode([StubStream(text, ends=False)]) as one,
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
        StubNode([StubStream(format_progress_event(3))], cluster="one") as one,
        StubNode([StubStream(format_progress_event(3))], cluster="two") as two,
        AsyncClient([one.url, two.url], learn=False) as client,
    ):

        async def open_stream(node: StubNode) -> None:
            response = await client._executor.sender.open_stream(
                node.url, Request("GET", "/v1/watch"), headers_timeout_s=1, stall_s=1
            )
            response.close()

        results = await asyncio.gather(open_stream(one), open_stream(two), return_exceptions=True)
        assert len(one.requests) == len(two.requests) == 1
        assert {type(result) for result in results} == {type(None), WrongCluster}


@pytest.mark.parametrize("newline", [b"\n", b"\r\n"])
async def test_events_are_the_same_wherever_chunks_end(newline: bytes) -> None:
    body = (
        b'id: 4.1\nevent: put\ndata: {"a": 1}\n\n: alive\n\n\n'
        b'event:delete\nlater: x\ndata: {"b":\ndata: 2}\nid:4\n\n'
        b"id: 5\nevent: put\ndata: {}\n\nid: 6\nevent: put\ndata: {}\n"
    ).replace(b"\n", newline)

    async def iter_chunks(size: int) -> AsyncGenerator[bytes]:
        for start in range(0, len(body), size):
            yield body[start : start + size]

    for size in range(1, len(body) + 1):
        response = StreamingResponse(200, {}, iter_chunks(size), lambda: None)
        assert [group async for group in streams._parse_event_groups(response, has_ids=True)] == [
            ("4", (("put", {"a": 1}, "4.1"), ("delete", {"b": 2}, "4"))),
            ("5", (("put", {}, "5"),)),
        ]


async def test_parsed_event_is_ordinary_frozen_dataclass() -> None:
    stream = StubStream(format_change_event("4", 4, "a"), ends=False)
    async with StubNode([stream]) as node, AsyncClient(node.url, learn=False) as client:
        [event] = await read_watch_events(client, 1, prefix="", from_revision=4)
    assert type(event) is Event
    assert event == Event("put", "a", 4, event.item)
    assert (event.document["event"], event.document["id"]) == ("put", "4")
    with pytest.raises(FrozenInstanceError):
        event.key = "b"  # type: ignore[misc]
