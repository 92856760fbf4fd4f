"""Watches of keys whose shard moves to another group."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import closing
from math import inf
from typing import Any
from urllib.request import urlopen

import pytest

from raftkv.api import streams
from raftkv.kv.commands import encode_step
from raftkv.kv.shards import Step
from tests.api.node import DEADLINE_S, LoopThread, RestNode
from tests.api.stream import Stream
from tests.api.test_groups import KEY, SHARD, Groups, url_of


@pytest.fixture
def groups(loop_thread: LoopThread) -> Iterator[Groups]:
    groups = Groups(loop_thread)
    yield groups
    groups.close()


def test_a_watch_continues_where_the_shard_is_now(groups: Groups) -> None:
    """It misses nothing, and repeats nothing."""
    groups.ask(groups.home, "PUT", f"/v1/kv/{KEY}", b"0")
    for number in range(30):  # the revisions of the groups differ
        groups.ask(groups.other, "PUT", f"/v1/kv/other{number}", b"")
    stream = Stream(groups.home, f"?key={KEY}&from=1")
    at, seen = "", []
    for number, owner in enumerate(["g2", "g1", "g2"], start=1):
        groups.ask(groups.other, "PUT", f"/v1/kv/{KEY}", b"%d" % number)
        groups.move(owner)
        groups.ask(groups.home, "PUT", f"/v1/kv/{KEY}", b"moved %d" % number)
        while not stream.is_closed():
            for event in stream.events():
                at = event["id"]
                seen += [event["value"]] if event["event"] == "put" else []
        stream.close()
        stream = Stream(groups.other if number % 2 else groups.home, f"?key={KEY}", [("Last-Event-ID", at)])
        assert stream.status == 200
    while seen[-1] != "moved 3":
        seen += [event["value"] for event in stream.events() if event["event"] == "put"]
    stream.close()
    assert seen == ["0", "1", "moved 1", "2", "moved 2", "3", "moved 3"]


def test_a_watch_ends_after_the_last_change_before_the_move(
    groups: Groups, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftkv.kv.watch._SCANNED", 3)
    stream = Stream(groups.home, f"?key={KEY}")
    service = groups.home.service

    async def write_and_freeze() -> None:  # before the stream can send anything
        for number in range(20):
            await service.database.put(KEY.encode(), b"%d" % number, deadline=inf)
        await service.propose(encode_step(service.cluster_id, Step.FREEZE, SHARD, 9))

    groups.home.run(write_and_freeze())
    seen = []
    while not stream.is_closed():
        seen += [event["value"] for event in stream.events() if event["event"] == "put"]
    stream.close()
    assert seen == [str(number) for number in range(20)]


def test_a_slow_watcher_gets_all_changes_before_the_move(
    groups: Groups, monkeypatch: pytest.MonkeyPatch
) -> None:
    write, may_write = streams._Sender._write, asyncio.Event()
    waiting: list[object] = []

    async def slowly(sender: Any, events: Any) -> None:
        if any(each.name == "put" for each in events):
            waiting.append(events)
            await may_write.wait()
        await write(sender, events)

    monkeypatch.setattr(streams._Sender, "_write", slowly)
    stream = Stream(groups.home, f"?key={KEY}")
    groups.ask(groups.home, "PUT", f"/v1/kv/{KEY}", b"1")
    groups.home.wait(lambda: bool(waiting))
    groups.ask(groups.home, "PUT", f"/v1/kv/{KEY}", b"2")
    groups.move("g2")
    groups.home.run(_set(may_write))
    events = []
    while not stream.is_closed():
        events += stream.events()
    stream.close()
    assert [event["value"] for event in events if event["event"] == "put"] == ["1", "2"]
    with closing(Stream(groups.other, f"?key={KEY}", [("Last-Event-ID", events[-1]["id"])])) as resumed:
        assert resumed.status == 200


async def _set(event: asyncio.Event) -> None:
    event.set()


def test_watches_of_elections_end_when_their_shard_moves(groups: Groups) -> None:
    groups.ask(groups.home, "POST", f"/v1/elections/{KEY}", {"ttl": "1h", "value": "me"})
    with urlopen(f"{url_of(groups.home)}/v1/elections/{KEY}/observe", timeout=DEADLINE_S) as events:
        first = events.readline()
        groups.move("g2")
        rest = events.read().decode()
    assert first == b"event: leader\n"
    assert "these keys have moved" in rest


def test_a_watch_of_all_keys_ends_when_the_store_gets_a_second_group(loop_thread: LoopThread) -> None:
    node = RestNode(loop_thread)

    async def begin() -> None:
        await node.service.require("shards")
        await node.service.propose(encode_step("home", Step.BEGIN, "g1", []))
        node.service.hub.beat()

    try:
        stream = Stream(node, "?prefix=")
        assert stream.event()["event"] == "progress"
        node.run(begin())
        assert "different shards" in stream.event()["end"]
        stream.close()
    finally:
        node.close()
