"""Contract checks for docs/operations/security.md."""

import asyncio
import json
from contextlib import suppress
from dataclasses import replace
from functools import partial

import pytest

from tests.system.contract.configurations import Api, Origin, Security
from tests.system.contract.deployment import SHARD, TAG, make_permission
from tests.system.contract.front_ends import (
    LONG_TTL_S,
    Change,
    Endpoint,
    Entry,
    Failure,
    FrontEnd,
    Rest,
    User,
)
from tests.system.contract.origins import EARLIER, PASSWORD, Store
from tests.system.contract.pages import Page, expect_rejection
from tools.harness.waiting import until

PAGE = Page("docs/operations/security.md")
guarantee = partial(PAGE.guarantee, when=lambda c: c.is_secured)

DENIED = "unauthenticated", "permission_denied"


async def assert_all_requests_rejected(store: Store, client: FrontEnd, *codes: str) -> None:
    """Assert that each type of request fails with one of ``codes``, and has no effect."""
    key = store.key("protected")
    app = store.connect()
    lease = await app.grant(LONG_TTL_S, key)
    await app.put(key, "secret", lease=lease)
    before = await app.scan(store.key())
    for request in (
        lambda: client.get(key),
        lambda: client.get(key, stale=True),
        lambda: client.scan(store.key()),
        lambda: client.scan(""),
        lambda: client.put(key, "changed"),
        lambda: client.transact({key: "changed"}),
        lambda: client.delete(key),
        lambda: client.renew(lease),
        lambda: client.revoke(lease),
        lambda: client.lock(key).__aenter__(),
        lambda: client.watch(store.key()).__aenter__(),
    ):
        with expect_rejection(*codes):
            await request()
    assert await app.scan(store.key()) == before


# -- credentials -------------------------------------------------------------------------------------------


@guarantee("Threat model")
async def every_node_rejects_clients_without_credentials(store: Store) -> None:
    stranger = store.stranger("stranger")
    for node in store.nodes:
        await assert_all_requests_rejected(store, store.connect(store.anonymous, node), *DENIED)
        with expect_rejection(*DENIED):
            await store.connect(stranger, node).get(f"{EARLIER}a")
        anonymous = store.rest(store.anonymous, node)
        for path in ("/v1/status", "/v1/snapshot", "/v1/users", "/v1/shards", "/metrics"):
            with expect_rejection("unauthenticated"):
                await anonymous.request("GET", path)
        for path in ("/livez", "/readyz"):
            await store.eventually(partial(anonymous.request, "GET", path))


@guarantee("Users and roles")
async def password_authenticates_with_user_permissions(store: Store) -> None:
    user = replace(store.app, token=None, password=PASSWORD)
    client = store.connect(user)
    revision = await client.put(store.key(), "v")
    assert await client.get(store.key()) == Entry("v", revision, version=1)
    with expect_rejection("permission_denied"):
        await client.get("elsewhere")
    with expect_rejection("unauthenticated"):
        await store.connect(replace(user, password="not the password")).get(store.key())


@guarantee("Users and roles", when=lambda c: c.security == Security.TOKENS)
async def expired_token_is_rejected(store: Store) -> None:
    created = await store.rest(store.admin).request("POST", "/v1/tokens", json={"user": "app", "ttl": "1s"})
    client = store.connect(User("app", token=created["token"]))

    async def is_rejected() -> bool:
        try:
            await client.get(store.key())
        except Failure as failure:
            return failure.code == "unauthenticated"
        return False

    await until(is_rejected, "the token expires")


# -- permissions -------------------------------------------------------------------------------------------


@guarantee("Users and roles")
async def permission_allows_only_its_action_on_its_prefix(store: Store) -> None:
    readable, writable, watchable = (store.key(f"{name}/") for name in ("read", "write", "watch"))
    user = await store.add_user(
        "narrow",
        make_permission("read", readable),
        make_permission("write", writable),
        make_permission("watch", watchable),
    )
    client = store.connect(user)
    app = store.connect()
    await store.wait_for_shard_move()
    revision = await app.put(f"{readable}k", "v")
    assert await client.scan(readable) == {f"{readable}k": Entry("v", revision, version=1)}
    await client.put(f"{writable}k", "v")
    async with store.shard_at_rest(), client.watch(watchable) as changes:
        await app.put(f"{watchable}k", "v")
        assert await anext(changes) == Change(f"{watchable}k", "v")
    for prefix in (writable, watchable):
        with expect_rejection("permission_denied"):
            await client.get(f"{prefix}k")
    for prefix in (readable, watchable):
        with expect_rejection("permission_denied"):
            await client.delete(f"{prefix}k")
    for prefix in (readable, writable):
        with expect_rejection("permission_denied"):
            await client.watch(prefix).__aenter__()
    assert len(await app.scan(store.key())) == 3


@guarantee("Threat model", "Users and roles")
async def user_cannot_access_keys_outside_permitted_prefix(store: Store) -> None:
    user = await store.add_user("neighbour", make_permission("read,write,watch", store.key("own/")))
    client = store.connect(user)
    await assert_all_requests_rejected(store, client, "permission_denied")
    async with client.lock(store.key("own/lock")):
        pass
    with expect_rejection("permission_denied"):
        await client.transact({store.key("own/k"): "v", store.key("other"): "v"})
    assert await client.get(store.key("own/k")) is None


@guarantee("Users and roles")
async def monitoring_sees_the_status_but_no_keys(store: Store) -> None:
    user = await store.add_user("monitoring")
    await assert_all_requests_rejected(store, store.connect(user), "permission_denied")
    with expect_rejection("permission_denied"):
        await store.connect(user).grant(LONG_TTL_S, store.key())
    with expect_rejection("permission_denied"):  # would use up a slot in the idempotency key table
        await store.rest(user).request("POST", "/v1/txn", json={"then": []}, headers={"Idempotency-Key": "k"})
    for node in store.nodes:
        for path in ("/v1/status", "/metrics"):
            await store.rest(user, node).request("GET", path)
    await store.rest(store.admin).request("PUT", "/v1/users/monitoring", json={"roles": []})
    with expect_rejection("permission_denied"):
        await store.rest(user).request("GET", "/v1/status")


@guarantee("Users and roles")
async def only_administrators_manage_the_store(store: Store) -> None:
    for node in (group[0] for group in store.groups.values()):
        app = store.rest(store.app, node)
        for method, path, document in (
            ("GET", "/v1/log", None),
            ("GET", "/v1/snapshot", None),
            ("GET", "/v1/users", None),
            ("PUT", "/v1/users/app", {"roles": ["admin"]}),
            ("POST", "/v1/tokens", {"user": "admin"}),
            ("DELETE", "/v1/cluster/members/n1", None),
            ("PUT", f"/v1/moves/{SHARD}", {"to": "g1"}),
        ):
            with expect_rejection("permission_denied"):
                await app.request(method, path, json=document)
        users = await store.rest(store.admin, node).request("GET", "/v1/users")
        assert {user["name"]: user["roles"] for user in users["users"]}["app"] == ["app"]


@guarantee("Users and roles")
async def requests_over_user_rate_limit_are_rejected(store: Store) -> None:
    user = await store.add_user("limited", make_permission("read", TAG), limits={"requests_per_s": 1})
    client = store.rest(user, store.entries[0])  # the Python clients would back off and retry
    results = await asyncio.gather(*(client.get(store.key()) for _ in range(40)), return_exceptions=True)
    assert {result and result.code for result in results} == {None, "user_limit"}
    await store.connect().get(store.key())


# -- changes -----------------------------------------------------------------------------------------------


@guarantee("When a change takes effect")
async def deleted_user_is_rejected_on_every_node(store: Store) -> None:
    user = await store.add_user("leaver", make_permission("read", TAG))
    clients = [store.connect(user, node) for node in store.nodes]
    for client in clients:
        await client.get(store.key())
    await store.rest(store.admin).request("DELETE", "/v1/users/leaver")
    for client in clients:
        with expect_rejection(*DENIED):
            await client.get(store.key())


@guarantee("When a change takes effect")
async def watch_fails_when_permission_is_revoked(store: Store) -> None:
    user = await store.add_user("watcher", make_permission("watch", TAG))
    app = store.connect()
    async with store.shard_at_rest(), store.connect(user).watch(store.key()) as changes:
        await store.move_once()
        await app.put(store.key(), "permitted")
        assert await anext(changes) == Change(store.key(), "permitted")
        await store.rest(store.admin).request("PUT", "/v1/roles/watcher", json={"permissions": []})
        await app.put(store.key(), "no longer permitted")
        with expect_rejection("permission_denied"):
            await anext(changes)


@guarantee("When a change takes effect", when=lambda c: c.is_secured and c.is_sharded)
async def removed_group_rejects_deleted_user(store: Store) -> None:
    user = await store.add_user("former", make_permission("read,write,watch", ""))
    async with store.spare_cluster() as node, store.shard_at_rest():
        await store.command("shards", "add", "--yes", "removed", node.url)
        await store.eventually(partial(store.connect(user, node).get, store.key()))
        await store.command("shards", "remove", "removed")
        await store.rest(store.admin).request("DELETE", "/v1/users/former")
        await assert_all_requests_rejected(store, store.opened(Rest, user, [node], timeout_s=0.2))


@guarantee("Threat model", when=lambda c: c.is_secured and c.origin == Origin.RESTORED)
async def restore_reverts_users_to_backup(store: Store) -> None:
    for node in store.nodes:
        assert await store.connect(store.earlier.deleted_user, node).scan(EARLIER) == store.earlier.entries
        with expect_rejection(*DENIED):
            await store.connect(store.earlier.later_user, node).scan(EARLIER)


# -- logs and files ------------------------------------------------------------------------------------------


@guarantee("Audit log")
async def audit_log_records_user_and_key_but_not_value(store: Store) -> None:
    user = await store.add_user("audited", make_permission("read,write", TAG))
    node = store.entries[0]
    await store.connect(user, node).put(store.key("audited-key"), "audited-value")
    path = node.settings["audit_log"]

    def records() -> list[dict[str, object]]:
        lines = path.read_text().split("\n")[:-1]
        return [json.loads(line) for line in lines if "audited-key" in line]

    await until(lambda: bool(records()), "the request is in the audit log")
    assert {record["user"] for record in records()} == {"audited"}
    assert "audited-value" not in path.read_text()


@guarantee("Threat model", "Audit log")
async def node_files_and_backup_contain_no_token_or_password(store: Store) -> None:
    secrets = [
        text.encode() for text in (store.root.token, store.admin.token, store.app.token, PASSWORD) if text
    ]
    await store.command("backup", backup := store.directory / "searched.snap")
    for path in (backup, *store.directory.glob("g?/**/*")):
        with suppress(FileNotFoundError, IsADirectoryError):  # the nodes are running
            content = path.read_bytes()
            assert not any(secret in content for secret in secrets), path


# -- connections ---------------------------------------------------------------------------------------------


@guarantee("Encryption", "Clients", when=lambda c: c.has_tls)
async def requests_require_tls_and_trusted_client_certificate(store: Store) -> None:
    await store.run("cert", other := store.directory / "other-ca", "--user", "app")
    foreign = replace(store.app, cert=other / "app" / "tls.crt", key=other / "app" / "tls.key")
    for node in store.entries:
        with pytest.raises(Failure):
            await store.connect(foreign, node, timeout_s=1).put(store.key(), "v")
        with expect_rejection("unauthenticated"):  # although its token is valid
            await store.connect(replace(store.root, cert=None, key=None), node).put(store.key(), "v")
        plain = Rest([Endpoint(node.url.replace("https", "http"))], User(token=store.root.token))
        try:
            with pytest.raises(Failure):
                await plain.put(store.key(), "v")
        finally:
            await plain.close()
    assert await store.connect().get(store.key()) is None


@guarantee("Threat model", when=lambda c: c.api == Api.REST)
async def cross_site_request_is_rejected(store: Store) -> None:
    headers = {"Origin": "https://example.com"}
    client = store.rest(store.app)
    with expect_rejection("cross_site"):
        await client.request(
            "POST", "/v1/txn", json={"then": [{"put": {"key": store.key(), "value": "v"}}]}, headers=headers
        )
    assert await client.get(store.key()) is None
