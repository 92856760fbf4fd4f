"""Tests for etcd watches that resume on a member that lags, restarted or needs a snapshot."""

import json
import signal
from collections.abc import Iterator
from contextlib import AsyncExitStack, ExitStack
from itertools import product
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest
from google.protobuf.json_format import MessageToDict

from raftkv.archive import backfill
from tests.support.cluster.snapshots import FREQUENT_SNAPSHOT_OPTIONS
from tests.support.etcd.servers import GatewayClient, encode_body
from tests.support.etcd.stream import GrpcClientStream
from tests.support.virtual_time import MemoryLoop
from tools.harness.cluster import HarnessNode, ProcessCluster, launch_cluster

KEYS = {"key": b"w/", "range_end": b"w0"}
OPTIONS: list[dict[str, Any]] = [{}, {"prev_kv": True}, {"prev_kv": True, "filters": [0]}, {"filters": [1]}]


@pytest.fixture
def cluster(loop: MemoryLoop, tmp_path: Path) -> Iterator[ProcessCluster]:
    """A cluster whose members retain little history in memory and in their logs."""
    stack = AsyncExitStack()
    options = (*FREQUENT_SNAPSHOT_OPTIONS, "--history-changes", "1")
    yield loop.run(stack.enter_async_context(launch_cluster(tmp_path, options=options)))
    loop.run(stack.aclose())


def change_keys(server: GatewayClient) -> int:
    """Write four revisions, and return the last, which has an event for each filter."""
    for key in (b"w/b", b"w/a", b"w/a"):
        server.call("kv/put", key=key, value=key)
    both = [{"request_delete_range": {"key": b"w/b"}}, {"request_put": {"key": b"w/a", "value": b"txn"}}]
    return int(server.call("kv/txn", success=both)["header"]["revision"])


def push_out_of_memory(loop: MemoryLoop, server: GatewayClient) -> None:
    for _ in range(10):
        server.call("kv/put", key=b"filler", value=bytes(90_000))
        loop.skip(0.5)


def watch(
    loop: MemoryLoop, stack: ExitStack, node: HarnessNode, request: dict[str, Any], api: str
) -> Iterator[Any]:
    """Create a watch and request its progress. Return the subsequent messages, as JSON."""
    create = KEYS | request | {"progress_notify": True}
    requests: list[dict[str, Any]] = [{"create_request": create}, {"progress_request": {}}]
    if api == "grpc":
        stream = GrpcClientStream(stack.enter_context(loop.connect(node.port)), "Watch", requests[0])
        stream.send(requests[1])
        messages = (MessageToDict(each, preserving_proto_field_name=True) for each in iter(stream.next, None))
    else:
        body = b"\n".join(map(encode_body, requests)).decode()
        response = stack.enter_context(GatewayClient(node.port, loop=loop).open("watch", body))
        messages = (json.loads(line)["result"] for line in response)
    assert next(messages)["created"]
    return messages


def read_events(messages: Iterator[Any], first: int, last: int) -> list[Any]:
    """Read events up to revision ``last``. Each header must be a valid resume point."""
    events = []
    position = first - 1
    while position < last:
        message = next(messages)
        assert "canceled" not in message
        revision = int(message["header"]["revision"])
        assert revision >= position
        for event in message.get("events", ()):
            assert position < int(event["kv"]["mod_revision"]) <= revision
            events.append(event)
        position = revision
    return events


@pytest.mark.slow
@pytest.mark.parametrize("fault", ["lags", "needs a snapshot", "got a snapshot", "restarted"])
def test_watch_resumed_on_recovering_member_gets_same_events_as_on_other_members(
    loop: MemoryLoop, cluster: ProcessCluster, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    leader = loop.run(cluster.leader())
    member = cluster.others(leader)[0]
    server = GatewayClient(leader.port, loop=loop)
    compacted = change_keys(server)
    server.call("kv/compaction", revision=compacted)
    loop.run(cluster.until_caught_up(member))
    if fault != "restarted":
        # The others close their connections to a member that is silent for so long.
        member.signal(signal.SIGSTOP)
        loop.skip(20)
    old = change_keys(server)
    if fault != "lags":
        push_out_of_memory(loop, server)
    recent = change_keys(server)
    loop.skip(2)
    start_revisions = compacted, compacted + 1, old, recent, recent + 1
    cases = [
        (options | {"start_revision": first}, api)
        for first, options, api in product(start_revisions, OPTIONS, ("grpc", "gateway"))
    ]

    with ExitStack() as stack:
        with monkeypatch.context() as patch:
            # Until the watches exist, the member gets neither history nor entries.
            patch.setattr(backfill._Backfiller, "run_once", AsyncMock(return_value=True))
            if fault in ("got a snapshot", "restarted"):
                member.kill()
                member.start()
                loop.run(cluster.until_caught_up(member))
            for node in cluster.others(member):
                node.kill()
            member.signal(signal.SIGCONT)
            resumed = [watch(loop, stack, member, *case) for case in cases]

            # This is long enough for a regular progress notification.
            loop.skip(16)
            for node in cluster.others(member):
                node.start()
            loop.run(cluster.until_caught_up(member))
        assert bool(member.events("Snapshot installed")) == ("snapshot" in fault)
        last = change_keys(server)
        for messages, (request, api) in zip(resumed, cases, strict=True):
            span = request["start_revision"], last
            events = read_events(messages, *span)
            assert events
            for node in cluster.others(member):
                assert events == read_events(watch(loop, stack, node, request, api), *span), (request, api)
