"""Tests for watches of keys whose shard moves to another group."""

import asyncio
from contextlib import closing
from math import inf
from typing import Any

import pytest

from raftkv.api.http import streams
from raftkv.state_machine.commands import steps
from raftkv.state_machine.commands.operations import Put
from tests.support.api.client import Connection, encode_http_request
from tests.support.api.groups import KEY, SHARD, GroupPair
from tests.support.api.node import RestNode
from tests.support.api.watch_stream import RawWatchStream
from tests.support.virtual_time import MemoryLoop
from tools.harness.encoded import encode_put, encode_step


@pytest.mark.slow
def test_watch_resumes_across_shard_moves_without_gaps_or_duplicates(groups: GroupPair) -> None:
    groups.request(groups.home, "PUT", f"/v1/kv/{KEY}", b"0")
    for number in range(30):  # the revisions of the groups differ
        groups.request(groups.other, "PUT", f"/v1/kv/other{number}", b"")
    stream = RawWatchStream(groups.home, f"?key={KEY}&from=1")
    last_event_id = ""
    seen = []
    for number, owner in enumerate(["g2", "g1", "g2"], start=1):
        groups.request(groups.other, "PUT", f"/v1/kv/{KEY}", b"%d" % number)
        groups.move(owner)
        groups.request(groups.home, "PUT", f"/v1/kv/{KEY}", b"moved %d" % number)
        while not stream.is_closed():
            for event in stream.read_events():
                last_event_id = event["id"]
                seen += [event["value"]] if event["event"] == "put" else []
        stream.close()
        stream = RawWatchStream(
            groups.other if number % 2 else groups.home, f"?key={KEY}", [("Last-Event-ID", last_event_id)]
        )
        assert stream.status == 200
    while seen[-1] != "moved 3":
        seen += [event["value"] for event in stream.read_events() if event["event"] == "put"]
    stream.close()
    assert seen == ["0", "1", "moved 1", "2", "moved 2", "3", "moved 3"]


def test_watch_delivers_all_changes_before_ending_on_shard_freeze(
    groups: GroupPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftkv.state_machine.store.watch._CHANGES_SCANNED_PER_PULL", 3)
    stream = RawWatchStream(groups.home, f"?key={KEY}")
    service = groups.home.service

    async def write_and_freeze() -> None:  # before the stream can send anything
        for number in range(20):
            await service.database.execute(Put(KEY.encode(), b"%d" % number), deadline=inf)
        await service.propose(encode_step(service.cluster_id, steps.FreezeShard, SHARD, 9))

    groups.home.run(write_and_freeze())
    seen = []
    while not stream.is_closed():
        seen += [event["value"] for event in stream.read_events() if event["event"] == "put"]
    stream.close()
    assert seen == [str(number) for number in range(20)]


class SlowClients:
    """Blocks each stream after it writes a put event, until ``catch_up`` is called."""

    def __init__(self, node: RestNode, monkeypatch: pytest.MonkeyPatch) -> None:
        self._node = node
        self._may_write = asyncio.Event()
        self._hangs = False
        write = streams._EventStreamWriter._write_events

        async def slowly(sender: Any, events: Any) -> None:
            await write(sender, events)
            if any(event.name == "put" for event in events):
                self._hangs = True
                await self._may_write.wait()

        monkeypatch.setattr(streams._EventStreamWriter, "_write_events", slowly)

    def fall_behind(self) -> None:
        self._node.wait(lambda: self._hangs)

    def catch_up(self) -> None:
        async def allow() -> None:
            self._may_write.set()

        self._node.run(allow())


def read_until_closed(stream: RawWatchStream) -> list[dict[str, Any]]:
    events = []
    with closing(stream):
        while not stream.is_closed():
            events += stream.read_events()
    return events


def values(events: list[dict[str, Any]]) -> list[str]:
    return [event["value"] for event in events if event["event"] == "put"]


def put(groups: GroupPair, value: str, key: str = KEY) -> int:
    revision: int = groups.request(groups.home, "PUT", f"/v1/kv/{key}", value.encode()).json["revision"]
    return revision


@pytest.mark.slow
@pytest.mark.parametrize("owners", [["g1", "g2"], ["g2", "g1"]])
def test_slow_watcher_gets_all_changes_across_shard_move(
    groups: GroupPair, monkeypatch: pytest.MonkeyPatch, owners: list[str]
) -> None:
    """The former owner keeps writing, and has more revisions than the stream scans in one pull."""
    monkeypatch.setattr("raftkv.state_machine.store.watch._CHANGES_SCANNED_PER_PULL", 3)
    source, target = ({"g1": groups.home, "g2": groups.other}[name] for name in owners)
    groups.move(owners[0])
    clients = SlowClients(source, monkeypatch)
    stream = RawWatchStream(source, f"?key={KEY}")
    put(groups, "1")
    clients.fall_behind()
    put(groups, "2")
    groups.move(owners[1])
    for _ in range(50):
        source.run(source.service.propose(encode_put(b"\0of the group", b"")))
    first = put(groups, "3")
    clients.catch_up()
    events = read_until_closed(stream)
    assert values(events) == ["1", "2"]
    assert int(events[-1]["id"]) == events[-1]["revision"] < first
    with closing(RawWatchStream(target, f"?key={KEY}", [("Last-Event-ID", events[-1]["id"])])) as resumed:
        assert resumed.status == 200
        assert values(resumed.read_events() + resumed.read_events()) == ["3"]


@pytest.mark.slow
@pytest.mark.parametrize("owners", [["g2", "g1"], ["g2", "g1", "g2"]], ids=["back", "back and away"])
def test_slow_watcher_gets_compacted_event_after_shard_moves_away_and_back(
    groups: GroupPair, monkeypatch: pytest.MonkeyPatch, owners: list[str]
) -> None:
    clients = SlowClients(groups.home, monkeypatch)
    stream = RawWatchStream(groups.home, f"?key={KEY}")
    put(groups, "first")
    clients.fall_behind()
    for owner in owners:
        groups.move(owner)
        put(groups, f"in {owner}")
    clients.catch_up()
    events = read_until_closed(stream)
    assert (values(events), events[-1]["event"]) == (["first"], "compacted")


def test_aborted_shard_move_keeps_key_history(groups: GroupPair) -> None:
    first = put(groups, "1")
    _ = put(groups, "2")
    service = groups.home.service
    for step in (steps.FreezeShard, steps.UnfreezeShard):
        groups.home.run(service.propose(encode_step(service.cluster_id, step, SHARD, 9)))
    assert groups.request(groups.home, "GET", f"/v1/kv/{KEY}?revision={first}").body == b"1"
    with closing(RawWatchStream(groups.home, f"?key={KEY}&from={first}")) as stream:
        assert stream.status == 200
        assert values(stream.read_events() + stream.read_events()) == ["1", "2"]


def test_long_poll_after_shard_move_returns_304_only_if_key_is_unchanged(groups: GroupPair) -> None:
    first = put(groups, "1")
    second = put(groups, "2")
    put(groups, "", "later")
    groups.move("g2")
    replies = [
        groups.request(groups.other, "GET", f"/v1/kv/{KEY}?wait=1ms&since={at}") for at in (first, second)
    ]
    assert [reply.status for reply in replies] == [200, 304]


def test_election_watch_ends_when_shard_moves(groups: GroupPair) -> None:
    groups.request(groups.home, "POST", f"/v1/elections/{KEY}", {"ttl": "1h", "value": "me"})
    with Connection(groups.home) as client:
        client.send(encode_http_request("GET", f"/v1/elections/{KEY}/observe", [("Connection", "close")]))
        groups.home.wait(lambda: len(groups.home.service.hub))
        groups.move("g2")
        first, _, rest = b"".join(client.read_lines()).decode().partition("\n\n")
    assert "event: leader\n" in first
    assert "these keys have moved" in rest


def test_watch_of_all_keys_ends_when_store_becomes_sharded(loop: MemoryLoop) -> None:
    node = RestNode(loop)

    async def begin_sharding() -> None:
        await node.service.propose(encode_step("home", steps.BeginSharding, "g1", []))
        node.service.hub.wake_all_with_heartbeat()

    try:
        stream = RawWatchStream(node, "?prefix=")
        assert stream.read_event()["event"] == "progress"
        node.run(begin_sharding())
        assert "different shards" in stream.read_event()["end"]
        stream.close()
    finally:
        node.close()
