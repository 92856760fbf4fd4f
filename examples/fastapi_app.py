"""A FastAPI service. Start it with: uvicorn --workers 2 fastapi_app:app"""

import asyncio
import logging
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from fastapi import FastAPI, HTTPException, Request
from fastapi.responses import JSONResponse

import raftkv

logging.basicConfig(level=logging.INFO, format="[%(process)d] %(levelname)s %(message)s")
log = logging.getLogger(__name__)

client = raftkv.AsyncClient()
config = client.view("config/")


@config.on_change
def log_settings(items: dict[str, raftkv.Item]) -> None:
    log.info("Settings: %s", {key: item.text for key, item in items.items()})


async def poll_feed(leadership: raftkv.AsyncLeadership) -> None:
    """Poll in one worker at a time. The task is cancelled if that worker loses leadership."""
    while True:
        log.info("Polling with token %d", leadership.fencing_token)
        await asyncio.sleep(0.5)


async def clean_up(run: raftkv.Run) -> None:
    """Clean up. Each scheduled run happens in only one worker."""
    log.info("Cleaning up for %s", run.due.isoformat())


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with client, config:
        tasks = [
            asyncio.create_task(client.run_as_leader("feed", poll_feed, ttl=5)),
            asyncio.create_task(client.schedule("clean-up", "*/2 * * * * *", clean_up, ttl=5)),
        ]
        yield
        client.stop()  # finishes a run and resigns, so another worker takes over immediately
        await asyncio.gather(*tasks)


app = FastAPI(lifespan=lifespan)


@app.get("/")
async def home() -> dict[str, str]:
    return {"greeting": config.value("config/greeting", b"hello").decode()}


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
