"""Tests for users and roles in the etcd API: allowed names, revisions and concurrent updates."""

import asyncio
from math import inf
from typing import Any
from urllib.parse import quote

import pytest

from raftkv import Client
from raftkv.database.auth.accounts import CHANGE_MARKER_KEY
from raftkv.database.auth.permissions import Action, Permission
from raftkv.state_machine.commands.commands import encode
from raftkv.state_machine.commands.operations import Put, Txn
from tests.support.api.node import RestNode
from tests.support.etcd.grpc_client import GrpcClient, raises_rpc_error
from tests.support.etcd.servers import GatewayClient

NO_PASSWORD = {"options": {"no_password": True}}


def test_account_names_with_special_characters_are_usable_in_grpc_and_rest(
    gateway: GatewayClient, rpc: GrpcClient
) -> None:
    names = ["ada", "ada~1", "ada@example.com", "system:node:a", "a b/c?%41", "\N{SNOWMAN}" * 256]
    for name in (*names, "root"):
        rpc("RoleAdd", name=name)
        rpc("UserAdd", name=name, **NO_PASSWORD)
        rpc("UserGrantRole", user=name, role=name)
    tokens = {name: gateway.call("/v1/tokens", user=name)["token"] for name in (*names, "root")}
    rpc("AuthEnable")
    with Client(gateway.url, token=tokens["root"]) as admin:
        assert {token.user for token in admin.tokens.list()} == set(tokens)
        for name in names:  # deleting a user must leave the other users' tokens valid
            rpc.metadata["token"] = tokens[name]
            assert rpc("UserGet", name=name).roles == [name] == [admin.roles.get(name).name]
            admin.users.delete(name)
            with raises_rpc_error("UNAUTHENTICATED", "invalid auth token"):
                rpc("UserGet", name=name)


@pytest.mark.parametrize("name", ["a\n", "\0", "a\x1b", "\x9b", "a" * 257])
def test_account_name_that_is_too_long_or_has_control_characters_is_rejected(
    gateway: GatewayClient, rpc: GrpcClient, name: str
) -> None:
    with raises_rpc_error("INVALID_ARGUMENT", "no control characters"):
        rpc("UserAdd", name=name, **NO_PASSWORD)
    with raises_rpc_error("INVALID_ARGUMENT", "no control characters"):
        rpc("RoleAdd", name=name)
    assert gateway.send(f"/v1/users/{quote(name)}", {}, "PUT")[0] == 400


def test_user_name_is_rejected_with_invalid_utf8_in_url_or_colon_in_basic_auth(
    gateway: GatewayClient,
) -> None:
    assert gateway.send("/v1/users/%FF", {}, "PUT")[0] == 400
    with pytest.raises(ValueError, match="use a token"):
        Client(gateway.url, user="system:node", password="password")


def test_empty_transaction_needs_no_permission_but_compare_does(
    gateway: GatewayClient, rpc: GrpcClient
) -> None:
    for name in ("ada", "root"):
        rpc("RoleAdd", name=name)
        rpc("UserAdd", name=name, **NO_PASSWORD)
        rpc("UserGrantRole", user=name, role=name)
    rpc.metadata["token"] = gateway.call("/v1/tokens", user="ada")["token"]
    rpc("AuthEnable")
    assert rpc("Txn").succeeded
    with raises_rpc_error("PERMISSION_DENIED", ""):
        rpc("Txn", compare=[{"key": b"k"}])


def test_account_changes_advance_auth_revision_but_not_store_revision(
    node: RestNode, rpc: GrpcClient
) -> None:
    rpc("RoleAdd", name="app")
    rpc("UserAdd", name="ada", **NO_PASSWORD)
    for _ in range(2):
        rpc("UserGrantRole", user="ada", role="app")
    assert (node.store.revision, rpc("AuthStatus").authRevision) == (1, 4)
    node.run(node.service.propose(encode(Txn([], [Put(CHANGE_MARKER_KEY, b"")], []))))
    assert node.store.revision == 2, "an older log gives the same revisions as before"


@pytest.mark.parametrize("key_bytes", [1, 2_000])
def test_concurrent_role_updates_lose_no_permissions(
    node: RestNode, rpc: GrpcClient, key_bytes: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rpc("RoleAdd", name="app")
    accounts = node.service.database.accounts
    propose = node.service.propose

    async def delayed_propose(*arguments: Any) -> Any:
        await asyncio.sleep(0)  # let the other tasks read the role first
        return await propose(*arguments)

    async def grant(number: int) -> None:
        new = Permission(frozenset({Action.READ}), b"%d" % number * key_bytes)
        await accounts.update_role("app", lambda role: [*role.permissions, new], deadline=inf)

    async def grant_all() -> None:
        await asyncio.gather(*map(grant, range(4)))

    monkeypatch.setattr(node.service, "propose", delayed_propose)
    node.run(grant_all())
    assert len(rpc("RoleGet", role="app").perm) == 4
