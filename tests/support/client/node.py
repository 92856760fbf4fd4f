"""The real REST server over a fake service, with the limits of a real node and leases that expire."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import replace

from tests.support.api.node import FakeService
from tests.support.virtual_time import advance
from tools.harness.api_limits import LIMITS
from tools.harness.encoded import encode_tick

REALISTIC_LIMITS = replace(LIMITS, max_key_bytes=1024, max_value_bytes=1 << 20, max_request_bytes=4 << 20)

_TICK_MS = 50


@asynccontextmanager
async def running_cluster_clock(service: FakeService) -> AsyncIterator[None]:
    """Advance cluster time with the event loop's clock, so that leases expire."""

    async def tick() -> None:
        while True:
            service.time_ms = round(asyncio.get_running_loop().time() * 1000)
            if service.machine.next_expiry_ms <= service.time_ms:
                await service.propose(encode_tick())
            await advance(_TICK_MS)

    tick_task = asyncio.create_task(tick())
    try:
        yield
    finally:
        tick_task.cancel()
