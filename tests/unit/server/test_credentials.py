"""Tests for nodes that require credentials, during bootstrap and afterwards."""

import asyncio
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path

import aiohttp
import pytest

from raftkv import AsyncClient, Node, PermissionDenied, Unauthenticated
from raftkv.errors import FatalNodeError
from raftkv.server.bootstrap.discovery import open_http_discovery
from tests.support.virtual_time import advance
from tools.harness.embedded import create_token, make_configs, make_role_body, put_json
from tools.harness.waiting import DEADLINE_S

ROOT_TOKEN = "0123456789abcdef0123456789abcdef"


@pytest.fixture
def token_file(tmp_path: Path) -> Path:
    file = tmp_path / "root.token"
    file.write_text(f"{ROOT_TOKEN}\n")
    return file


@pytest.mark.slow
async def test_every_node_enforces_authentication_and_permissions(tmp_path: Path, token_file: Path) -> None:
    """The last node is started without ``root_token_file``."""
    *members, last = make_configs(tmp_path, 3)
    members = [replace(config, root_token_file=token_file) for config in members]
    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(Node(config)) for config in (*members, last)]
        admin = await stack.enter_async_context(nodes[0].client(learn=False))
        await admin.ready(timeout=DEADLINE_S)
        await put_json(admin, "/v1/roles/app", make_role_body("app/"))
        await put_json(admin, "/v1/users/app", {"roles": ["app"]})
        token = await create_token(admin, "app")
        for node in nodes:  # the token is immediately valid on every node
            client = await stack.enter_async_context(AsyncClient(node.url, token=token, learn=False))
            await client.put("app/k", "v")
            with pytest.raises(PermissionDenied, match="user app lacks the permission write:k"):
                await client.put("k", "v")
            anonymous = await stack.enter_async_context(AsyncClient(node.url, learn=False))
            with pytest.raises(Unauthenticated):
                await anonymous.get("app/k")
        await check_role_changes_under_load(admin, client)
        await check_join_requires_root_token(members[0].client_url, token_file, tmp_path)


async def check_role_changes_under_load(admin: AsyncClient, client: AsyncClient) -> None:
    """Check that role changes fail no request that is permitted both before and after them."""
    is_over = False

    async def load() -> int:
        number = 0
        while not is_over:
            number += 1
            await client.put("app/k", str(number))
            assert await client.get("app/k") is not None
            await advance(50)
        return number

    working = [asyncio.create_task(load()) for _ in range(4)]
    for number in range(3):
        await put_json(admin, "/v1/roles/app", make_role_body("app/", f"more/{number}/"))
        await client.put(f"more/{number}/k", "v")
        await create_token(admin, "app")
    is_over = True
    assert min(await asyncio.gather(*working)) > 0


async def check_join_requires_root_token(url: str, token_file: Path, directory: Path) -> None:
    """Check that a joining node needs the root token to fetch the members."""
    (config,) = make_configs(directory / "new", 1)
    async with open_http_discovery(config) as discovery:
        with pytest.raises(ValueError, match="requires credentials"):
            await discovery.fetch_cluster_info(url)
    async with open_http_discovery(replace(config, root_token_file=token_file)) as discovery:
        assert b'"members"' in await discovery.fetch_cluster_info(url)


async def test_bootstrapping_node_accepts_only_root_token_but_serves_readyz_anonymously(
    tmp_path: Path, token_file: Path
) -> None:
    config, _ = make_configs(tmp_path, 2)
    async with Node(replace(config, root_token_file=token_file)) as node:
        async with AsyncClient(node.url, learn=False) as anonymous:
            with pytest.raises(Unauthenticated, match="only the root token is valid"):
                await anonymous.status()
        async with node.client(learn=False) as admin:
            assert (await admin.status())["role"] == "bootstrapping"
        async with aiohttp.ClientSession() as browser, browser.get(f"{node.url}/readyz") as response:
            assert await response.json() == {"status": "waiting for members", "node": "n1"}
            assert response.headers["Cache-Control"] == "no-cache"
        # A user of the group that previously had this address must fail over to another node.
        async with aiohttp.ClientSession(headers={"Authorization": "Bearer of a user"}) as user:
            response = await user.get(f"{node.url}/v1/kv/k")
            assert (response.status, "n2" in await response.text()) == (503, False)
            assert response.headers["Cache-Control"] == "no-cache"


async def test_invalid_http_request_is_not_logged_during_bootstrap(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    config, _ = make_configs(tmp_path, 2)
    async with (
        Node(config) as node,
        aiohttp.ClientSession() as session,
        session.get(f"{node.url}/{'x' * 40_000}") as response,
    ):
        assert response.status == 400
    assert [record for record in caplog.records if record.name.startswith("aiohttp")] == []


@pytest.mark.parametrize("content", [None, "", "short", "x" * 2000, "with a space in it, twice", "\xff" * 30])
def test_missing_or_invalid_root_token_file_is_config_error(tmp_path: Path, content: str | None) -> None:
    file = tmp_path / "root.token"
    if content is not None:
        file.write_text(content, encoding="latin-1")
    (config,) = make_configs(tmp_path, 1)
    with pytest.raises(FatalNodeError, match="--root-token-file: ") as caught:
        replace(config, root_token_file=file)
    assert caught.value.exit_code == 78
    assert not content or content not in str(caught.value)


def test_config_repr_omits_root_token(tmp_path: Path, token_file: Path) -> None:
    (config,) = make_configs(tmp_path, 1, root_token_file=token_file)
    assert ROOT_TOKEN not in repr(config)
