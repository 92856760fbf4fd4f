"""Tests for rejecting browser and client API requests on the peer port."""

import aiohttp
import pytest

from raftkv.transport.hello import LINK_PATH
from raftkv.transport.snapshot_transfer import SNAPSHOT_PATH
from tests.support.transport.snapshots import FakeSnapshotReceiver, snapshot_peers

BROWSER_HEADERS = [
    {"Origin": "https://pages.example"},
    {"origin": "null"},
    {"Sec-Fetch-Site": "same-origin"},
    {"sec-fetch-mode": "no-cors"},
]


@pytest.mark.parametrize("headers", BROWSER_HEADERS, ids=str)
async def test_browser_requests_to_peer_port_are_rejected_with_403(headers: dict[str, str]) -> None:
    receiver = FakeSnapshotReceiver()
    async with (
        snapshot_peers(receiver) as (_, address),
        aiohttp.ClientSession(f"http://{address}") as session,
    ):
        for method, path in (("POST", SNAPSHOT_PATH), ("GET", LINK_PATH), ("GET", "/"), ("OPTIONS", "/x")):
            async with session.request(method, path, data=b"x", headers=headers) as reply:
                assert reply.status == 403, (method, path)
                assert "raftkv nodes" in await reply.text()
                assert not [name for name in reply.headers if name.startswith("Access-Control")]
        with pytest.raises(aiohttp.WSServerHandshakeError, match="403"):
            await session.ws_connect(LINK_PATH, headers=headers)
    assert receiver.offers == []


async def test_client_request_to_peer_port_gets_404_with_port_hint() -> None:
    async with (
        snapshot_peers(FakeSnapshotReceiver()) as (_, address),
        aiohttp.ClientSession(f"http://{address}") as session,
        session.get("/v1/kv/hello") as reply,
    ):
        assert reply.status == 404
        assert "Clients use the port in --listen" in await reply.text()
