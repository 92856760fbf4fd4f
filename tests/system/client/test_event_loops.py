"""Tests for ``AsyncClient`` when a real asyncio event loop shuts down."""

import asyncio
import gc

import pytest

from raftkv import AsyncClient
from tests.support.api.node import RestNode
from tools.harness.waiting import DEADLINE_S


@pytest.mark.filterwarnings(
    "ignore::ResourceWarning"
)  # connections of the ended loop, until they are collected
def test_lock_view_and_registration_can_be_closed_on_later_event_loop(node: RestNode) -> None:
    """A client and its resources outlive ``asyncio.run``."""
    client = AsyncClient(node.url, timeout=DEADLINE_S, learn=False)
    lock = client.lock("two loops", ttl=3600)
    view = client.view("two loops/")
    registration = client.register("two loops", "here:1", ttl=3600)

    async def begin() -> None:
        await client.put("two loops/a", "1")
        await lock.acquire()
        await view.start()
        await registration.start()

    async def end() -> None:
        assert view.value("two loops/a") == b"1"
        with pytest.raises(RuntimeError, match="event loop has ended"):
            await view.changed(timeout=DEADLINE_S)
        await asyncio.gather(lock.release(), view.stop(), registration.stop())
        assert (await client.lock_info("two loops")).holder is None
        assert await client.instances("two loops") == ()

    for _ in range(2):
        asyncio.run(begin())
        asyncio.run(end())
    asyncio.run(client.close())
    gc.collect()


def test_breaking_out_of_watch_loop_logs_no_asyncio_error(
    node: RestNode, caplog: pytest.LogCaptureFixture
) -> None:
    """This holds even if nothing closes the generator before the event loop shuts down."""

    async def main() -> None:
        async with AsyncClient(node.url, timeout=DEADLINE_S, learn=False) as client:
            written = await client.put("left", "1")
            async for event in client.watch("left", from_revision=written.revision):
                assert event.key == "left"
                break

    asyncio.run(main())
    assert [record for record in caplog.records if record.name == "asyncio"] == []
