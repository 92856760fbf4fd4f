"""Tests for the FastAPI service. Run them with: pytest test_fastapi_app.py"""

import asyncio

from fastapi_app import Shop

from raftkv import AsyncClient, Client
from raftkv.testing import Sim, simulate


def test_invoice_has_configured_price(raftkv_client: Client, raftkv_endpoints: str) -> None:
    async def buy() -> None:
        shop = Shop(AsyncClient(raftkv_endpoints))
        async with shop.client, shop.settings:
            await shop.place_order("7")
            await shop.orders.work(shop.write_invoice, until_empty=True)

    raftkv_client.put("config/price_cents", "750")
    asyncio.run(buy())
    assert [item.json() for item in raftkv_client.scan("invoices/")] == [{"number": 1, "cents": 750}]


@simulate(seeds=10, duration="20s")
async def test_each_order_gets_one_invoice_despite_faults(sim: Sim) -> None:
    async def serve(client: AsyncClient, name: str) -> None:
        shop = Shop(client)
        async with shop.settings:
            await shop.place_order(f"{name}1")  # a restarted process places its orders again
            await shop.place_order(f"{name}2")
            await shop.work()

    for name in ("a", "b"):
        sim.process(name, serve, name)

    @sim.eventually
    async def invoices_are_numbered_without_gaps() -> None:
        numbers = [item.json()["number"] async for item in sim.client().scan("invoices/")]
        assert sorted(numbers) == [1, 2, 3, 4]
