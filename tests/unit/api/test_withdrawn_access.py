"""Tests for access that is withdrawn during long waits and streams. ``test_access.py`` tries every route."""

import json
from collections.abc import Iterator
from contextlib import ExitStack, closing
from http.client import IncompleteRead
from math import inf
from pathlib import Path
from typing import Any

import msgpack
import pytest

from raftkv.database.auth.etcd_logins import MAX_TOKEN_IDLE_MS
from raftkv.database.watching import Watch
from raftkv.errors import NoQuorum, TimedOut
from raftkv.server.snapshots.backup import BackupStream
from tests.support.api.accounts import PASSWORD, PASSWORD_HASH, ROLES, ROOT_TOKEN, bearer
from tests.support.api.client import Connection, Reply, encode_http_request, open_streaming_response
from tests.support.api.groups import SHARD, GroupPair
from tests.support.api.node import RestNode
from tests.support.api.paused_call import PausedCall
from tests.support.etcd.stream import GrpcClientStream
from tests.support.virtual_time import MemoryLoop, advance

WATCH = {"create_request": {"key": b"k"}}
PERMISSION_DENIED = b"7"
UNAVAILABLE = b"14"
UNAUTHENTICATED = b"16"


class User:
    """The user "ada", who begins as an administrator, and has a password and a token."""

    def __init__(self, node: RestNode, ttl_s: float | None = None) -> None:
        self._node = node
        self._accounts = node.service.database.accounts
        for role, permissions in ROLES.items():
            node.run(self._accounts.put_role(role, permissions, deadline=inf))
        node.run(self._accounts.put_user("ada", roles=["admin"], password_hash=PASSWORD_HASH, deadline=inf))
        self._record, self.token = node.run(
            self._accounts.create_token("ada", ttl_s=ttl_s, description="", deadline=inf)
        )

    def set_role(self, role: str) -> None:
        self._node.run(self._accounts.put_user("ada", roles=[role], password_hash=None, deadline=inf))

    def withdraw(self, what: str) -> None:
        if what == "role":
            self.set_role("state")
        elif what == "password":
            self._node.run(self._accounts.put_user("ada", roles=None, password_hash="", deadline=inf))
        else:
            self._node.run(self._accounts.delete_token(self._record.id, deadline=inf))

    def log_in(self) -> str:
        with self._node.loop.connect(self._node.port) as socket:
            login = GrpcClientStream(socket, "Authenticate", {"name": "ada", "password": PASSWORD})
            return str(login.next().token)


@pytest.fixture
def secured(loop: MemoryLoop) -> Iterator[RestNode]:
    with closing(RestNode(loop, root_token=ROOT_TOKEN)) as node:
        yield node


def encode_request(line: str, body: Any, token: str) -> bytes:
    method, path = line.split()
    data = json.dumps(body).encode() if isinstance(body, dict) else body
    return encode_http_request(method, path, bearer(token), data)


def start(node: RestNode, line: str, body: Any, token: str) -> Connection:
    """Send a request, and let it run until it waits."""
    client = Connection(node)
    client.send(encode_request(line, body, token))
    node.run(advance(100))
    return client


def call(node: RestNode, line: str, body: Any = None, token: str = ROOT_TOKEN) -> Reply:
    with start(node, line, body, token) as client:
        return client.read_response()


@pytest.mark.mostly_slow
@pytest.mark.parametrize(("what", "status"), [("token", 401), ("role", 403)])
@pytest.mark.parametrize(
    ("line", "body"),
    [
        ("GET /v1/kv/k?wait=30s", None),
        ("GET /v1/queues/q?wait=30s", None),
        ("POST /v1/queues/q/take?wait=30s", {"ttl": "1h"}),
        ("POST /v1/locks/k?wait=30s", {"ttl": "1h"}),
        ("POST /v1/elections/k?wait=30s", {"ttl": "1h"}),
    ],
)
def test_waiting_request_is_refused_and_leaves_nothing_behind(
    secured: RestNode, line: str, body: Any, what: str, status: int
) -> None:
    ada = User(secured)
    lease = call(secured, "POST /v1/leases", {"ttl": "1h"}).json["lease"]
    for kind in ("locks", "elections"):
        assert call(secured, f"POST /v1/{kind}/k", {"lease": lease}).status == 200
    with start(secured, line, body, ada.token) as client:
        ada.withdraw(what)
        call(secured, "PUT /v1/kv/k", b"secret")
        call(secured, "POST /v1/queues/q/jobs", {"value": "secret"})
        call(secured, f"DELETE /v1/leases/{lease}")
        assert client.read_response().status == status
    assert call(secured, "GET /v1/queues/q").json["running"] == 0
    for prefix in (b"\0lock/", b"\0election/"):
        assert not list(secured.store.iter_rows(prefix, prefix + b"\xff"))


@pytest.mark.parametrize("what", ["token", "role"])
def test_refused_etcd_lock_call_leaves_the_queue(secured: RestNode, what: str) -> None:
    ada = User(secured)
    assert call(secured, "POST /v3/lock/lock", {"name": "aw=="}).status == 200
    with start(secured, "POST /v3/lock/lock", {"name": "aw=="}, ada.token) as client:
        assert secured.store.count(b"k/", b"k0") == 2
        ada.withdraw(what)
        assert client.read_response().status != 200
    assert secured.store.count(b"k/", b"k0") == 1


@pytest.mark.parametrize(("role", "status"), [("writer", 201), ("reader", 403)])
def test_demoted_administrator_keeps_what_the_new_role_permits(
    secured: RestNode, role: str, status: int
) -> None:
    ada = User(secured)
    with PausedCall(secured, secured.service.database.admission, "admit") as paused:
        client = start(secured, "PUT /v1/kv/k", b"v", ada.token)
        paused.wait()
        ada.set_role(role)
    with client:
        assert client.read_response().status == status
    assert (secured.store.get(b"k") is not None) == (status == 201)


def test_token_that_expires_before_the_proposal_cannot_write(secured: RestNode) -> None:
    ada = User(secured, ttl_s=1)
    with PausedCall(secured, secured.service.database.admission, "admit") as paused:
        client = start(secured, "PUT /v1/kv/k", b"v", ada.token)
        paused.wait()
        secured.run(advance(3000))
    with client:
        assert client.read_response().json["outcome"] == "not_applied"
    assert secured.store.get(b"k") is None


@pytest.mark.parametrize("what", ["token", "role"])
@pytest.mark.parametrize("line", ["POST /v1/queues/q/take?wait=30s", "POST /v1/elections/k?wait=30s"])
def test_write_that_outlives_its_disconnected_client_is_still_refused(
    secured: RestNode, line: str, what: str
) -> None:
    ada = User(secured)
    lease = call(secured, "POST /v1/leases", {"ttl": "1h"}).json["lease"]
    call(secured, "POST /v1/queues/q/jobs", {"value": "v"})
    with PausedCall(secured, secured.service.database.admission, "admit") as paused:
        with start(secured, line, {"lease": lease}, ada.token):
            paused.wait()
        secured.run(advance(100))
        ada.withdraw(what)
        revision = secured.store.revision
    secured.run(advance(100))
    assert secured.store.revision == revision


def test_anonymous_read_is_refused_if_authentication_is_enabled_meanwhile(loop: MemoryLoop) -> None:
    with closing(RestNode(loop)) as node, start(node, "GET /v1/kv/k?wait=30s", None, "") as client:
        node.run(node.service.database.accounts.set_auth_required(inf))
        call(node, "PUT /v1/kv/k", b"secret", User(node).token)
        assert client.read_response().status == 401


def test_backup_ends_when_its_user_is_demoted(secured: RestNode, monkeypatch: pytest.MonkeyPatch) -> None:
    ada = User(secured)
    monkeypatch.setattr(BackupStream, "throttle", lambda _: advance(1000))
    with open_streaming_response(secured, "/v1/snapshot", bearer(ada.token)) as response:
        ada.withdraw("role")
        with pytest.raises((IncompleteRead, ConnectionError)):
            response.read()


# -- the archive -------------------------------------------------------------------------------------------


@pytest.fixture
def archived(loop: MemoryLoop, tmp_path: Path) -> Iterator[RestNode]:
    """A node on which only the archive has the value of ``k`` at revision 2."""
    with closing(RestNode(loop, root_token=ROOT_TOKEN, archive=tmp_path / "archive")) as node:
        for value in (b"first", b"secret", b"third", b"last"):
            call(node, "PUT /v1/kv/k", value)
        assert node.service.archive is not None
        node.run(node.service.archive.flush())
        node.store.history.compact(node.store.revision)
        yield node


@pytest.mark.mostly_slow
@pytest.mark.parametrize(("what", "status"), [("token", 401), ("role", 403)])
@pytest.mark.parametrize(
    ("path", "wait"),
    [
        ("/v1/kv/k?revision=2", "read_range_at"),
        ("/v1/kv?prefix=k&revision=2", "read_range_at"),
        ("/v1/history?key=k", "read_key_history"),
    ],
)
def test_read_is_refused_if_access_is_withdrawn_while_it_waits_for_the_archive(
    archived: RestNode, path: str, wait: str, what: str, status: int
) -> None:
    ada = User(archived)
    assert b"secret" in call(archived, f"GET {path}", token=ada.token).body
    with PausedCall(archived, archived.service.archive.reader, wait) as paused:
        client = start(archived, f"GET {path}", None, ada.token)
        paused.wait()
        ada.withdraw(what)
    with client:
        assert client.read_response().status == status


@pytest.mark.parametrize(("what", "status"), [("token", UNAUTHENTICATED), ("role", PERMISSION_DENIED)])
@pytest.mark.parametrize("method", ["Range", "RangeStream"])
def test_etcd_read_is_refused_if_access_is_withdrawn_while_it_waits_for_the_archive(
    archived: RestNode, method: str, what: str, status: bytes
) -> None:
    ada = User(archived)
    with archived.loop.connect(archived.port) as socket:
        with PausedCall(archived, archived.service.archive.reader, "read_range_at") as paused:
            stream = GrpcClientStream(socket, method, {"key": b"k", "revision": 2}, token=ada.token)
            paused.wait()
            ada.withdraw(what)
        assert stream.next() is None
        assert stream.metadata[b"grpc-status"] == status


# -- sharded stores ----------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("line", "body"),
    [
        ("POST /v1/shards/calls", msgpack.packb(["accounts"])),
        ("POST /v1/shards/confirm", {"replace": False}),
        (f"PUT /v1/moves/{SHARD}", {"to": "g2"}),
    ],
)
def test_administrator_who_is_demoted_during_an_upload_cannot_manage_shards(
    loop: MemoryLoop, line: str, body: Any
) -> None:
    with closing(GroupPair(loop, ROOT_TOKEN)) as groups, Connection(groups.home) as client:
        ada = User(groups.home)
        data = encode_request(line, body, ada.token)
        client.send(data[:-1])
        loop.run(advance(100))
        ada.withdraw("role")
        client.send(data[-1:])
        assert client.read_response().status == 403


def test_shard_table_is_unchanged_after_a_demotion_during_the_read_barrier(loop: MemoryLoop) -> None:
    with closing(GroupPair(loop, ROOT_TOKEN)) as groups:
        ada = User(groups.home)
        table = groups.home.service.database.sharding.table
        with PausedCall(groups.home, groups.home.service, "read_barrier") as paused:
            client = start(groups.home, f"PUT /v1/moves/{SHARD}", {"to": "g2"}, ada.token)
            paused.wait()
            ada.withdraw("role")
        with client:
            assert client.read_response().status == 403
        assert groups.home.service.database.sharding.table == table


@pytest.mark.parametrize("has_quorum", [True, False])
def test_waiting_take_follows_its_shard_only_with_a_new_confirmation(
    loop: MemoryLoop, has_quorum: bool
) -> None:
    with closing(GroupPair(loop, ROOT_TOKEN)) as groups:
        ada = User(groups.home)
        loop.run(groups.home.service.database.copy_accounts_to_groups(inf))
        service = groups.home.service
        with start(
            groups.home, "POST /v1/queues/k/take?wait=30s&timeout=2s", {"ttl": "1h"}, ada.token
        ) as client:
            loop.run(advance(10_000))
            barrier = service.read_barrier
            timeouts_s = []

            async def confirm(deadline: float) -> None:
                timeouts_s.append(deadline - loop.time())
                if not has_quorum:
                    raise NoQuorum("partitioned")
                await barrier(deadline)

            # The move's own barriers mustn't count as a confirmation.
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(service, "staleness_upper_bound_ms", lambda: 0 if timeouts_s else None)
                patch.setattr(service.database.accounts, "catch_up", confirm)
                groups.move("g2")
                call(groups.other, "POST /v1/queues/k/jobs", {"value": "v"})
                assert client.read_response().status == (200 if has_quorum else 503)
            assert min(timeouts_s) > 1


def test_administrator_who_demotes_herself_gets_the_result_once_all_groups_have_it(loop: MemoryLoop) -> None:
    with closing(GroupPair(loop, ROOT_TOKEN)) as groups:
        reply = call(groups.home, "PUT /v1/users/ada", {"roles": ["state"]}, User(groups.home).token)
        assert reply.status == 200
        assert "unconfirmed_groups" not in reply.json
        copy = groups.other.service.database.accounts.get_user("ada")
        assert copy is not None
        assert copy.roles == ("state",)


# -- etcd's watch streams ----------------------------------------------------------------------------------


@pytest.mark.parametrize("has_watch", [True, False])
@pytest.mark.parametrize("what", ["token", "password"])
def test_watch_stream_ends_with_unauthenticated_when_credentials_are_revoked(
    secured: RestNode, what: str, has_watch: bool
) -> None:
    ada = User(secured)
    token = ada.token if what == "token" else ada.log_in()
    with secured.loop.connect(secured.port) as socket:
        stream = GrpcClientStream(
            socket, "Watch", WATCH if has_watch else {"progress_request": {}}, token=token
        )
        assert stream.next().created == has_watch
        ada.withdraw(what)
        assert stream.next() is None
        assert stream.metadata[b"grpc-status"] == UNAUTHENTICATED


def test_watch_stream_survives_an_expired_login_and_the_loss_of_one_permission(secured: RestNode) -> None:
    ada = User(secured)
    with secured.loop.connect(secured.port) as socket:
        stream = GrpcClientStream(socket, "Watch", WATCH, token=ada.log_in())
        kept = stream.next().watch_id
        stream.send({"create_request": {"key": b"x"}})
        lost = stream.next().watch_id
        secured.service.time_ms += MAX_TOKEN_IDLE_MS + 1
        ada.set_role("watcher")
        cancellation = stream.next()
        assert (cancellation.watch_id, cancellation.canceled) == (lost, True)
        secured.run(advance(2000))
        call(secured, "PUT /v1/kv/k", b"v")
        change = stream.next()
        assert (change.watch_id, len(change.events)) == (kept, 1)


def test_watcher_that_has_lost_its_permission_gets_no_delivery_that_others_share(secured: RestNode) -> None:
    ada = User(secured)
    with ExitStack() as stack:
        *others, lost = streams = [
            GrpcClientStream(
                stack.enter_context(secured.loop.connect(secured.port)),
                "Watch",
                {"create_request": {"key": b"x"}},
                token=token,
            )
            for token in (ROOT_TOKEN, ROOT_TOKEN, ada.token)
        ]
        assert all(stream.next().created for stream in streams)
        ada.set_role("watcher")
        call(secured, "PUT /v1/kv/x", b"v")
        assert all(stream.next().events for stream in others)
        message = lost.next()
        assert (message.canceled, list(message.events)) == (True, [])


def test_watch_stream_that_has_lost_a_permission_still_ends_with_a_retryable_error(
    secured: RestNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def time_out(*_: object, **__: object) -> None:
        raise TimedOut("the archive isn't ready")

    ada = User(secured)
    with secured.loop.connect(secured.port) as socket:
        stream = GrpcClientStream(socket, "Watch", WATCH, token=ada.token, hasleader="true")
        assert stream.next().created
        stream.send({"create_request": {"key": b"x"}})
        assert stream.next().created
        ada.set_role("watcher")
        assert stream.next().canceled
        monkeypatch.setattr(Watch, "prefetch_from_archive", time_out)
        call(secured, "PUT /v1/kv/k", b"v")
        secured.run(advance(60_000))
        assert stream.next() is None
        assert stream.metadata[b"grpc-status"] == UNAVAILABLE
