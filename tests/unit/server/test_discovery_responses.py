"""Tests that discovery reads the whole response of another node, however the network splits it."""

from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from aiohttp import web

from raftkv.server.bootstrap.discovery import open_http_discovery
from tests.support.virtual_time import advance
from tools.harness.embedded import make_configs


@pytest.fixture
async def address() -> AsyncIterator[str]:
    """The address of a server that sends each response body in two parts."""

    async def respond(request: web.BaseRequest) -> web.StreamResponse:
        response = web.StreamResponse()
        await response.prepare(request)
        await response.write(b"first ")
        await advance(10)
        await response.write_eof(b"second")
        return response

    runner = web.ServerRunner(web.Server(respond))
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    yield f"127.0.0.1:{runner.addresses[0][1]}"
    await runner.cleanup()


async def test_cluster_info_response_sent_in_two_parts_is_read_completely(
    address: str, tmp_path: Path
) -> None:
    async with open_http_discovery(*make_configs(tmp_path, 1)) as discovery:
        assert await discovery.fetch_cluster_info(f"http://{address}") == b"first second"


async def test_bootstrap_response_sent_in_two_parts_is_read_completely(address: str, tmp_path: Path) -> None:
    async with open_http_discovery(*make_configs(tmp_path, 1)) as discovery:
        assert await discovery.query_initial_member(address, b"") == b"first second"
