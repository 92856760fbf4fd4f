"""The time limits of one request to one node."""

from __future__ import annotations

import asyncio
import ssl

import pytest

from raftkv.client.http.session import HttpSession
from raftkv.client.http.transport import NoResponse
from raftkv.client.requests import Request
from raftkv.client.runtime.event_loop import EventLoopRuntime
from raftkv.sim.world.transport import SimHttpTransport
from tests.support.client.stub import HANGS, Answer, Slow, Step, Stub


@pytest.mark.parametrize(
    "step", [HANGS, Slow(Answer({"key": "long enough"}), head_s=5, body_s=20)], ids=["head", "body"]
)
async def test_the_timeout_is_for_the_whole_response(step: Step) -> None:
    exchanges = HttpSession(EventLoopRuntime(), SimHttpTransport(), ssl.create_default_context)
    loop = asyncio.get_running_loop()
    async with Stub([step]) as node:
        began_s = loop.time()
        with pytest.raises(NoResponse, match="no response in time"):
            await exchanges.fetch(Request("GET", "/"), node.url, 10)
        assert loop.time() - began_s == pytest.approx(10, abs=0.01)
