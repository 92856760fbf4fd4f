"""Tests for what all waiting requests share: their connection limit, and their end on a cut-off node."""

import asyncio
import json
from collections.abc import Iterator, MutableMapping
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from raftkv.config import Address, Config
from raftkv.consensus.types import NodeId
from raftkv.errors import NoQuorum
from raftkv.server.os_environment import _log_lowered_watch_limit, max_client_connections
from tests.support.api.call_socket import RawCallSocket
from tests.support.api.client import Connection, encode_http_request
from tests.support.api.groups import KEY, GroupPair
from tests.support.api.node import RestNode
from tests.support.api.watch_stream import RawWatchStream
from tests.support.etcd.node import etcd_node
from tests.support.virtual_time import MemoryLoop
from tools.harness.encoded import encode_put

TTL = b'{"ttl": "1h"}'
LONG_POLL = ("GET", "/v1/kv/a?wait=50s", None)
QUEUE_POLL = ("GET", "/v1/queues/q?wait=50s", None)
LOCK = ("POST", "/v1/locks/door?wait=50s", TTL)
CAMPAIGN = ("POST", "/v1/elections/boss?wait=50s", TTL)
TAKE = ("POST", "/v1/queues/q/take?wait=50s", TTL)
WATCH = ("GET", "/v1/watch?key=a", None)
ETCD_WATCH = ("POST", "/v3/watch", b'{"create_request": {"key": "YQ=="}}')
Call = tuple[str, str, bytes | None]


@pytest.fixture
def node(loop: MemoryLoop) -> Iterator[RestNode]:
    """A node with 10 connections, on which the lock and the leadership are taken."""
    with etcd_node(loop, max_connections=10) as node:
        with Connection(node) as client:
            for path in ("/v1/locks/door", "/v1/elections/boss"):
                assert client.request("POST", path, body=TTL).status == 200
        yield node


def start(node: RestNode, call: Call) -> Connection:
    method, target, body = call
    connection = Connection(node)
    connection.send(encode_http_request(method, target, body=body))
    assert isinstance(node.loop, MemoryLoop)
    node.loop.skip(0.1)
    return connection


# -- the connection limit ----------------------------------------------------------------------------------


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("call", "limit", "status"),
    [
        (WATCH, 8, 429),
        (LONG_POLL, 8, 429),
        (QUEUE_POLL, 8, 429),
        (ETCD_WATCH, 8, 503),
        (LOCK, 9, 429),
        (TAKE, 9, 429),
    ],
)
def test_waiting_requests_leave_connections_for_writes_and_probes(
    node: RestNode, loop: MemoryLoop, call: Call, limit: int, status: int
) -> None:
    # The second round shows that the first has released its connections.
    for _ in range(2):
        with ExitStack() as connections:
            for _ in range(limit):
                connections.enter_context(start(node, call))
            assert sum(connection.idle_since_s is None for connection in node.connections) == limit
            with start(node, call) as rejected:
                reply = rejected.read_response()
                assert (reply.status, b"--max-connections" in reply.body) == (status, True)
            loop.skip(0.1)
            with Connection(node) as client:
                assert client.request("GET", "/livez").status == 200
                assert client.request("PUT", "/v1/kv/b", body=b"v").status in (200, 201)
                assert client.request("POST", "/v1/locks/door", body=TTL).json["code"] == "lock_held"
                renewal = encode_http_request(
                    "POST", "/v3/lease/keepalive", [("Connection", "close")], b'{"ID": 1}'
                )
                client.send(renewal)
                assert client.read_lines()[0].split()[1] == b"200"
        node.wait_for_no_connections()


def test_watches_leave_a_connection_for_locks_and_its_further_waits_are_free(
    node: RestNode, loop: MemoryLoop
) -> None:
    with ExitStack() as connections:
        for _ in range(8):
            connections.enter_context(start(node, WATCH))
        websocket = connections.enter_context(RawCallSocket(node))
        for number in websocket.start_calls(5, "POST", "/v1/locks/door?wait=1s", TTL):
            assert websocket.read_call_response(number).json["code"] == "lock_held"


def test_forwarded_waits_count_on_the_node_that_holds_the_connection(groups: GroupPair) -> None:
    groups.move("g2")
    groups.home._server.connections.waiting._max_connections = 2
    with closing(RawWatchStream(groups.home, f"?key={KEY}")) as stream:
        assert stream.status == 200
        for path in (f"/v1/watch?key={KEY}", f"/v1/kv/{KEY}?wait=1s"):
            assert groups.request(groups.home, "GET", path).status == 429


@pytest.mark.parametrize(
    ("open_files", "options", "max_waiting"),
    [
        (1024, {}, 460),
        (1024, {"max_connections": 5000}, 614),
        (1024, {"max_connections": 100}, None),
        (1024, {"max_watches": 400}, None),
        (65_536, {}, None),
    ],
)
def test_node_warns_only_if_the_limit_of_open_files_lowers_the_watch_limit(
    monkeypatch: pytest.MonkeyPatch,
    log_lines: list[MutableMapping[str, Any]],
    open_files: int,
    options: dict[str, Any],
    max_waiting: int | None,
) -> None:
    monkeypatch.setattr("resource.getrlimit", lambda _: (open_files, open_files))
    address = Address("127.0.0.1", 8001)
    config = Config(NodeId("n1"), Path("unused"), address, address, {NodeId("n1"): address}, **options)
    _log_lowered_watch_limit(config, max_client_connections(config.max_connections))
    assert [line["max_waiting"] for line in log_lines] == ([] if max_waiting is None else [max_waiting])


# -- a node that is cut off --------------------------------------------------------------------------------


def cut_off(node: RestNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the node lose its leader now."""
    cut_at_s = node.loop.call(lambda: asyncio.get_running_loop().time())
    node.service.leader = None
    monkeypatch.setattr(node.service, "barrier_error", NoQuorum("there is no leader"))
    monkeypatch.setattr(
        node.service, "staleness_ms", lambda: (asyncio.get_running_loop().time() - cut_at_s) * 1000
    )


@pytest.mark.parametrize("call", [LONG_POLL, QUEUE_POLL, LOCK, CAMPAIGN, TAKE])
def test_wait_ends_with_503_ten_seconds_after_its_node_is_cut_off(
    node: RestNode, loop: MemoryLoop, monkeypatch: pytest.MonkeyPatch, call: Call
) -> None:
    with start(node, call) as client:
        loop.skip(13)
        cut_off(node, monkeypatch)
        loop.skip(9.9)
        assert not node.is_idle
        loop.skip(0.2)
        assert node.is_idle
        error = client.read_response().json
    assert (error["status"], error["outcome"]) == (503, "not_applied" if call[0] == "GET" else "unknown")
    assert "no connection to a leader" in error["detail"]


@pytest.mark.parametrize(("call", "status"), [(LONG_POLL, 304), (QUEUE_POLL, 200), (LOCK, 409), (TAKE, 200)])
def test_wait_outlasts_an_election(
    node: RestNode, loop: MemoryLoop, monkeypatch: pytest.MonkeyPatch, call: Call, status: int
) -> None:
    with start(node, call) as client:
        loop.skip(5)
        with monkeypatch.context() as election:
            cut_off(node, election)
            loop.skip(9)
        loop.skip(35)
        assert not node.is_idle
        assert client.read_response().status == status


@pytest.mark.parametrize("has_own_lease", [False, True])
def test_lock_entry_of_an_ended_wait_is_removed_after_the_outage_unless_its_client_can_resume(
    node: RestNode, loop: MemoryLoop, monkeypatch: pytest.MonkeyPatch, has_own_lease: bool
) -> None:
    """The client with its own lease may hold the lock through another node by then."""
    with Connection(node) as client:
        lease = client.request("POST", "/v1/leases", body=TTL).json["lease"]
    body = json.dumps({"lease": lease}).encode() if has_own_lease else TTL
    with start(node, ("POST", "/v1/locks/door?wait=50s", body)) as client, monkeypatch.context() as outage:
        cut_off(node, outage)
        if not has_own_lease:
            outage.setattr(node.service, "propose_error", NoQuorum("there is no leader"))
        assert client.read_response().status == 503
        loop.skip(60)
    loop.skip(2)
    with Connection(node) as client:
        assert client.request("GET", "/v1/locks/door").json["waiters"] == int(has_own_lease)


def test_stale_long_poll_goes_on_at_a_cut_off_node(
    node: RestNode, loop: MemoryLoop, monkeypatch: pytest.MonkeyPatch
) -> None:
    with start(node, ("GET", "/v1/kv/a?wait=50s&consistency=stale", None)) as client:
        cut_off(node, monkeypatch)
        loop.skip(49)
        assert not node.is_idle
        assert client.read_response().status == 304


def test_short_long_poll_at_a_cut_off_node_says_where_to_resume_instead_of_304(
    node: RestNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    with start(node, ("GET", "/v1/kv/a?wait=2s", None)) as client:
        cut_off(node, monkeypatch)
        reply = client.read_response()
    assert (reply.status, reply.json["since"]) == (503, node.store.revision)


def test_long_poll_returns_a_change_that_its_node_only_learns_of_at_the_end(
    node: RestNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def catch_up(deadline: float, *, by_lease: bool = False) -> None:
        await node.service.propose(encode_put(b"a", b"missed"))

    with start(node, ("GET", "/v1/kv/a?wait=2s", None)) as client:
        monkeypatch.setattr(node.service, "read_barrier", catch_up)
        assert client.read_response().body == b"missed"


@pytest.mark.mostly_slow
@pytest.mark.parametrize("failure", ["cut off", "killed"])
@pytest.mark.parametrize("has_since", [True, False])
def test_forwarded_long_poll_only_moves_to_another_node_if_it_misses_no_change(
    groups: GroupPair, loop: MemoryLoop, monkeypatch: pytest.MonkeyPatch, failure: str, has_since: bool
) -> None:
    groups.move("g2")
    revision = groups.request(groups.home, "PUT", f"/v1/kv/{KEY}", b"old").json["revision"]
    with closing(RestNode(loop)) as twin:
        # A second node of g2, which shares the first one's state but not its faults.
        twin.restart(replace(groups.other.service))
        transport = groups.home.service.other_groups
        assert transport is not None
        send = transport.send
        monkeypatch.setattr(transport, "send", lambda urls, *rest: send([*urls, twin.url], *rest))
        query = f"&since={revision}" if has_since else ""
        poll = groups.send(groups.home, "GET", f"/v1/kv/{KEY}?wait=50s{query}")
        loop.skip(1)
        waiting, healthy = (twin, groups.other) if groups.other.is_idle else (groups.other, twin)
        monkeypatch.setattr(waiting.service.hub, "poll_changes", lambda: None)
        monkeypatch.setattr(waiting.service.hub, "wake_all_with_heartbeat", lambda: None)
        healthy.run(healthy.service.propose(encode_put(KEY.encode(), b"new")))
        if failure == "killed":
            for connection in waiting.connections:
                loop.call(connection.transport.abort)
        else:
            cut_off(waiting, monkeypatch)
        reply = poll.read_response()
    assert reply.status == (200 if has_since else 503)
