"""Configurations and common requests for nodes that run in the test's process."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import aiohttp

from raftkv import AsyncClient, Node, node_config
from raftkv.client.requests import JSON_HEADERS, Request, build_json_request, encode_json
from raftkv.config import Config
from raftkv.launcher import reserve_ports
from raftkv.server.host.secrets import NodeSecrets
from tools.harness.certificates import node_files
from tools.harness.waiting import DEADLINE_S, until


def make_configs(directory: Path, size: int, **more: Any) -> list[Config]:
    """Build the configs of a new cluster on free ports, with request timeouts that suit a busy machine."""
    ports = reserve_ports(2 * size)
    peers = {f"n{i + 1}": f"127.0.0.1:{ports[size + i]}" for i in range(size)}
    return [
        node_config(
            name,
            directory / name,
            listen=f"127.0.0.1:{ports[i]}",
            peer_listen=peer,
            cluster=",".join(f"{member}={address}" for member, address in peers.items()),
            **{"request_timeout_ms": 1000 * DEADLINE_S, "max_request_timeout_ms": 1000 * DEADLINE_S, **more},
        )
        for i, (name, peer) in enumerate(peers.items())
    ]


async def put_json(client: AsyncClient, path: str, body: dict[str, object]) -> None:
    await client._executor.call(Request("PUT", path, (), JSON_HEADERS, encode_json(body)))


async def create_token(client: AsyncClient, user: str) -> str:
    request = Request("POST", "/v1/tokens", (), JSON_HEADERS, encode_json({"user": user}))
    return str((await client._executor.call(request)).json()["token"])


def make_role_body(*prefixes: str) -> dict[str, object]:
    return {"permissions": [{"actions": ["read", "write"], "prefix": prefix} for prefix in prefixes]}


OLD_ROOT_TOKEN = "0" * 64
NEW_ROOT_TOKEN = "1" * 64


@asynccontextmanager
async def running_node(config: Config) -> AsyncIterator[Node]:
    async with Node(config) as node:
        async with node.client(learn=False, timeout=DEADLINE_S) as client:
            await client.ready(timeout=DEADLINE_S)
            await client.put("k", "v")
        yield node


def get_secrets(node: Node) -> NodeSecrets:
    return node._started_runtime._environment.secrets


def make_config_with_token(directory: Path, size: int = 1) -> tuple[Config, Path]:
    directory.mkdir(exist_ok=True)
    (file := directory / "root.token").write_text(OLD_ROOT_TOKEN)
    return make_configs(directory, size, root_token_file=file)[0], file


async def add_group(other: Node, client: AsyncClient) -> None:
    await other.barrier(timeout=DEADLINE_S)
    await client._executor.call(build_json_request("POST", "/v1/groups", {"name": "g2", "urls": [other.url]}))


async def add_group_and_rebalance(other: Node, client: AsyncClient) -> None:
    """Add ``other`` as a group, and wait until it serves some shards."""
    await add_group(other, client)
    await client._executor.call(Request("POST", "/v1/moves"))
    sharding = other._started_runtime.database.sharding
    await until(
        lambda: (
            sharding.local_shard_state and sum(map(bool, sharding.local_shard_state.served_shard_flags)) >= 8
        )
    )


CLIENT_CERT_HINT = "requires a client certificate"


def make_client_cert_configs(directory: Path, size: int = 1, **more: Any) -> list[Config]:
    ca, cert, key = node_files()
    return make_configs(directory, size, tls_cert=cert, tls_key=key, tls_ca=ca, client_cert_auth=True, **more)


async def fetch_status_code(
    client: aiohttp.ClientSession, method: str, path: str, body: bytes | None = None
) -> int:
    headers = {} if body is None else {"Content-Type": "application/json"}
    async with client.request(method, path, data=body, headers=headers) as response:
        text = await response.text()
        assert response.status != 401 or method == "HEAD" or CLIENT_CERT_HINT in text
        return response.status
