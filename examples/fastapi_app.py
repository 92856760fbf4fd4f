"""A FastAPI service. Start it with: uvicorn --workers 2 fastapi_app:app"""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI, HTTPException, Request
from fastapi.responses import JSONResponse
from pydantic import BaseModel, PositiveInt

import raftkv
from raftkv.settings import LiveSettings

logging.basicConfig(level=logging.INFO, format="[%(process)d] %(levelname)s %(message)s")
log = logging.getLogger(__name__)


class Settings(BaseModel):
    greeting: str = "hello"  # the key config/greeting
    price_cents: PositiveInt = 500


class Shop:
    """The service without HTTP, so that a test can run it with any client."""

    def __init__(self, client: raftkv.AsyncClient) -> None:
        self.client = client
        self.settings = LiveSettings(Settings, client, "config/")
        self.settings.view.on_change(lambda _: log.info("Settings: %s", self.settings.current))
        self.orders = client.queue("orders")

    async def place_order(self, order_id: str) -> None:
        await self.orders.put({"cents": self.settings.current.price_cents}, id=order_id)

    async def write_invoice(self, job: raftkv.AsyncJob) -> None:
        """Give each order one invoice, numbered without gaps."""
        key = f"invoices/{job.id}"
        async with self.client.lock("invoice-number", ttl=5) as lock:
            if await self.client.get(key):
                return  # the order was placed or delivered twice
            last = await self.client.get("invoice-number")
            number = int(last.text) + 1 if last else 1
            invoice = {"number": number, "cents": job.json()["cents"]}

            async def save(tx: raftkv.AsyncTransaction) -> None:
                tx.require(lock.held())  # if this fails, the queue retries the job
                tx.put(key, invoice)
                tx.put("invoice-number", str(number))

            await self.client.transact(save)

    async def poll_feed(self, leadership: raftkv.AsyncLeadership) -> None:
        """Poll in one process at a time. The task is cancelled if that process loses leadership."""
        while True:
            log.info("Polling with token %d", leadership.fencing_token)
            await asyncio.sleep(0.5)

    async def clean_up(self, run: raftkv.Run) -> None:
        """Clean up. Each scheduled run happens in only one process."""
        log.info("Cleaning up for %s", run.due.isoformat())

    async def work(self) -> None:
        await asyncio.gather(
            self.orders.work(self.write_invoice),
            self.client.run_as_leader("feed", self.poll_feed, ttl=5),
            self.client.schedule("clean-up", "*/2 * * * * *", self.clean_up, ttl=5),
        )


client = raftkv.AsyncClient()
shop = Shop(client)


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with client, shop.settings:
        work = asyncio.create_task(shop.work())
        await asyncio.wait([work], timeout=1)
        if work.done():
            work.result()  # fails the startup if the work couldn't start
        yield
        client.stop()  # finishes current work and resigns, so another process takes over immediately
        await work


app = FastAPI(lifespan=lifespan)


@app.get("/")
async def home() -> dict[str, str]:
    return {"greeting": shop.settings.current.greeting}


@app.put("/orders/{order_id}", status_code=202)
async def place_order(order_id: int) -> None:
    await shop.place_order(str(order_id))


@app.get("/search")
async def search(customer: int) -> dict[str, list[str]]:
    """Each customer has one quota, whichever worker gets the request."""
    quota = client.rate_limiter(f"search-{customer}", rate=50, per="1h")
    if not await quota.try_acquire():
        retry_after = f"{await quota.retry_after() + 0.5:.0f}"  # in whole seconds, rounded up
        raise HTTPException(429, "Your quota is used up.", {"Retry-After": retry_after})
    return {"results": []}


@app.exception_handler(raftkv.RaftkvError)
async def unavailable(request: Request, error: raftkv.RaftkvError) -> JSONResponse:
    log.warning("No response for %s: %s", request.url.path, error)
    return JSONResponse({"detail": "Try again later."}, status_code=503)
