"""Tests for a node that doesn't have the cluster's data yet."""

import shutil
from dataclasses import replace
from pathlib import Path

import aiohttp
import pytest

from raftkv import AsyncClient, Node
from tools.harness.embedded import make_configs


@pytest.mark.slow
async def test_empty_node_returns_503_for_member_list_and_client_fails_over(tmp_path: Path) -> None:
    first, second, third = make_configs(tmp_path, 3)
    async with Node(second) as member, Node(third):
        async with Node(first) as node:
            await node.barrier()
        shutil.rmtree(first.data_dir)
        async with Node(replace(first, cluster={}, join=(member.url,))) as empty:
            assert "n1/no_data" in empty.status()["warnings"]
            async with aiohttp.ClientSession(empty.url) as session:
                for path in ("/v1/cluster", "/v1/cluster/members"):
                    async with session.get(path) as response:
                        assert response.status == 503
                        assert "doesn't know the members" in await response.text()
                async with session.post("/v3/cluster/member/list", json={}) as response:
                    assert response.status == 503
            async with AsyncClient([empty.url, member.url], learn=False) as client:
                assert [listed.id for listed in (await client.members()).members] == ["n1", "n2", "n3"]
