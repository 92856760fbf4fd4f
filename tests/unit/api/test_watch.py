"""Tests for ``GET /v1/watch``: events, formats, resuming and limits."""

import json
from collections.abc import Callable, Iterator, MutableMapping
from contextlib import closing
from dataclasses import replace
from typing import Any
from unittest.mock import Mock, patch

import pytest

from raftkv.api.http.budget import RequestMemoryBudget
from raftkv.api.http.events import NDJSON, SSE, StreamEvent, StreamEventCache
from raftkv.api.http.streams import CompactedEvent, ProgressEvent, _EventStreamWriter
from raftkv.api.rest.watch import PutEvent, WatchStreamSource
from raftkv.consensus.types import NodeId
from raftkv.state_machine.commands.commands import Command, Compact, PurgeKeyHistory, encode
from raftkv.state_machine.store.history import ChangeHistory
from tests.support.api.client import Connection, Headers
from tests.support.api.groups import KEY, GroupPair
from tests.support.api.node import RestNode
from tests.support.api.watch_stream import RawWatchStream, compact
from tests.support.virtual_time import MemoryLoop
from tools.harness.api_limits import LIMITS
from tools.harness.encoded import encode_put, encode_txn

Watch = Callable[..., RawWatchStream]


@pytest.fixture
def watch(node: RestNode) -> Iterator[Watch]:
    """Yield a function that opens watch streams, and close the streams afterwards."""
    with Connection(node) as client:
        assert client.request("GET", "/v1/kv/none?wait=1ms").status == 304
    streams: list[RawWatchStream] = []

    def open_stream(query: str = "?prefix=", headers: Headers = ()) -> RawWatchStream:
        streams.append(RawWatchStream(node, query, headers))
        return streams[-1]

    yield open_stream
    for stream in streams:
        stream.close()


def put(client: Connection, key: str, value: str = "v") -> int:
    revision: int = client.request("PUT", f"/v1/kv/{key}", body=value.encode()).json["revision"]
    return revision


def summarize_events(events: list[dict[str, Any]]) -> list[tuple[str, str | None, str]]:
    return [(event["event"], event["id"], event.get("key", "")) for event in events]


def test_watch_streams_puts_and_deletes_as_server_sent_events(client: Connection, watch: Watch) -> None:
    stream = watch()
    assert stream.status == 200
    assert stream.headers["content-type"] == "text/event-stream; charset=utf-8"
    assert stream.headers["cache-control"] == "no-store"
    assert stream.read_event() == {"event": "progress", "id": "0", "revision": 0}
    put(client, "a", "x")
    item = {"key": "a", "value": "x", "create_revision": 1, "mod_revision": 1, "version": 1}
    event = stream.read_event()
    assert {**event, **item} == event
    assert (event["event"], event["id"], event["revision"]) == ("put", "1", 1)
    assert "prev" not in event
    client.request("DELETE", "/v1/kv/a")
    assert stream.read_event() == {"event": "delete", "id": "2", "revision": 2, "key": "a"}


def test_prev_option_adds_previous_item_to_events(client: Connection, watch: Watch) -> None:
    stream = watch("?key=a&prev=true")
    stream.read_event()
    put(client, "a", "x")
    assert stream.read_event()["prev"] is None
    put(client, "a", "y")
    assert stream.read_event()["prev"]["value"] == "x"
    client.request("DELETE", "/v1/kv/a")
    prev = stream.read_event()["prev"]
    assert (prev["value"], prev["mod_revision"], prev["version"]) == ("y", 2, 2)


@pytest.mark.parametrize(
    ("query", "keys"),
    [
        ("?prefix=", ["a", "ab", "abc", "b"]),
        ("?key=ab", ["ab"]),
        ("?prefix=ab", ["ab", "abc"]),
        ("?start=ab", ["ab", "abc", "b"]),
        ("?start=ab&end=b", ["ab", "abc"]),
        ("?end=ab", ["a"]),
    ],
)
def test_live_and_replayed_events_are_filtered_by_key_prefix_or_range(
    client: Connection, watch: Watch, query: str, keys: list[str]
) -> None:
    live = watch(query)
    live.read_event()
    revisions = {key: put(client, key) for key in ("b", "abc", "ab", "a")}
    order = sorted(keys, key=revisions.__getitem__)
    past = watch(f"{query}&from=1")
    past.read_event()
    for stream in (live, past):
        received_keys: list[str] = []
        while len(received_keys) < len(keys):
            received_keys += [event["key"] for event in stream.read_events()]
        assert received_keys == order


def test_watch_streams_ndjson_when_accept_header_requests_ndjson(client: Connection, watch: Watch) -> None:
    stream = watch("?key=a", [("Accept", "application/x-ndjson")])
    assert stream.headers["content-type"] == "application/x-ndjson"
    assert json.loads(stream.read_chunk()) == {"event": "progress", "id": "0", "revision": 0}
    put(client, "a")
    line = stream.read_chunk()
    assert line.endswith(b"}\n")
    assert json.loads(line)["event"] == "put"


def test_binary_key_and_value_are_base64_encoded(client: Connection, watch: Watch) -> None:
    stream = watch("?key=%ff")
    stream.read_event()
    client.request("PUT", "/v1/kv/%FF", body=b"\x00\xff")
    event = stream.read_event()
    assert (event["key_base64"], event["value_base64"]) == ("/w==", "AP8=")


def transact(node: RestNode, loop: MemoryLoop, *keys: str) -> None:
    """Put ``keys`` at one revision."""
    puts = [encode_put(key.encode(), b"v") for key in keys]
    loop.run(node.service.propose(encode_txn([], puts, [])))


def test_events_of_same_revision_arrive_in_single_chunk(
    node: RestNode, loop: MemoryLoop, watch: Watch
) -> None:
    stream = watch("?prefix=k")
    stream.read_event()
    transact(node, loop, "k1", "other", "k2", "k3")
    expected = [("put", "1.1", "k1"), ("put", "1.2", "k2"), ("put", "1", "k3")]
    assert summarize_events(stream.read_events()) == expected


@pytest.mark.parametrize(
    ("after", "rest"),
    [("0", ["k1", "k2", "k3", "k4"]), ("1.1", ["k2", "k3", "k4"]), ("1.2", ["k3", "k4"]), ("1", ["k4"])],
)
def test_last_event_id_resumes_without_gaps_or_duplicates(
    node: RestNode, loop: MemoryLoop, watch: Watch, after: str, rest: list[str]
) -> None:
    """The header takes precedence over the ``from`` parameter."""
    watch()
    transact(node, loop, "k1", "other", "k2", "k3")
    transact(node, loop, "k4")
    stream = watch("?prefix=k&from=1", [("Last-Event-ID", after)])
    first = stream.read_event()
    assert (first["event"], first["id"], first["revision"]) == ("progress", after, int(after == "1"))
    events = stream.read_events()
    assert [event["key"] for event in events] == rest
    assert [event["id"] for event in events][-2:] == ["1", "2"][-len(rest) :]


def test_watch_resumes_within_revision_that_node_has_not_applied_yet(
    node: RestNode, loop: MemoryLoop, watch: Watch
) -> None:
    """This happens when a node that was further ahead crashes while sending the revision."""
    stream = watch("?prefix=k&consistency=stale", [("Last-Event-ID", "1.2")])
    assert stream.read_event() == {"event": "progress", "id": "1.2", "revision": 0}
    loop.call_soon(node.service.hub.wake_all_with_heartbeat)
    assert stream.read_event() == {"event": "progress", "id": "1.2", "revision": 0}
    transact(node, loop, "k1", "other", "k2", "k3")
    assert summarize_events(stream.read_events()) == [("put", "1", "k3")]


def test_watch_from_future_revision_skips_earlier_changes(client: Connection, watch: Watch) -> None:
    stream = watch("?prefix=&from=3")
    assert stream.read_event() == {"event": "progress", "id": "2", "revision": 2}
    for key in ("a", "b", "c"):
        put(client, key)
    assert summarize_events(stream.read_events()) == [("put", "3", "c")]


def test_large_backlog_arrives_in_order_across_multiple_chunks(client: Connection, watch: Watch) -> None:
    watch()
    for number in range(40):
        put(client, f"k{number}", "x" * 4000)
    stream = watch("?prefix=&from=1")
    stream.read_event()
    event_ids: list[str | None] = []
    chunk_count = 0
    while len(event_ids) < 40:
        event_ids += [event["id"] for event in stream.read_events()]
        chunk_count += 1
    assert event_ids == [str(number + 1) for number in range(40)]
    assert chunk_count > 1


def test_watch_from_compacted_revision_returns_410_with_oldest_revision(
    node: RestNode, client: Connection, loop: MemoryLoop, watch: Watch
) -> None:
    watch()
    for key in ("a", "b", "c"):
        put(client, key)
    compact(node, loop, 2)
    for query, headers in (("?prefix=&from=2", []), ("?prefix=", [("Last-Event-ID", "2.1")])):
        reply = client.request("GET", f"/v1/watch{query}", headers)
        assert (reply.status, reply.json["code"], reply.json["oldest"]) == (410, "compacted", 3)
    stream = watch("?prefix=&from=3")
    stream.read_event()
    assert stream.read_event()["key"] == "c"


def test_compaction_ends_only_watches_with_undelivered_changes(
    node: RestNode, client: Connection, loop: MemoryLoop, watch: Watch
) -> None:
    late = watch("?key=a")
    idle = watch("?key=b")
    late.read_event(), idle.read_event()

    async def put_and_compact() -> None:
        node.store.put(b"a", b"v", None)
        node.service.hub.poll_changes()
        history = node.store.history
        assert isinstance(history, ChangeHistory)
        history.compact(1)

    loop.run(put_and_compact())
    last = late.read_event()
    assert (last["event"], last["id"], last["oldest"]) == ("compacted", None, 2)
    assert late.read_chunk() == b""
    assert late.is_closed()
    put(client, "b")
    assert idle.read_event()["id"] == "2"


def test_heartbeat_sends_progress_event_with_current_revision(
    node: RestNode, client: Connection, loop: MemoryLoop, watch: Watch
) -> None:
    stream = watch("?key=a")
    stream.read_event()
    put(client, "b")
    node.wait(lambda: node.service.hub.revision == 1)

    async def send_heartbeat() -> None:
        node.service.hub.wake_all_with_heartbeat()

    loop.run(send_heartbeat())
    assert stream.read_event() == {"event": "progress", "id": "1", "revision": 1}


@pytest.mark.parametrize(
    ("leader", "reason"), [(None, "has no connection to a leader"), ("n2", "is behind the others")]
)
def test_stale_node_ends_watch_unless_stale_consistency_is_requested(
    node: RestNode, loop: MemoryLoop, watch: Watch, leader: NodeId | None, reason: str
) -> None:
    """A partitioned or paused node receives no changes, so its watches would stay silent."""
    stream = watch("?key=a")
    stale = watch("?key=a&consistency=stale")
    stream.read_event(), stale.read_event()
    node.service.staleness = 10_001.0
    node.service.leader = leader

    async def send_heartbeat() -> None:
        node.service.hub.wake_all_with_heartbeat()

    loop.run(send_heartbeat())
    assert stream.read_event() == {
        "event": "progress",
        "id": "0",
        "revision": 0,
        "end": f"this node {reason}",
    }
    assert stream.read_chunk() == b""
    assert stale.read_event() == {"event": "progress", "id": "0", "revision": 0}


def test_drain_ends_watch_with_resume_id_and_rejects_new_watches(
    node: RestNode, client: Connection, watch: Watch
) -> None:
    stream = watch("?key=a")
    stream.read_event()
    put(client, "b")
    client.close()
    drained = node.drain(60.0)
    last = stream.read_event()
    assert (last["event"], last["id"], last["end"]) == ("progress", "1", "this node is stopping")
    assert stream.read_chunk() == b""
    assert stream.is_closed()
    drained.result()
    again = watch("?key=a")
    assert again.status == 503


def test_client_disconnect_unregisters_watch(node: RestNode, watch: Watch) -> None:
    stream = watch("?key=a")
    stream.read_event()
    assert len(node.service.hub) == 1
    stream.close()
    node.wait(lambda: not len(node.service.hub))


def test_watches_and_long_polls_over_max_watches_get_429(loop: MemoryLoop) -> None:
    node = RestNode(loop, replace(LIMITS, max_watches=1))
    with Connection(node) as client:
        client.request("GET", "/v1/kv/none?wait=1ms")
        stream = RawWatchStream(node, "?key=a")
        stream.read_event()
        for path in ("/v1/watch?key=a", "/v1/kv/a?wait=1s"):
            reply = client.request("GET", path)
            assert (reply.status, reply.json["code"]) == (429, "too_many_requests")
        stream.close()
        node.wait(lambda: not len(node.service.hub))
        assert client.request("GET", "/v1/kv/a?wait=1ms").status == 304
    node.close()


def test_watch_is_dropped_after_stall_timeout_when_client_stops_reading(loop: MemoryLoop) -> None:
    node = RestNode(loop)
    with Connection(node) as client:
        client.request("GET", "/v1/kv/none?wait=1ms")
        stream = RawWatchStream(node, "?prefix=")
        stream.read_event()
        value = "x" * 4096
        for number in range(200):
            put(client, f"k{number % 10}", value)
        loop.skip(29)
        assert len(node.service.hub) == 1
        loop.skip(3)
        assert not len(node.service.hub), "it was not cut off"
        stream.close()
    node.close()


def test_node_that_relays_a_watch_may_pause_reading_for_much_longer(
    groups: GroupPair, loop: MemoryLoop
) -> None:
    """It reads in bursts if its own client is slow, and disconnects that client itself if it stalls."""
    groups.move("g2")
    with closing(RawWatchStream(groups.other, f"?key={KEY}", groups.forwarding_headers())) as stream:
        assert stream.status == 200
        for _ in range(200):
            groups.other.run(groups.other.service.propose(encode_put(KEY.encode(), b"x" * 4096)))
        loop.skip(590)
        assert len(groups.other.service.hub) == 1
        loop.skip(30)
        assert not len(groups.other.service.hub)


def test_slow_watcher_is_not_disconnected_for_memory_that_it_does_not_hold(
    node: RestNode, client: Connection, watch: Watch, loop: MemoryLoop, monkeypatch: pytest.MonkeyPatch
) -> None:
    watch()
    for _ in range(200):
        put(client, "a", "x" * 4096)
    monkeypatch.setattr(RequestMemoryBudget, "has_waiters", True)
    loop.skip(20)
    assert len(node.service.hub) == 1


def test_internal_error_aborts_stream_and_is_logged(
    node: RestNode,
    loop: MemoryLoop,
    watch: Watch,
    monkeypatch: pytest.MonkeyPatch,
    log_lines: list[MutableMapping[str, Any]],
) -> None:
    """An error response is no longer possible, and the stream must not appear to end normally."""
    stream = watch("?key=a")
    stream.read_event()
    monkeypatch.setattr("raftkv.api.rest.watch.PutEvent", None)
    transact(node, loop, "a")
    with pytest.raises((ConnectionResetError, ValueError)):
        stream.read_chunk()
    node.wait(lambda: not len(node.service.hub))
    assert "Stream failed" in [line["event"] for line in log_lines]
    assert node.service.metrics.errors == {"internal": 1}


@pytest.mark.parametrize(
    "query",
    [
        "",
        "?key=a&prefix=a",
        "?key=a&start=a",
        "?prefix=a&end=b",
        "?key=",
        "?key=a&from=0",
        "?key=a&from=x",
        "?key=a&prev=yes",
        "?key=a&wait=1s",
    ],
)
def test_invalid_watch_query_returns_400(client: Connection, query: str) -> None:
    reply = client.request("GET", f"/v1/watch{query}")
    assert (reply.status, reply.json["code"]) == (400, "bad_request")


def test_oversized_watch_key_returns_413(client: Connection) -> None:
    assert client.request("GET", f"/v1/watch?key={'k' * 65}").status == 413


@pytest.mark.parametrize("event_id", ["x", "-1", "1.", "1.0", "1.2.3", "0.1", ".1", "1" * 19])
def test_malformed_last_event_id_returns_400(client: Connection, event_id: str) -> None:
    reply = client.request("GET", "/v1/watch?key=a", [("Last-Event-ID", event_id)])
    assert (reply.status, reply.json["code"]) == (400, "bad_request")


def test_range_watches_omit_internal_keys(node: RestNode, loop: MemoryLoop, watch: Watch) -> None:
    streams = [watch("?prefix="), watch("?start="), watch("?end=b")]
    for stream in streams:
        stream.read_event()
    transact(node, loop, "\0lock", "a")
    for stream in streams:
        assert summarize_events(stream.read_events()) == [("put", "1", "a")]


def test_event_is_encoded_once_for_all_watchers_with_same_options(
    node: RestNode, client: Connection, watch: Watch, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Sharing the encoded event also saves memory when several watchers stop reading."""
    encoded_keys: list[bytes] = []

    def counted(revision: int, key: bytes, *fields: Any) -> PutEvent:
        encoded_keys.append(key)
        return PutEvent(revision, key, *fields)

    monkeypatch.setattr("raftkv.api.rest.watch.PutEvent", counted)
    streams = [watch("?key=a") for _ in range(5)] + [watch("?prefix=&prev=true") for _ in range(5)]
    for stream in streams:
        stream.read_event()
    put(client, "a", "1")
    for stream in streams:
        assert stream.read_event()["value"] == "1"
    assert encoded_keys == [b"a"] * 2


def test_watchers_of_same_keys_share_a_delivery_only_if_all_options_match(
    node: RestNode, loop: MemoryLoop, watch: Watch
) -> None:
    plain = [watch("?prefix=k") for _ in range(5)]
    with_prev = watch("?prefix=k&prev=true")
    ndjson = watch("?prefix=k", [("Accept", NDJSON)])
    # Each of these gets two events of the same revision.
    narrower = [watch(query) for query in ("?start=k1&end=k3", "?start=k2&end=k4") * 2]
    resumed = watch("?prefix=k&consistency=stale", [("Last-Event-ID", "1.2")])
    for stream in (*plain, with_prev, ndjson, *narrower, resumed):
        stream.read_chunk()
    iter_events = WatchStreamSource._iter_events_after
    with patch.object(WatchStreamSource, "_iter_events_after", autospec=True, side_effect=iter_events) as spy:
        transact(node, loop, "k1", "k2", "k3")
        for stream in plain:
            assert [("prev" in event, event["key"]) for event in stream.read_events()] == [
                (False, key) for key in ("k1", "k2", "k3")
            ]
    assert sum(bool(call.args[2]) for call in spy.call_args_list) <= 6
    assert all("prev" in event for event in with_prev.read_events())
    assert [json.loads(line)["key"] for line in ndjson.read_chunk().splitlines()] == ["k1", "k2", "k3"]
    keys = [[event["key"] for event in stream.read_events()] for stream in (*narrower, resumed)]
    assert keys == [*[["k1", "k2"], ["k2", "k3"]] * 2, ["k3"]]


def test_heartbeat_does_not_overtake_changes_that_a_rest_holds_back(
    node: RestNode, client: Connection, loop: MemoryLoop, watch: Watch
) -> None:
    node.service.make_watchers_rest_forever()
    stream = watch("?key=a")
    stream.read_event()
    put(client, "a")
    assert stream.read_event()["id"] == "1"
    put(client, "a")
    put(client, "b")

    async def send_heartbeat() -> None:
        node.service.hub.wake_all_with_heartbeat()

    loop.run(send_heartbeat())
    assert summarize_events([stream.read_event()]) == [("put", "2", "a")]


@pytest.mark.parametrize("command", [Compact(3), PurgeKeyHistory(b"a")])
def test_compaction_does_not_cancel_a_watch_whose_changes_a_rest_holds_back(
    node: RestNode, client: Connection, loop: MemoryLoop, watch: Watch, command: Command
) -> None:
    node.service.make_watchers_rest_forever()
    stream = watch("?key=a")
    stream.read_event()
    put(client, "a")
    assert stream.read_event()["id"] == "1"
    put(client, "a")
    client.request("DELETE", "/v1/kv/a")
    loop.run(node.service.propose(encode(command)))
    loop.call_soon(node.service.hub.wake_all_with_heartbeat)
    assert summarize_events(stream.read_events())[:2] == [("put", "2", "a"), ("delete", "3", "a")]
    assert watch("?key=a&from=2").status == 410


def test_compacted_event_can_be_sent_as_ndjson() -> None:
    line = StreamEvent("compacted", None, CompactedEvent(2, "too old")).encode(NDJSON)
    assert json.loads(line) == {"event": "compacted", "oldest": 2, "end": "too old"}


def test_event_cache_stays_within_its_share_of_the_buffer_memory() -> None:
    cache = StreamEventCache[bytes](max_buffer_bytes=8_000)
    for number in range(10):
        cache.get_or_create(number, lambda: bytes(300), size=len)
    assert [number for number in range(10) if number in cache] == [7, 8, 9]


def test_shared_event_is_charged_once_per_format_and_fully_refunded() -> None:
    budget = RequestMemoryBudget(1 << 20)
    request = Mock()
    request.exchange.memory_tracker.budget = budget
    event = StreamEvent("progress", "1", ProgressEvent(1))
    writers = [_EventStreamWriter(request, Mock(), media_type) for media_type in (SSE, SSE, NDJSON)]
    for writer in writers:
        writer._add_to_memory_usage([event])
    assert budget.used_bytes == len(event.encode(SSE)) + len(event.encode(NDJSON))
    for writer in writers:
        writer._remove_from_memory_usage([event])
    assert budget.used_bytes == 0


def read_changes(stream: RawWatchStream, count: int) -> list[dict[str, Any]]:
    events: list[dict[str, Any]] = []
    while len(events) < count:
        is_ndjson = stream.headers["content-type"] == NDJSON
        received = map(json.loads, stream.read_chunk().splitlines()) if is_ndjson else stream.read_events()
        events += [event for event in received if event["event"] != "progress"]
    return events


@pytest.mark.parametrize("accept", [SSE, NDJSON])
@pytest.mark.parametrize("option", ["", "&prev=true"])
def test_runs_of_events_equal_single_events(
    client: Connection, watch: Watch, monkeypatch: pytest.MonkeyPatch, accept: str, option: str
) -> None:
    keys = [f"k{number}" for number in range(120)]
    odd_operations = [
        {"put": {"key_base64": "AP8=", "value_base64": "/w==", "ttl": "1h", "content_type": "a/b"}},
        {"delete": {"key": "k1"}},
        *({"put": {"key": key, "value": "ü\n"}} for key in keys[2:40]),
    ]
    for operations in [{"put": {"key": key, "value": key}} for key in keys], odd_operations:
        body = json.dumps({"then": operations}).encode()
        assert client.request("POST", "/v1/txn", [("Content-Type", "application/json")], body).status == 200

    def replay() -> list[dict[str, Any]]:
        return read_changes(watch(f"?prefix={option}", [("Accept", accept), ("Last-Event-ID", "1.3")]), 157)

    in_runs = replay()
    assert [event["id"] for event in in_runs[115:119]] == ["1.119", "1", "2.1", "2.2"]
    monkeypatch.setattr("raftkv.api.rest.watch._MIN_RUN_EVENTS", 1000)
    monkeypatch.setattr(WatchStreamSource, "_find_or_build_delivery", lambda *_: None)
    assert replay() == in_runs


def test_runs_with_equal_ids_but_other_keys_are_not_shared(client: Connection, watch: Watch) -> None:
    keys = [f"{prefix}{number:02}" for prefix in "ab" for number in range(20)]
    body = json.dumps({"then": [{"put": {"key": key, "value": ""}} for key in keys]}).encode()
    assert client.request("POST", "/v1/txn", [("Content-Type", "application/json")], body).status == 200
    events = [event for prefix in "ab" for event in read_changes(watch(f"?prefix={prefix}&from=1"), 20)]
    assert [event["key"] for event in events] == keys
