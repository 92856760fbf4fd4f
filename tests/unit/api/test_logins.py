"""Credentials: how they are checked, remembered and withdrawn."""

from __future__ import annotations

from collections.abc import Iterator
from math import inf
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from raftkv.base.certificate_names import NODE_URI, get_common_name
from raftkv.database.auth import passwords
from raftkv.database.auth.accounts import AccountStore as Stored
from raftkv.database.auth.permissions import Action, Permission
from raftkv.errors import NoQuorum, TooManyLogins
from raftkv.state_machine.store.locks import LOCK, LockId, LockQueue
from tests.support.api.accounts import HASHED, PASSWORD, ROOT_TOKEN, Accounts, basic, bearer, create_accounts
from tests.support.api.client import Connection, Headers, request_bytes
from tests.support.api.node import RestNode
from tests.support.api.random_requests import BODIES, HEADERS, METHODS, PATHS, QUERIES, check
from tests.support.api.stream import Stream
from tests.support.scale import examples
from tests.support.virtual_time import MemoryLoop


@pytest.fixture
def secured(loop: MemoryLoop) -> Iterator[RestNode]:
    node = RestNode(loop, root_token=ROOT_TOKEN)
    node.store.put(b"k", b"v", None)
    yield node
    node.close()


@pytest.fixture
def accounts(secured: RestNode) -> Accounts:
    return create_accounts(secured)


@pytest.fixture
def client(secured: RestNode) -> Iterator[Connection]:
    with Connection(secured) as connection:
        yield connection


def stored(node: RestNode) -> Stored:
    return node.service.database.accounts


def get(client: Connection, headers: Headers) -> int:
    return client.request("GET", "/v1/kv/k", headers).status


def test_a_deleted_token_ends_at_once(secured: RestNode, client: Connection, accounts: Accounts) -> None:
    reader = accounts.headers["reader"]
    for _ in range(3):
        assert get(client, reader) == 200
    (token,) = (each for each in stored(secured).iter_tokens() if each.user == "reader")
    secured.run(stored(secured).delete_token(token.id, deadline=inf))
    for _ in range(2):
        assert get(client, reader) == 401


def test_a_role_is_changed_at_once(secured: RestNode, client: Connection, accounts: Accounts) -> None:
    reader = accounts.headers["reader"]
    for _ in range(3):
        assert get(client, reader) == 200
    secured.run(stored(secured).put_role("reader", [], deadline=inf))
    assert get(client, reader) == 403
    everything = [Permission(frozenset({Action.READ}))]
    secured.run(stored(secured).put_role("reader", everything, deadline=inf))
    assert get(client, reader) == 200


def test_a_new_role_is_not_given_to_users_of_a_deleted_one(
    secured: RestNode, client: Connection, accounts: Accounts
) -> None:
    permissions = [Permission(frozenset({Action.READ}))]
    assert secured.run(stored(secured).delete_role("reader", deadline=inf))
    assert not secured.run(stored(secured).delete_role("reader", deadline=inf))
    secured.run(stored(secured).put_role("reader", permissions, deadline=inf))
    assert get(client, accounts.headers["reader"]) == 403
    assert get(client, basic("reader", PASSWORD)) == 403, "the rest of the user stays as it was"
    secured.run(stored(secured).put_user("reader", roles=["reader"], password_hash=None, deadline=inf))
    assert get(client, accounts.headers["reader"]) == 200


def test_a_watch_ends_with_the_permission(secured: RestNode, accounts: Accounts) -> None:
    """... and shows nothing that happens afterwards."""
    stream = Stream(secured, "?key=k", accounts.headers["watcher"])
    assert stream.status == 200
    assert stream.event()["event"] == "progress"
    with Connection(secured) as client:
        client.request("PUT", "/v1/kv/k", accounts.headers["writer"], b"seen")
        assert stream.event()["value"] == "seen"
        secured.run(stored(secured).delete_user("watcher", deadline=inf))
        client.request("PUT", "/v1/kv/k", accounts.headers["writer"], b"hidden")
    events = []
    while chunk := stream.chunk():
        events.append(chunk.decode())
    assert "hidden" not in "".join(events)
    assert "no longer valid" in events[-1]
    stream.close()


def test_a_wait_for_a_lock_ends_with_the_permission(
    secured: RestNode, client: Connection, accounts: Accounts
) -> None:
    writer = accounts.headers["writer"]
    body = b'{"ttl": "10s", "value": "me"}'
    queue = LockId(LOCK, b"k")
    assert client.request("POST", "/v1/locks/k", accounts.headers["everywhere"], body).status == 200
    refused = client.request("POST", "/v1/locks/k", writer, body)
    assert (refused.status, refused.json["holder"]) == (409, None), "only readers may see it"
    assert "me" not in refused.json["detail"]
    retried = [*writer, ("Idempotency-Key", "x")]  # its place would stay if the node stopped
    client.send(request_bytes("POST", "/v1/locks/k?wait=60s", retried, body))
    secured.wait(lambda: len(list(LockQueue(secured.store, queue))) == 2)
    secured.run(stored(secured).put_role("writer", [], deadline=inf))
    assert client.reply("POST").status == 403
    secured.wait(lambda: len(list(LockQueue(secured.store, queue))) == 1)


def test_passwords(
    client: Connection, secured: RestNode, accounts: Accounts, monkeypatch: pytest.MonkeyPatch
) -> None:
    checks: list[str] = []
    matches = passwords.verify_password

    def counted(password: str, hashed: str) -> bool:
        checks.append(password)
        return matches(password, hashed)

    monkeypatch.setattr(passwords, "verify_password", counted)
    monkeypatch.setattr(passwords, "_DUMMY_HASH", HASHED)
    for _ in range(3):
        assert get(client, basic("reader", PASSWORD)) == 200
    assert len(checks) == 1, "a client pays once"
    for user, password in (
        ("reader", "wrong"),
        ("nobody", PASSWORD),
        ("root", ""),
        ("", ""),
        ("x" * 999, ""),
    ):
        assert get(client, basic(user, password)) == 401
    hashed = passwords.hash_password("new one")
    secured.run(stored(secured).put_user("reader", roles=None, password_hash=hashed, deadline=inf))
    assert get(client, basic("reader", PASSWORD)) == 401
    assert get(client, basic("reader", "new one")) == 200
    secured.run(stored(secured).put_user("reader", roles=None, password_hash="", deadline=inf))
    assert get(client, basic("reader", "new one")) == 401


def test_a_token_is_a_password_of_its_user(secured: RestNode, client: Connection, accounts: Accounts) -> None:
    token = accounts.headers["everywhere"][0][1].removeprefix("Bearer ")
    own = basic("everywhere", token)
    assert [get(client, own), get(client, basic("root", ROOT_TOKEN))] == [200, 200]
    assert client.request("PUT", "/v1/kv/new", own, b"v").status == 201
    assert client.request("GET", "/v1/users", own).status == 403
    assert [get(client, basic("admin", token)), get(client, basic("admin", ROOT_TOKEN))] == [401, 401]
    secured.run(stored(secured).delete_token(token.partition("~")[2].rpartition("~")[0], deadline=inf))
    assert get(client, own) == 401


def test_the_root_token_as_a_password_needs_no_quorum(
    secured: RestNode, client: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def catch_up(deadline: float) -> None:
        raise NoQuorum("no leader")

    monkeypatch.setattr(stored(secured), "poll_can_check_credentials", lambda for_write: False)
    monkeypatch.setattr(stored(secured), "catch_up", catch_up)
    assert client.request("GET", "/v1/kv/k?consistency=stale", basic("root", ROOT_TOKEN)).status == 200


def test_failed_logins_are_throttled(
    client: Connection, accounts: Accounts, monkeypatch: pytest.MonkeyPatch
) -> None:
    """... for this user and address only. Who is logged in stays so."""
    assert get(client, basic("reader", PASSWORD)) == 200
    monkeypatch.setattr(passwords, "verify_password", lambda password, hashed: password == PASSWORD)
    statuses = [get(client, basic("reader", f"guess {number}")) for number in range(12)]
    assert statuses == [401] * 10 + [429] * 2
    reply = client.request("GET", "/v1/kv/k", basic("reader", "guess"))
    assert reply.json["code"] == "too_many_logins"
    assert 0 < int(reply.headers["retry-after"]) <= 60
    assert get(client, basic("reader", PASSWORD)) == 200
    assert get(client, basic("writer", PASSWORD)) == 403
    assert get(client, accounts.headers["reader"]) == 200


def test_an_open_cluster_ignores_credentials(client: Connection, secured: RestNode, loop: MemoryLoop) -> None:
    """Tokens can be created and sent before authentication is required: then it begins without a failure."""
    node = RestNode(loop)
    accounts = create_accounts(node)
    node.store.put(b"k", b"v", None)
    with Connection(node) as open_client:
        for headers in ([], accounts.headers["writer"], accounts.invalid["garbage"]):
            for _ in range(3):
                assert get(open_client, headers) == 200
        node.run(stored(node).set_auth_required(inf))
        for _ in range(3):
            assert get(open_client, []) == 401
            assert get(open_client, accounts.invalid["garbage"]) == 401
            assert get(open_client, accounts.headers["writer"]) == 403
            assert get(open_client, accounts.headers["reader"]) == 200
            assert get(open_client, bearer(ROOT_TOKEN)) == 401, "it is another node's"
    node.close()


def test_a_node_that_has_just_started_asks_first(loop: MemoryLoop, monkeypatch: pytest.MonkeyPatch) -> None:
    """It may not know yet that credentials are required."""
    node = RestNode(loop)
    node.service.staleness = None
    node.store.put(b"k", b"v", None)
    barrier = node.service.read_barrier

    async def catch_up(deadline: float, *, by_lease: bool = False) -> None:
        monkeypatch.setattr(node.service, "read_barrier", barrier)
        await stored(node).set_auth_required(inf)

    monkeypatch.setattr(node.service, "read_barrier", catch_up)
    with Connection(node) as client:
        assert get(client, []) == 401
    node.close()


@pytest.mark.parametrize(("method", "staleness"), [("GET", None), ("PUT", None), ("PUT", 60_000.0)])
def test_a_node_that_was_away_learns_of_tokens_first(
    *,
    secured: RestNode,
    client: Connection,
    accounts: Accounts,
    method: str,
    staleness: float | None,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """... that were deleted or created meanwhile."""
    path = "/v1/status" if method == "GET" else "/v1/kv/k"  # which waits for no quorum itself
    user = accounts.headers["everywhere"]
    created = list[str]()

    def status(headers: Headers = ()) -> int:
        return client.request(method, path, headers, None if method == "GET" else b"v").status

    for _ in range(2):  # the second time, the login is remembered
        assert status(user) == 200
    barrier = secured.service.read_barrier
    secured.service.staleness = staleness
    monkeypatch.setattr(
        stored(secured), "_is_initial_catch_up_done", staleness is not None
    )  # it was restarted, or cut off

    async def catch_up(deadline: float, *, by_lease: bool = False) -> None:
        monkeypatch.setattr(secured.service, "read_barrier", barrier)
        secured.service.staleness = 0.0
        await stored(secured).delete_user("everywhere", deadline=inf)
        created.append(
            (await stored(secured).create_token("admin", ttl_s=None, description="", deadline=inf))[1]
        )

    monkeypatch.setattr(secured.service, "read_barrier", catch_up)
    assert status() == 401
    assert client.request("GET", "/v1/status", bearer(ROOT_TOKEN)).status == 200
    assert not created, "these don't depend on users"
    assert status(user) == 401
    assert status(bearer(created[0])) == 200


CERTIFICATE: dict[str, Any] = {
    "subject": ((("organizationName", "Example"),), (("commonName", "reader"),)),
    "issuer": ((("commonName", "writer"),),),
}


def test_a_client_certificate_names_the_user(
    client: Connection, secured: RestNode, accounts: Accounts, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert get(client, []) == 401
    (connection,) = secured.connections
    transport = connection.transport
    extra: dict[str, Any] = {"peercert": CERTIFICATE}
    own = transport.get_extra_info
    monkeypatch.setattr(
        type(transport), "get_extra_info", lambda _, name, default=None: extra.get(name) or own(name, default)
    )
    for _ in range(3):
        assert get(client, []) == 200
        assert client.request("PUT", "/v1/kv/k", body=b"v").status == 403
    assert get(client, accounts.headers["writer"]) == 403, "the header counts"
    assert get(client, accounts.invalid["garbage"]) == 401
    secured.run(stored(secured).delete_user("reader", deadline=inf))
    assert get(client, []) == 401
    extra["peercert"] = {"subjectAltName": (("URI", NODE_URI),)}
    assert get(client, []) == 200
    assert get(client, [("Raftkv-Certified", "writer")]) == 401, "only with a forwarded request"


def test_only_the_subject_of_a_certificate_counts() -> None:
    assert get_common_name(CERTIFICATE) == "reader"
    assert not get_common_name({"issuer": CERTIFICATE["issuer"]})
    assert not get_common_name({})
    assert not get_common_name(None)


CREDENTIALS = (
    st.text(st.characters(min_codepoint=0x20, max_codepoint=0xFF, exclude_characters="\x7f"), max_size=40)
    | st.binary(max_size=30).map(lambda data: basic("", "")[0][1][:6] + data.hex())
    | st.builds(lambda user, password: basic(user, password)[0][1], st.text(max_size=8), st.text(max_size=8))
    | st.builds(
        "Bearer raftkv~{}~{}~{}".format,
        st.text("ab~.-", max_size=4),
        st.text("0a", min_size=12, max_size=12),
        st.text("aB-_", min_size=43, max_size=43),
    )
)


@given(method=METHODS, path=PATHS, query=QUERIES, headers=HEADERS, credentials=CREDENTIALS, body=BODIES)
@example(method="GET", path="/v1/kv/k", query="", headers=[], credentials="Bearer \xff", body=None)
@examples(100)
def test_nothing_gets_in_by_chance(
    guarded: RestNode,
    *,
    method: str,
    path: str,
    query: str,
    headers: list[tuple[str, str]],
    credentials: str,
    body: bytes | None,
) -> None:
    """What is parsed before credentials are checked never fails, nor lets anything through."""
    before = guarded.store.revision
    with Connection(guarded) as client:
        given = [*headers, ("Authorization", credentials.encode("latin-1", "replace"))]
        reply = client.request(method, f"{path}?{query}" if query else path, given, body)
        if reply.status == 100:
            reply = client.reply(method)
        check(reply)
        is_open = path in ("/livez", "/readyz", "/") and method in ("GET", "HEAD", "OPTIONS")
        assert reply.status >= 400 or is_open
    assert guarded.store.revision == before


@pytest.fixture
def guarded(secured: RestNode, monkeypatch: pytest.MonkeyPatch) -> RestNode:
    """A node that rejects each password at once, however many are tried."""
    monkeypatch.setattr(passwords, "verify_password", lambda password, hashed: False)
    monkeypatch.setattr(passwords, "_MAX_FAILURES_PER_SOURCE", 1_000_000)
    return secured


def test_credentials_can_become_optional_again(loop: MemoryLoop) -> None:
    """... and required, if that locks nobody out."""
    node = RestNode(loop)
    with Connection(node) as client:
        reply = client.request("PUT", "/v1/credentials", body=b'{"required": true}')
        assert (reply.status, "first create a user" in reply.json["detail"]) == (400, True)
        admin = create_accounts(node).headers["admin"]
        for required, without in ((b"true", 401), (b"false", 404), (b"true", 401)):
            body = b'{"required": %b}' % required
            assert (
                client.request("PUT", "/v1/credentials", admin, body).body == body.replace(b" ", b"") + b"\n"
            )
            for _ in range(3):
                assert get(client, []) == without
                assert get(client, admin) == 404
    node.close()


async def test_one_address_can_not_try_many_users(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(passwords, "verify_password", lambda password, hashed: False)
    checks = passwords.PasswordVerifier()
    for number in range(100):
        assert not await checks.verify(("1.2.3.4", str(number)), "", "")
    with pytest.raises(TooManyLogins):
        await checks.verify(("1.2.3.4", "another"), "", "")
    assert not await checks.verify(("1.2.3.5", "another"), "", "")


@pytest.mark.usefixtures("accounts")
def test_only_expiring_tokens_need_the_agreed_time(
    secured: RestNode, client: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    def create_token(ttl_s: float | None) -> str:
        creation = stored(secured).create_token("admin", ttl_s=ttl_s, description="", deadline=inf)
        _, text = secured.run(creation)
        return text

    expiring = create_token(60)
    with monkeypatch.context() as patch:
        patch.setattr(secured.service, "wall_ms", lambda: None)
        assert get(client, bearer(expiring)) == 503
        assert get(client, bearer(create_token(None))) == 200
        with pytest.raises(NoQuorum):
            create_token(60)
    assert get(client, bearer(expiring)) == 200
