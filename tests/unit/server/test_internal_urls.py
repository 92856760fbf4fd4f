"""Tests that nodes in containers advertise published URLs to the host, and internal URLs to containers."""

from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import aiohttp

from raftkv import Node
from raftkv.config import Address
from raftkv.consensus.types import NodeId
from raftkv.server.bootstrap.rules import InitialMemberMessage, encode_bootstrap_message
from tools.harness.embedded import make_configs
from tools.harness.waiting import until


async def test_host_header_selects_published_or_internal_member_urls(tmp_path: Path) -> None:
    first, second = (
        replace(
            config,
            listen=Address("0.0.0.0", config.listen.port),
            cluster={node: Address(f"10.0.0.{node[1]}", at.port) for node, at in config.cluster.items()},
            advertise=f"http://127.0.0.1:{number}",
        )
        for number, config in enumerate(make_configs(tmp_path, 2), 1)
    )
    port = first.listen.port
    published = ["http://127.0.0.1:1", "http://127.0.0.1:2"]
    internal = [f"http://10.0.0.1:{port}", f"http://10.0.0.2:{second.listen.port}"]
    expected = {"localhost:1": published, f"n1:{port}": internal, f"127.0.0.1:{port}": internal}
    async with Node(first) as node, Node(second), aiohttp.ClientSession(node.url) as session:
        await node.barrier()
        await until(lambda: all(peer.status for peer in node._started_runtime.service.peers()))
        for host, urls in expected.items():
            cluster = await (await session.get("/v1/cluster", headers={"Host": host})).json()
            assert [member["url"] for member in cluster["members"]] == urls
            assert cluster["leader_url"] in urls
            status = await (await session.get("/v1/status", headers={"Host": host})).json()
            assert status["url"] == urls[0]

        # A node that is rejected runs in another container, so it is told to join at the internal URL.
        non_member = InitialMemberMessage(NodeId("n4"), "d4", "n4:9000", (NodeId("n4"),), "", 1)
        response = node._started_runtime._on_bootstrap_request(encode_bootstrap_message(non_member))
        assert internal[0].encode() in (response or b"")

        # A peer reports its internal URL after its hello, and clients must notice when that has arrived.
        service = node._started_runtime.service
        (peer,) = service.peers()
        service.refresh_members_checksum()
        with patch.dict(peer.status, internal_url=None):
            assert service.refresh_members_checksum()
