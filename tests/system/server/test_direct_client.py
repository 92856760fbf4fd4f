"""Tests that a node's own requests ignore a proxy in the environment."""

from pathlib import Path

import pytest

from raftkv.server.membership.self_add import create_join_client
from tools.harness.embedded import make_configs, running_node


async def test_clients_with_a_nodes_credentials_ignore_http_proxy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Nothing listens on port 1. Loopback addresses would bypass a proxy anyway.
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")
    monkeypatch.setenv("no_proxy", "")
    monkeypatch.setattr("raftkv.client.http.connections.proxies._is_local", lambda host: False)
    (config,) = make_configs(tmp_path, 1)
    async with running_node(config) as node:
        for client in (create_join_client(config, [node.url]), node.client()):
            async with client:
                assert [member.id for member in (await client.members()).members] == [config.node_id]
