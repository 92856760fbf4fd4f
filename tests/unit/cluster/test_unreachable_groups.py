"""Tests that a whole home cluster reports a group that only its leader can't reach."""

import json
from pathlib import Path
from typing import Any

import pytest

from raftkv.errors import NoQuorum
from raftkv.server.sharding.group_transport import HttpGroupTransport
from tests.support.virtual_time import advance
from tools.harness.cluster import HarnessNode, ProcessCluster, launch_cluster


async def fetch_group_health(home: ProcessCluster, node: HarnessNode) -> dict[str, Any]:
    group: dict[str, Any] = (await home.request("GET", node, "/v1/shards?health=true")).body["groups"][1]
    return group


async def scrape_unreachable(home: ProcessCluster, node: HarnessNode) -> list[str]:
    async with home.session.get(f"{node.url}/metrics") as response:
        lines = (await response.text()).splitlines()
    return [line for line in lines if line.startswith('raftkv_group_unreachable{group="g2"}')]


@pytest.mark.slow
async def test_all_home_nodes_name_group_that_leader_cannot_reach_until_another_node_leads(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("home", "other"):
        (tmp_path / name).mkdir()
    async with launch_cluster(tmp_path / "home") as home, launch_cluster(tmp_path / "other", 1) as other:
        leader = await home.leader()
        other_urls = [node.url for node in other.nodes]
        body = json.dumps({"name": "g2", "urls": other_urls})
        assert (await home.request("POST", leader, "/v1/groups", data=body)).status == 200
        assert await scrape_unreachable(home, leader) == ['raftkv_group_unreachable{group="g2"} 0.0']

        # Only the leader of the home cluster sends RPCs to the other group without being asked.
        send = HttpGroupTransport.send
        blocked_transports: list[HttpGroupTransport] = []

        async def send_unless_blocked(transport: HttpGroupTransport, urls: Any, *arguments: Any) -> Any:
            if list(urls) == other_urls and blocked_transports in ([], [transport]):
                blocked_transports[:] = [transport]
                raise NoQuorum("a firewall")
            return await send(transport, urls, *arguments)

        monkeypatch.setattr(HttpGroupTransport, "send", send_unless_blocked)
        await home.until_logged(leader, "Group unreachable")
        assert await scrape_unreachable(home, leader) == ['raftkv_group_unreachable{group="g2"} 1.0']
        for node in home.nodes:
            group = await fetch_group_health(home, node)
            assert (group["available"], group["sync_error"]) == (node is not leader, "a firewall")

        assert (await home.request("POST", leader, "/v1/cluster/leader", data=b"{}")).status == 200
        assert await scrape_unreachable(home, leader) == []
        await advance(10_000)
        for node in home.nodes:
            assert "sync_error" not in await fetch_group_health(home, node)
