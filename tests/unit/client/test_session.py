"""Tests for the timeout of a single ``HttpSession`` request."""

import asyncio
import ssl

import pytest

from raftkv.client.http.session import HttpSession
from raftkv.client.http.transport import NoResponse
from raftkv.client.requests import Request
from raftkv.client.runtime.event_loop import EventLoopRuntime
from raftkv.sim.world.transport import SimHttpTransport
from tests.support.client.stub import HANGS, ScriptStep, SlowResponse, StubNode, StubResponse


@pytest.mark.parametrize(
    "step",
    [HANGS, SlowResponse(StubResponse({"key": "long enough"}), head_s=5, body_s=20)],
    ids=["head", "body"],
)
async def test_fetch_timeout_covers_both_response_headers_and_body(step: ScriptStep) -> None:
    session = HttpSession(EventLoopRuntime(), SimHttpTransport(), ssl.create_default_context)
    loop = asyncio.get_running_loop()
    async with StubNode([step]) as node:
        started_s = loop.time()
        with pytest.raises(NoResponse, match="no response in time"):
            await session.fetch(Request("GET", "/"), node.url, 10)
        assert loop.time() - started_s == pytest.approx(10, abs=0.01)
