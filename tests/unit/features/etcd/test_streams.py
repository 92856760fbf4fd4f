"""Tests for long-running etcd calls and streams during outages, backpressure, shutdown and auth changes.

They must stay open whenever etcd's do, because many clients never resume them.
"""

import json
from base64 import b64encode
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, patch

import pytest

from raftkv.api.http.memory_reservation import RequestMemoryTracker
from raftkv.consensus.types import NodeId
from raftkv.database.auth import passwords
from raftkv.database.auth.etcd_logins import MAX_TOKEN_IDLE_MS
from raftkv.database.database import NodeDatabase
from raftkv.database.watching import Watch
from raftkv.errors import NoQuorum, TooManyRequests
from raftkv.features.etcd.api import watch
from raftkv.state_machine.commands.operations import Put
from tests.support.api.call_socket import HANDSHAKE
from tests.support.api.client import Connection, open_streaming_response
from tests.support.api.node import FakeService, RestNode
from tests.support.archive.archived_machine import ArchivedMachine, start_backfill
from tests.support.etcd.servers import GatewayClient
from tests.support.etcd.stream import GrpcClientStream
from tests.support.state_machine.harness import copy_via_snapshot
from tests.support.virtual_time import MemoryLoop
from tools.harness.encoded import encode_put

MIB = 1 << 20
WATCH = {"create_request": {"key": b"k"}}
over_json_and_grpc = pytest.mark.parametrize("over_grpc", [False, True])


Call = Callable[..., GrpcClientStream]


@pytest.fixture
def call(loop: MemoryLoop, node: RestNode, gateway: GatewayClient) -> Iterator[Call]:
    with ExitStack() as stack:
        yield lambda *given, **more: GrpcClientStream(
            stack.enter_context(loop.connect(node.port)), *given, **more
        )


@contextmanager
def watching(node: RestNode, gateway: GatewayClient, over_grpc: bool) -> Iterator[Callable[[], list[int]]]:
    """Yields a function that returns the revisions in the next message of a watch."""
    if over_grpc:
        with node.loop.connect(node.port) as socket:
            stream = GrpcClientStream(socket, "Watch", WATCH, token=gateway.token)
            assert stream.next().created
            yield lambda: [event.kv.mod_revision for event in stream.next().events]
    else:
        with gateway.open("watch", WATCH) as response:
            assert json.loads(response.readline())["result"]["created"]
            yield lambda: [
                int(event["kv"]["mod_revision"])
                for event in json.loads(response.readline())["result"]["events"]
            ]


def put(node: RestNode, size_bytes: int = 1) -> int:
    node.run(node.service.propose(encode_put(b"k", bytes(size_bytes))))
    return node.store.revision


@contextmanager
def outage(node: RestNode, staleness_ms: float | None = 60_000) -> Iterator[None]:
    service = node.service
    service.staleness = staleness_ms
    service.barrier_error = NoQuorum("there is no leader")
    yield
    service.staleness = 0
    service.barrier_error = None


def join_queue(
    node: RestNode, gateway: GatewayClient, call: Call, name: str, **metadata: str
) -> GrpcClientStream:
    """The key job/1 holds the lock, and the returned call waits with job/2."""
    for lease in (1, 2):
        gateway.call("lease/grant", ID=lease, TTL=600)
    gateway.call("lock/lock", name=b"job", lease=1)
    waiter = call(name, {"name": b"job", "lease": 2}, **metadata)
    node.wait(lambda: len(node.service.hub) == 2)
    return waiter


# -- without a quorum --------------------------------------------------------------------------------------


@over_json_and_grpc
def test_watch_delivers_events_after_quorum_outage(
    loop: MemoryLoop, node: RestNode, gateway: GatewayClient, over_grpc: bool
) -> None:
    with watching(node, gateway, over_grpc) as revisions:
        with outage(node):
            loop.skip(100)
        revision = put(node)
        assert revisions() == [revision]


@pytest.mark.parametrize("staleness_ms", [100, 60_000])
def test_watches_can_be_created_and_cancelled_without_quorum(
    node: RestNode, call: Call, staleness_ms: float
) -> None:
    with outage(node, staleness_ms):
        stream = call("Watch", WATCH)
        stream.send(WATCH)
        stream.send({"cancel_request": {"watch_id": 1}})
        assert (stream.next().created, stream.next().created, stream.next().canceled) == (True, True, True)
    put(node)
    assert stream.next().events


def test_watch_requiring_leader_is_closed_on_node_that_never_had_leader(
    loop: MemoryLoop, node: RestNode, call: Call
) -> None:
    """The node restarted while partitioned. The client requested an error, so it can try another node."""
    with outage(node, staleness_ms=None):
        stream = call("Watch", WATCH, hasleader="true")
        assert stream.next().created
        loop.skip(5)
        assert not len(node.service.hub)
    assert stream.next() is None


@pytest.mark.parametrize(("leader", "code"), [(None, "no_quorum"), ("n2", "timeout")])
def test_rejected_watch_counts_as_timeout_if_leader_is_known_else_as_no_quorum(
    node: RestNode, call: Call, leader: NodeId | None, code: str
) -> None:
    node.service.leader = leader
    with outage(node):
        assert call("Watch", WATCH, hasleader="true").next() is None
    assert node.service.metrics.errors == {code: 1}


def test_lock_released_during_quorum_outage_is_granted_after_recovery(
    loop: MemoryLoop, node: RestNode, gateway: GatewayClient, call: Call
) -> None:
    waiter = join_queue(node, gateway, call, "Lock", hasleader="true")
    with outage(node):
        gateway.call("lock/unlock", key=b"job/1")
        loop.skip(20)
    assert waiter.next().key == b"job/2"


def test_lock_call_succeeds_after_transient_read_overload(
    loop: MemoryLoop, node: RestNode, gateway: GatewayClient, call: Call
) -> None:
    """The caller is first in the queue, so an error would hide that it holds the lock."""
    waiter = join_queue(node, gateway, call, "Lock")
    node.service.barrier_error = TooManyRequests("too many reads are waiting")
    gateway.call("lock/unlock", key=b"job/1")
    loop.skip(1)
    node.service.barrier_error = None
    assert waiter.next().key == b"job/2"


def test_put_and_keepalive_use_7_second_quorum_timeout(
    node: RestNode, gateway: GatewayClient, call: Call
) -> None:
    node.service.timeouts_ms.clear()
    call("Put", {"key": b"k"}).next()
    gateway.call("kv/put", key=b"k")
    call("LeaseKeepAlive", {"ID": 1}).next()
    assert node.service.timeouts_ms == [7_000] * 3


# -- clients that don't read -------------------------------------------------------------------------------


@pytest.mark.mostly_slow
@over_json_and_grpc
@pytest.mark.parametrize(("count", "size_bytes"), [(1, 100_000), (60, 10_000), (4, 300_000)])
def test_paused_watcher_receives_all_events_after_resuming_reads(
    *, loop: MemoryLoop, node: RestNode, gateway: GatewayClient, over_grpc: bool, count: int, size_bytes: int
) -> None:
    with watching(node, gateway, over_grpc) as revisions:
        written = [put(node, size_bytes) for _ in range(count)]
        loop.skip(100)
        received: list[int] = []
        while len(received) < count:
            received += revisions()
        assert received == written


@over_json_and_grpc
def test_paused_watcher_does_not_block_large_read_and_survives_memory_pressure(
    loop: MemoryLoop, node: RestNode, gateway: GatewayClient, over_grpc: bool
) -> None:
    pool = node.budget.client_pool
    with watching(node, gateway, over_grpc) as revisions:
        revision = put(node, MIB)
        node.wait(lambda: pool.reserved_bytes)
        node.run((large_read := RequestMemoryTracker(node.budget)).wait_and_reserve(pool.limit_bytes))
        loop.call(node.budget.adjust_used_bytes, 1 << 30)
        loop.skip(5)
        loop.call(node.budget.adjust_used_bytes, -1 << 30)
        loop.call(large_read.release_all)
        assert revisions() == [revision]


@over_json_and_grpc
@pytest.mark.parametrize("node", [{"max_buffer_bytes": 10 * MIB}], indirect=True)
def test_paused_watchers_beyond_paused_stream_memory_limit_are_closed(
    loop: MemoryLoop, node: RestNode, gateway: GatewayClient, over_grpc: bool
) -> None:
    with ExitStack() as stack:
        for _ in range(4):
            stack.enter_context(watching(node, gateway, over_grpc))
        put(node, 900_000)
        loop.skip(40)
        assert len(node.service.hub) == 2


@pytest.mark.parametrize("node", [{"max_buffer_bytes": MIB // 2}], indirect=True)
def test_stalled_connections_lose_watches_when_buffered_events_exceed_memory_limit(
    loop: MemoryLoop, node: RestNode, call: Call
) -> None:
    """No handler waits for these clients: each has less than 64 KiB left to read."""
    for _ in range(4):
        assert call("Watch", WATCH).next().created
    put(node, 115_000)
    loop.skip(40)
    assert len(node.service.hub) == 2


@pytest.mark.parametrize("node", [{"max_buffer_bytes": 2 * MIB}], indirect=True)
def test_paused_stream_is_closed_when_queued_requests_exceed_memory_limit(
    loop: MemoryLoop, node: RestNode, call: Call
) -> None:
    """Otherwise, a few such streams would permanently exhaust the memory budget."""
    stream = call("Watch", WATCH)
    assert stream.next().created
    put(node, 150_000)
    loop.skip(20)
    assert len(node.service.hub) == 1
    for _ in range(120):
        stream.send({"create_request": {"key": bytes(4_000)}})
    loop.skip(20)
    assert (len(node.service.hub), node.budget.paused_stream_bytes) == (0, 0)


def test_value_held_by_paused_observer_counts_as_paused_stream_memory(
    loop: MemoryLoop, node: RestNode, gateway: GatewayClient, call: Call
) -> None:
    gateway.call("kv/put", key=b"job/1", value=bytes(500_000))
    call("Observe", {"name": b"job"})
    loop.skip(20)
    assert node.budget.paused_stream_bytes > 500_000


@pytest.fixture
def other(loop: MemoryLoop, tmp_path: Path) -> Iterator[ArchivedMachine]:
    """Another member, which has two versions of ``k`` in its archive."""
    other = ArchivedMachine(tmp_path / "other")
    other.run(Put(b"k", b"old"), Put(b"k", b"new"))
    yield other
    other.file.close()


@pytest.fixture
def newcomer(loop: MemoryLoop, other: ArchivedMachine, tmp_path: Path) -> Iterator[RestNode]:
    """A node that got a snapshot from ``other``, and has since dropped the history from its memory."""
    node = RestNode(loop)
    node.restart(
        FakeService(copy_via_snapshot(other.machine), cluster_id="cluster", archive_path=tmp_path / "own")
    )
    node.store.history.compact(node.store.revision)
    yield node
    node.close()


@pytest.mark.parametrize("first", [1, 2])
def test_watch_from_old_revision_waits_for_history_backfill(
    loop: MemoryLoop, newcomer: RestNode, other: ArchivedMachine, first: int
) -> None:
    with loop.connect(newcomer.port) as socket:
        stream = GrpcClientStream(
            socket, "Watch", {"create_request": {"key": b"k", "start_revision": first, "prev_kv": True}}
        )
        assert stream.next().created
        loop.skip(10)
        backfill = loop.call(start_backfill, newcomer.service, other)
        values = [(event.prev_kv.value, event.kv.value) for event in stream.next().events]
    loop.call(backfill.cancel)
    assert values == [(b"", b"old"), (b"old", b"new")][first - 1 :]


@pytest.mark.parametrize("has_begun", [False, True])
def test_rest_watch_reports_pending_backfill_instead_of_compaction(
    newcomer: RestNode, monkeypatch: pytest.MonkeyPatch, has_begun: bool
) -> None:
    """After a ``compacted`` error, the client wouldn't try another node."""
    if has_begun:
        monkeypatch.setattr(NodeDatabase, "require_history_after", AsyncMock())
    with open_streaming_response(newcomer, "/v1/watch?key=k&from=1") as reply:
        body = reply.read()
    assert reply.status == (200 if has_begun else 504)
    assert (b"still fetching" in body, b"compacted" in body) == (True, False)


def test_progress_request_is_ignored_until_node_catches_up_with_all_watches(
    node: RestNode, call: Call
) -> None:
    seen = put(node) + 1
    stream = call("Watch", {"create_request": {"key": b"k", "start_revision": seen + 1}})
    stream.send({"progress_request": {}})
    stream.send({"create_request": {"key": b"other"}})
    assert (stream.next().created, stream.next().created) == (True, True)
    put(node)
    stream.send({"progress_request": {}})
    progress = stream.next()
    assert (progress.watch_id, progress.header.revision) == (-1, seen)


@pytest.fixture
def blocked(loop: MemoryLoop, tmp_path: Path) -> Iterator[RestNode]:
    """A node whose archive is blocked until its next write. Only the archive has old versions of ``k``."""
    other = ArchivedMachine(tmp_path / "archive")
    other.run(Put(b"k", b"old"), Put(b"k", b"new"))
    other.trim()
    node = RestNode(loop)
    node.run(other.archive.close())
    node.restart(
        FakeService(copy_via_snapshot(other.machine), cluster_id="cluster", archive_path=other.file.path)
    )
    assert node.service.archive is not None
    node.run(node.service.archive.flush())
    node.service.archive.error_guard.blocked_reason = "it is locked"
    yield node
    node.close()


OLD_VERSIONS = {"create_request": {"key": b"k", "start_revision": 1}}


@pytest.mark.parametrize(("hasleader", "blocked_s"), [("false", 600), ("true", 20)])
def test_watch_delivers_old_events_once_locked_archive_becomes_readable(
    loop: MemoryLoop, blocked: RestNode, hasleader: str, blocked_s: int
) -> None:
    assert blocked.service.archive is not None
    with loop.connect(blocked.port) as socket:
        stream = GrpcClientStream(socket, "Watch", OLD_VERSIONS, hasleader=hasleader)
        assert stream.next().created
        loop.skip(blocked_s)
        blocked.run(blocked.service.archive.flush())
        assert [event.kv.value for event in stream.next().events] == [b"old", b"new"]


def test_watch_requiring_leader_fails_as_unavailable_if_archive_stays_locked(
    loop: MemoryLoop, blocked: RestNode
) -> None:
    with loop.connect(blocked.port) as socket:
        stream = GrpcClientStream(socket, "Watch", OLD_VERSIONS, hasleader="true")
        assert stream.next().created
        loop.skip(31)
        assert [code for *_, code in blocked.service.metrics.etcd_calls] == ["Unavailable"]
        assert stream.next() is None


def test_watch_waiting_for_archive_does_not_block_new_watch_on_same_stream(
    loop: MemoryLoop, blocked: RestNode
) -> None:
    with loop.connect(blocked.port) as socket:
        stream = GrpcClientStream(socket, "Watch", OLD_VERSIONS)
        assert stream.next().created
        stream.send({"progress_request": {}})
        loop.skip(1)
        stream.send({"create_request": {"key": b"other"}})

        # A progress response would arrive first, and would be wrong.
        assert stream.next().created


@pytest.mark.parametrize("has_begun", [False, True])
def test_rest_watch_reports_locked_archive_instead_of_compaction(
    blocked: RestNode, monkeypatch: pytest.MonkeyPatch, has_begun: bool
) -> None:
    if has_begun:
        monkeypatch.setattr(NodeDatabase, "require_history_after", AsyncMock())
    with open_streaming_response(blocked, "/v1/watch?key=k&from=1") as reply:
        body = reply.read()
    assert reply.status == (200 if has_begun else 504)
    assert (b"because it is locked" in body, b"compacted" in body) == (True, False)


def test_watch_awaiting_backfill_still_delivers_event_at_compaction_revision(
    loop: MemoryLoop, node: RestNode, gateway: GatewayClient, call: Call, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node gets a snapshot just after it has created the watch."""
    written = [put(node), put(node)]
    gateway.call("kv/compaction", revision=written[0])
    with monkeypatch.context() as patch:
        patch.setattr(Watch, "is_awaiting_backfill", True)
        stream = call("Watch", {"create_request": {"key": b"k", "start_revision": written[0]}})
        assert stream.next().created
        loop.skip(1)
    assert [event.kv.mod_revision for event in stream.next().events] == written
    revision = put(node)
    assert [event.kv.mod_revision for event in stream.next().events] == [revision]


def test_lagging_election_observer_skips_to_latest_value_after_compaction(
    node: RestNode, gateway: GatewayClient, call: Call
) -> None:
    gateway.call("kv/put", key=b"job/1", value=b"first")
    observer = call("Observe", {"name": b"job"})
    assert observer.next().kv.value == b"first"
    for value in (bytes(200_000), b"compacted", b"compacted too", b"last"):
        gateway.call("kv/put", key=b"job/1", value=value)
    gateway.call("kv/compaction", revision=node.store.revision)
    assert [observer.next().kv.value for _ in range(2)] == [bytes(200_000), b"last"]


# -- graceful shutdown -------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", ["Lock", "Campaign"])
def test_graceful_shutdown_ends_lock_wait_and_deletes_queue_key(
    node: RestNode, gateway: GatewayClient, call: Call, name: str
) -> None:
    waiter = join_queue(node, gateway, call, name)
    node.drain(5).result()
    assert len(node.store) == 1
    assert waiter.next() is None


def test_lock_call_at_head_of_queue_succeeds_during_graceful_shutdown(
    node: RestNode, gateway: GatewayClient, call: Call
) -> None:
    waiter = join_queue(node, gateway, call, "Lock")
    with outage(node):
        gateway.call("lock/unlock", key=b"job/1")
    node.drain(5).result()
    assert waiter.next().key == b"job/2"


@over_json_and_grpc
def test_graceful_shutdown_closes_paused_watcher_and_frees_memory(
    loop: MemoryLoop, node: RestNode, gateway: GatewayClient, over_grpc: bool
) -> None:
    with watching(node, gateway, over_grpc):
        put(node, MIB)
        node.wait(lambda: node.budget.paused_stream_bytes)
        node.drain(5).result()
        assert (len(node.service.hub), node.budget.paused_stream_bytes) == (0, 0)


# -- logins ------------------------------------------------------------------------------------------------


@pytest.fixture
def log_in(gateway: GatewayClient, monkeypatch: pytest.MonkeyPatch) -> Callable[..., Any]:
    monkeypatch.setattr(passwords, "_SCRYPT_N", 2)
    gateway.call("auth/user/add", name="root", password="right")
    gateway.call("auth/user/grant", user="root", role="root")
    gateway.call("auth/enable")
    return partial(gateway.call, "auth/authenticate", name="root")


def test_watch_keeps_delivering_after_auth_token_expires(
    node: RestNode, gateway: GatewayClient, log_in: Callable[..., Any]
) -> None:
    gateway.token = log_in(password="right")["token"]
    with watching(node, gateway, over_grpc=False) as revisions:
        node.service.time_ms += MAX_TOKEN_IDLE_MS + 1
        assert "invalid auth token" in gateway.call("kv/range", key=b"k")["message"]
        revision = put(node)
        assert revisions() == [revision]


@over_json_and_grpc
def test_password_change_closes_paused_watcher_and_frees_memory(
    loop: MemoryLoop, node: RestNode, gateway: GatewayClient, log_in: Callable[..., Any], over_grpc: bool
) -> None:
    """Otherwise, an operator couldn't reclaim the watcher's memory and connection."""
    gateway.token = log_in(password="right")["token"]
    with watching(node, gateway, over_grpc):
        put(node, MIB)
        node.wait(lambda: node.budget.paused_stream_bytes)
        gateway.call("auth/user/changepw", name="root", password="other")
        loop.skip(40)
        assert (len(node.service.hub), node.budget.paused_stream_bytes, node.budget.used_bytes) == (0, 0, 0)


@pytest.mark.mostly_slow
@pytest.mark.parametrize("name", ["Lock", "Campaign"])
@pytest.mark.parametrize("is_repeated", [False, True])
def test_lock_call_losing_permission_fails_and_deletes_queue_key_unless_key_preexisted(
    *,
    node: RestNode,
    gateway: GatewayClient,
    call: Call,
    log_in: Callable[..., Any],
    name: str,
    is_repeated: bool,
) -> None:
    """The key of an earlier call stays, because that call may have acquired the lock."""
    gateway.token = log_in(password="right")["token"]
    gateway.call("auth/role/add", name="jobs")
    gateway.call("auth/role/grant", name="jobs", perm={"permType": 2, "key": b"job/", "range_end": b"job0"})
    gateway.call("auth/user/add", name="worker", password="right")
    gateway.call("auth/user/grant", user="worker", role="jobs")
    token = log_in(name="worker", password="right")["token"]
    gateway.call("lease/grant", ID=1, TTL=600)
    # A lease without keys serves only its own user.
    assert call("LeaseGrant", {"ID": 2, "TTL": 600}, token=token).next() is not None
    gateway.call("lock/lock", name=b"job", lease=1)
    if is_repeated:
        gateway.call("kv/put", key=b"job/2", value=b"earlier", lease=2)
    waiter = call(name, {"name": b"job", "lease": 2}, token=token)
    node.wait(lambda: len(node.service.hub) == 2)
    with outage(node, staleness_ms=0):
        gateway.call("lock/unlock", key=b"job/1")
    gateway.call("auth/role/revoke", role="jobs", key=b"job/", range_end=b"job0")
    assert waiter.next() is None
    assert ("kvs" in gateway.call("kv/range", key=b"job/2")) == is_repeated


def test_login_throttling_also_rejects_cached_correct_password(
    loop: MemoryLoop, node: RestNode, log_in: Callable[..., Any]
) -> None:
    def rest_status() -> int:
        with Connection(node) as client:
            header = "Authorization", f"Basic {b64encode(b'root:right').decode()}"
            return client.request("GET", "/v1/kv/k", [header]).status

    assert ("token" in log_in(password="right"), rest_status()) == (True, 404)
    for number in range(10):
        assert "authentication failed" in log_in(password=str(number))["message"]
    assert ("token" in log_in(password="right"), rest_status()) == (False, 429)
    loop.skip(60)
    assert ("token" in log_in(password="right"), rest_status()) == (True, 404)


# -- many watchers -----------------------------------------------------------------------------------------


def test_watches_of_same_keys_share_a_message_only_if_all_options_match(
    node: RestNode, gateway: GatewayClient, call: Call
) -> None:
    put(node)
    options = [{"watch_id": 1}, {"watch_id": 2}, {"prev_kv": True}, {"filters": ["NOPUT"]}]
    streams = [call("Watch", {"create_request": {"key": b"k", **option}}) for option in options]
    assert all(stream.next().created for stream in streams)
    first, second, with_previous, without_puts = streams
    with (
        watching(node, gateway, over_grpc=False) as json_revisions,
        patch.object(watch, "_encode_events", wraps=watch._encode_events) as encode,
    ):
        revision = put(node)
        messages = [stream.next() for stream in (first, second, with_previous)]
        assert json_revisions() == [revision]
    assert encode.call_count == 3
    assert [(message.watch_id, message.events[0].HasField("prev_kv")) for message in messages] == [
        (1, False),
        (2, False),
        (0, True),
    ]
    assert messages[0].events == messages[1].events
    gateway.call("kv/deleterange", key=b"k")
    assert [event.kv.mod_revision for event in without_puts.next().events] == [revision + 1]


@pytest.mark.parametrize("is_requested", [True, False])
def test_progress_notification_does_not_overtake_changes_that_a_rest_holds_back(
    node: RestNode, call: Call, is_requested: bool
) -> None:
    node.service.make_watchers_rest_forever()
    stream = call("Watch", {"create_request": {"key": b"k", "progress_notify": True}})
    assert stream.next().created
    put(node)
    assert stream.next().events
    held_back = [put(node), put(node)]

    async def send_heartbeat() -> None:
        node.service.hub.wake_all_with_heartbeat()

    if is_requested:
        stream.send({"progress_request": {}})
    else:
        node.run(send_heartbeat())
    assert [event.kv.mod_revision for event in stream.next().events] == held_back


@pytest.mark.parametrize(
    ("path", "status"), [("lease/keepalive", 405), ("watch", 101), ("election/observe", 101)]
)
def test_only_streams_that_read_accept_websocket(node: RestNode, path: str, status: int) -> None:
    with Connection(node) as connection:
        assert connection.request("GET", f"/v3/{path}", HANDSHAKE.items()).status == status
