"""Tests for verifying, caching and revoking credentials: tokens, passwords and client certificates."""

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
from raftkv.database.auth.sessions import Authenticator
from raftkv.errors import NoQuorum, TooManyLogins, Unauthenticated
from raftkv.state_machine.store.locks import LOCK, LockId, LockQueue
from tests.support.api.accounts import (
    PASSWORD,
    PASSWORD_HASH,
    ROOT_TOKEN,
    AccountHeaders,
    basic,
    bearer,
    create_accounts,
)
from tests.support.api.client import Connection, Headers, encode_http_request
from tests.support.api.node import RestNode
from tests.support.api.random_requests import (
    BODIES,
    HEADERS,
    METHODS,
    PATHS,
    QUERIES,
    check_response_invariants,
)
from tests.support.api.watch_stream import RawWatchStream
from tests.support.scale import examples
from tests.support.virtual_time import MemoryLoop


@pytest.fixture
def secured(loop: MemoryLoop) -> Iterator[RestNode]:
    node = RestNode(loop, root_token=ROOT_TOKEN)
    node.store.put(b"k", b"v", None)
    yield node
    node.close()


@pytest.fixture
def accounts(secured: RestNode) -> AccountHeaders:
    return create_accounts(secured)


@pytest.fixture
def client(secured: RestNode) -> Iterator[Connection]:
    with Connection(secured) as connection:
        yield connection


def account_store(node: RestNode) -> Stored:
    return node.service.database.accounts


def get_status(client: Connection, headers: Headers) -> int:
    return client.request("GET", "/v1/kv/k", headers).status


def test_deleted_token_is_rejected_immediately(
    secured: RestNode, client: Connection, accounts: AccountHeaders
) -> None:
    reader = accounts.headers["reader"]
    for _ in range(3):
        assert get_status(client, reader) == 200
    (token,) = (token for token in account_store(secured).iter_tokens() if token.user == "reader")
    secured.run(account_store(secured).delete_token(token.id, deadline=inf))
    for _ in range(2):
        assert get_status(client, reader) == 401


def test_change_of_role_permissions_takes_effect_immediately(
    secured: RestNode, client: Connection, accounts: AccountHeaders
) -> None:
    reader = accounts.headers["reader"]
    for _ in range(3):
        assert get_status(client, reader) == 200
    secured.run(account_store(secured).put_role("reader", [], deadline=inf))
    assert get_status(client, reader) == 403
    everything = [Permission(frozenset({Action.READ}))]
    secured.run(account_store(secured).put_role("reader", everything, deadline=inf))
    assert get_status(client, reader) == 200


def test_recreated_role_is_not_granted_to_users_of_deleted_role(
    secured: RestNode, client: Connection, accounts: AccountHeaders
) -> None:
    permissions = [Permission(frozenset({Action.READ}))]
    assert secured.run(account_store(secured).delete_role("reader", deadline=inf))
    assert not secured.run(account_store(secured).delete_role("reader", deadline=inf))
    secured.run(account_store(secured).put_role("reader", permissions, deadline=inf))
    assert get_status(client, accounts.headers["reader"]) == 403
    assert get_status(client, basic("reader", PASSWORD)) == 403, "the rest of the user stays as it was"
    secured.run(account_store(secured).put_user("reader", roles=["reader"], password_hash=None, deadline=inf))
    assert get_status(client, accounts.headers["reader"]) == 200


def test_deleting_user_closes_their_watch_without_leaking_later_events(
    secured: RestNode, accounts: AccountHeaders
) -> None:
    stream = RawWatchStream(secured, "?key=k", accounts.headers["watcher"])
    assert stream.status == 200
    assert stream.read_event()["event"] == "progress"
    with Connection(secured) as client:
        client.request("PUT", "/v1/kv/k", accounts.headers["writer"], b"seen")
        assert stream.read_event()["value"] == "seen"
        secured.run(account_store(secured).delete_user("watcher", deadline=inf))
        client.request("PUT", "/v1/kv/k", accounts.headers["writer"], b"hidden")
    events = []
    while chunk := stream.read_chunk():
        events.append(chunk.decode())
    assert "hidden" not in "".join(events)
    assert "no longer valid" in events[-1]
    stream.close()


def test_lock_waiter_gets_403_and_is_dequeued_when_permission_is_revoked(
    secured: RestNode, client: Connection, accounts: AccountHeaders
) -> None:
    writer = accounts.headers["writer"]
    body = b'{"ttl": "10s", "value": "me"}'
    queue = LockId(LOCK, b"k")
    assert client.request("POST", "/v1/locks/k", accounts.headers["everywhere"], body).status == 200
    rejected = client.request("POST", "/v1/locks/k", writer, body)
    assert (rejected.status, rejected.json["holder"]) == (409, None), "only readers may see it"
    assert "me" not in rejected.json["detail"]
    # This waiter would stay queued if the node stopped.
    retried = [*writer, ("Idempotency-Key", "x")]
    client.send(encode_http_request("POST", "/v1/locks/k?wait=60s", retried, body))
    secured.wait(lambda: len(list(LockQueue(secured.store, queue))) == 2)
    secured.run(account_store(secured).put_role("writer", [], deadline=inf))
    assert client.read_response("POST").status == 403
    secured.wait(lambda: len(list(LockQueue(secured.store, queue))) == 1)


@pytest.mark.slow
def test_password_check_is_cached_and_wrong_or_replaced_password_gets_401(
    client: Connection, secured: RestNode, accounts: AccountHeaders, monkeypatch: pytest.MonkeyPatch
) -> None:
    checks: list[str] = []
    verify_password = passwords.verify_password

    def counting_verify(password: str, hashed: str) -> bool:
        checks.append(password)
        return verify_password(password, hashed)

    monkeypatch.setattr(passwords, "verify_password", counting_verify)
    monkeypatch.setattr(passwords, "_DUMMY_HASH", PASSWORD_HASH)
    for _ in range(3):
        assert get_status(client, basic("reader", PASSWORD)) == 200
    assert len(checks) == 1, "a client pays once"
    for user, password in (
        ("reader", "wrong"),
        ("nobody", PASSWORD),
        ("root", ""),
        ("", ""),
        ("x" * 999, ""),
    ):
        assert get_status(client, basic(user, password)) == 401
    hashed = passwords.hash_password("new one")
    secured.run(account_store(secured).put_user("reader", roles=None, password_hash=hashed, deadline=inf))
    assert get_status(client, basic("reader", PASSWORD)) == 401
    assert get_status(client, basic("reader", "new one")) == 200
    secured.run(account_store(secured).put_user("reader", roles=None, password_hash="", deadline=inf))
    assert get_status(client, basic("reader", "new one")) == 401


def test_token_is_accepted_as_password_only_for_its_own_user(
    secured: RestNode, client: Connection, accounts: AccountHeaders
) -> None:
    token = accounts.headers["everywhere"][0][1].removeprefix("Bearer ")
    owner_headers = basic("everywhere", token)
    assert [get_status(client, owner_headers), get_status(client, basic("root", ROOT_TOKEN))] == [200, 200]
    assert client.request("PUT", "/v1/kv/new", owner_headers, b"v").status == 201
    assert client.request("GET", "/v1/users", owner_headers).status == 403
    assert [get_status(client, basic("admin", token)), get_status(client, basic("admin", ROOT_TOKEN))] == [
        401,
        401,
    ]
    secured.run(account_store(secured).delete_token(token.partition("~")[2].rpartition("~")[0], deadline=inf))
    assert get_status(client, owner_headers) == 401


def test_root_token_as_password_authenticates_without_quorum(
    secured: RestNode, client: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def catch_up(deadline: float) -> None:
        raise NoQuorum("no leader")

    monkeypatch.setattr(account_store(secured), "poll_can_check_credentials", lambda for_write: False)
    monkeypatch.setattr(account_store(secured), "catch_up", catch_up)
    assert client.request("GET", "/v1/kv/k?consistency=stale", basic("root", ROOT_TOKEN)).status == 200


def test_failed_logins_are_throttled_without_affecting_other_users_or_cached_logins(
    client: Connection, accounts: AccountHeaders, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Throttling applies per user and address."""
    assert get_status(client, basic("reader", PASSWORD)) == 200
    monkeypatch.setattr(passwords, "verify_password", lambda password, hashed: password == PASSWORD)
    statuses = [get_status(client, basic("reader", f"guess {number}")) for number in range(12)]
    assert statuses == [401] * 10 + [429] * 2
    reply = client.request("GET", "/v1/kv/k", basic("reader", "guess"))
    assert reply.json["code"] == "too_many_logins"
    assert 0 < int(reply.headers["retry-after"]) <= 60
    assert get_status(client, basic("reader", PASSWORD)) == 200
    assert get_status(client, basic("writer", PASSWORD)) == 403
    assert get_status(client, accounts.headers["reader"]) == 200


@pytest.mark.usefixtures("accounts")
def test_locked_out_address_cannot_confirm_a_cached_password_on_a_new_connection(
    secured: RestNode, client: Connection
) -> None:
    assert get_status(client, basic("reader", PASSWORD)) == 200
    with Connection(secured) as attacker:
        statuses = [get_status(attacker, basic("reader", f"guess {number}")) for number in range(11)]
        assert statuses[-1] == 429
        assert get_status(attacker, basic("reader", PASSWORD)) == 429


def test_credentials_are_ignored_until_authentication_is_required(
    client: Connection, secured: RestNode, loop: MemoryLoop
) -> None:
    """Clients can send tokens in advance, so enabling authentication causes no failed requests."""
    node = RestNode(loop)
    accounts = create_accounts(node)
    node.store.put(b"k", b"v", None)
    with Connection(node) as open_client:
        for headers in ([], accounts.headers["writer"], accounts.invalid["garbage"]):
            for _ in range(3):
                assert get_status(open_client, headers) == 200
        node.run(account_store(node).set_auth_required(inf))
        for _ in range(3):
            assert get_status(open_client, []) == 401
            assert get_status(open_client, accounts.invalid["garbage"]) == 401
            assert get_status(open_client, accounts.headers["writer"]) == 403
            assert get_status(open_client, accounts.headers["reader"]) == 200
            assert get_status(open_client, bearer(ROOT_TOKEN)) == 401, "it is another node's"
    node.close()


def test_just_started_node_catches_up_and_then_rejects_anonymous_request(
    loop: MemoryLoop, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node may not know yet that credentials are required."""
    node = RestNode(loop)
    node.service.staleness = None
    node.store.put(b"k", b"v", None)
    barrier = node.service.read_barrier

    async def catch_up(deadline: float, *, by_lease: bool = False) -> None:
        monkeypatch.setattr(node.service, "read_barrier", barrier)
        await account_store(node).set_auth_required(inf)

    monkeypatch.setattr(node.service, "read_barrier", catch_up)
    with Connection(node) as client:
        assert get_status(client, []) == 401
    node.close()


@pytest.mark.parametrize(("method", "staleness"), [("GET", None), ("PUT", None), ("PUT", 60_000.0)])
def test_restarted_or_stale_node_catches_up_before_checking_user_token(
    *,
    secured: RestNode,
    client: Connection,
    accounts: AccountHeaders,
    method: str,
    staleness: float | None,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Tokens may have been deleted or created in the meantime."""
    # The status route itself needs no quorum.
    path = "/v1/status" if method == "GET" else "/v1/kv/k"
    user = accounts.headers["everywhere"]
    created = list[str]()

    def status(headers: Headers = ()) -> int:
        return client.request(method, path, headers, None if method == "GET" else b"v").status

    for _ in range(2):  # The second request uses the cached login.
        assert status(user) == 200
    barrier = secured.service.read_barrier
    secured.service.staleness = staleness
    secured.service.confirmed_age = staleness
    # The node was restarted or partitioned.
    monkeypatch.setattr(account_store(secured), "_is_initial_catch_up_done", staleness is not None)

    async def catch_up(deadline: float, *, by_lease: bool = False) -> None:
        monkeypatch.setattr(secured.service, "read_barrier", barrier)
        secured.service.staleness = 0.0
        await account_store(secured).delete_user("everywhere", deadline=inf)
        created.append(
            (await account_store(secured).create_token("admin", ttl_s=None, description="", deadline=inf))[1]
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


def test_client_certificate_identifies_user_unless_authorization_header_is_sent(
    client: Connection, secured: RestNode, accounts: AccountHeaders, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert get_status(client, []) == 401
    (connection,) = secured.connections
    transport = connection.transport
    extra: dict[str, Any] = {"peercert": CERTIFICATE}
    get_extra_info = transport.get_extra_info
    monkeypatch.setattr(
        type(transport),
        "get_extra_info",
        lambda _, name, default=None: extra.get(name) or get_extra_info(name, default),
    )
    for _ in range(3):
        assert get_status(client, []) == 200
        assert client.request("PUT", "/v1/kv/k", body=b"v").status == 403
    assert get_status(client, accounts.headers["writer"]) == 403, "the header counts"
    assert get_status(client, accounts.invalid["garbage"]) == 401
    secured.run(account_store(secured).delete_user("reader", deadline=inf))
    assert get_status(client, []) == 401
    extra["peercert"] = {"subjectAltName": (("URI", NODE_URI),)}
    assert get_status(client, []) == 200
    assert get_status(client, [("Raftkv-Certified", "writer")]) == 401, "only with a forwarded request"


def test_common_name_is_read_from_certificate_subject_not_issuer() -> None:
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


@pytest.mark.slow
@given(method=METHODS, path=PATHS, query=QUERIES, headers=HEADERS, credentials=CREDENTIALS, body=BODIES)
@example(method="GET", path="/v1/kv/k", query="", headers=[], credentials="Bearer \xff", body=None)
@examples(100)
def test_random_credentials_never_grant_rest_api_access_or_cause_5xx(
    guarded: RestNode,
    *,
    method: str,
    path: str,
    query: str,
    headers: list[tuple[str, str]],
    credentials: str,
    body: bytes | None,
) -> None:
    """This covers all parsing that happens before credentials are checked."""
    before = guarded.store.revision
    with Connection(guarded) as client:
        all_headers = [*headers, ("Authorization", credentials.encode("latin-1", "replace"))]
        reply = client.request(method, f"{path}?{query}" if query else path, all_headers, body)
        if reply.status == 100:
            reply = client.read_response(method)
        check_response_invariants(reply)
        is_open = path in ("/livez", "/readyz", "/") and method in ("GET", "HEAD", "OPTIONS")
        assert reply.status >= 400 or is_open
    assert guarded.store.revision == before


@pytest.fixture
def guarded(secured: RestNode, monkeypatch: pytest.MonkeyPatch) -> RestNode:
    """A node that rejects every password immediately, however many are tried."""
    monkeypatch.setattr(passwords, "verify_password", lambda password, hashed: False)
    monkeypatch.setattr(passwords, "_MAX_FAILURES_PER_SOURCE", 1_000_000)
    return secured


def test_authentication_can_be_toggled_but_enabling_requires_existing_user(loop: MemoryLoop) -> None:
    """Requiring credentials without a user would lock everyone out."""
    node = RestNode(loop)
    with Connection(node) as client:
        reply = client.request("PUT", "/v1/credentials", body=b'{"required": true}')
        assert (reply.status, "first create a user" in reply.json["detail"]) == (400, True)
        admin = create_accounts(node).headers["admin"]
        for required, anonymous_status in ((b"true", 401), (b"false", 404), (b"true", 401)):
            body = b'{"required": %b}' % required
            assert (
                client.request("PUT", "/v1/credentials", admin, body).body == body.replace(b" ", b"") + b"\n"
            )
            for _ in range(3):
                assert get_status(client, []) == anonymous_status
                assert get_status(client, admin) == 404
    node.close()


async def test_address_is_throttled_after_100_failed_logins_across_users(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(passwords, "verify_password", lambda password, hashed: False)
    verifier = passwords.PasswordVerifier()
    for number in range(100):
        assert not await verifier.verify(("1.2.3.4", str(number)), "", "")
    with pytest.raises(TooManyLogins):
        await verifier.verify(("1.2.3.4", "another"), "", "")
    assert not await verifier.verify(("1.2.3.5", "another"), "", "")


@pytest.mark.usefixtures("accounts")
def test_only_expiring_tokens_require_agreed_wall_clock_time(
    secured: RestNode, client: Connection, monkeypatch: pytest.MonkeyPatch
) -> None:
    def create_token(ttl_s: float | None) -> str:
        creation = account_store(secured).create_token("admin", ttl_s=ttl_s, description="", deadline=inf)
        _, text = secured.run(creation)
        return text

    expiring = create_token(60)
    with monkeypatch.context() as patch:
        patch.setattr(secured.service, "wall_ms", lambda: None)
        assert get_status(client, bearer(expiring)) == 503
        assert get_status(client, bearer(create_token(None))) == 200
        with pytest.raises(NoQuorum):
            create_token(60)
    assert get_status(client, bearer(expiring)) == 200


@pytest.mark.usefixtures("accounts")
def test_open_session_rejects_key_once_token_expires(
    secured: RestNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    store = account_store(secured)
    token, text = secured.run(store.create_token("admin", ttl_s=60, description="", deadline=inf))
    session = secured.loop.call(Authenticator(store).authenticate_token, text)
    monkeypatch.setattr(secured.service, "wall_ms", lambda: token.expires_s * 1000)
    with pytest.raises(Unauthenticated):
        session.require_key(Action.READ, b"k")
