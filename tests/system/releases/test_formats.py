"""A node starts with the data directory of every release since 0.1."""

from __future__ import annotations

import shutil
from pathlib import Path

from raftkv import Node, node_config
from raftkv.launcher import free_ports
from tests.support.releases import ITEMS, releases
from tests.support.waiting import DEADLINE_S


@releases
async def test_a_node_starts_with_its_data(release: Path, tmp_path: Path) -> None:
    shutil.copytree(release / "n1", tmp_path / "n1")
    port, peer_port = free_ports(2)
    config = node_config(
        "n1",
        tmp_path / "n1",
        listen=f"127.0.0.1:{port}",
        peer_listen=f"127.0.0.1:{peer_port}",
        cluster=f"n1=127.0.0.1:{peer_port}",
    )
    async with Node(config) as node, node.client() as client:
        await client.ready(timeout=DEADLINE_S)
        found = {item.key.encode(): item async for item in client.scan(timeout=DEADLINE_S)}
        assert {key: (item.value, item.mod_revision) for key, item in found.items()} == {
            key: (item.value, item.mod_revision) for key, item in ITEMS.items()
        }
        again = await client.put("once", "1", idempotency_key="payment 1", timeout=DEADLINE_S)
        assert again.revision == ITEMS[b"once"].mod_revision, "the idempotency key is known"
