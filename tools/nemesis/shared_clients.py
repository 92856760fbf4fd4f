"""The shared client workload: tasks share an ``AsyncClient``, and threads share a ``Client``.

Their calls use WebSockets and the keys of the single-key clients, and are part of the same history.
``SharedClientWorkload`` checks everything else immediately: if it raises, the process exits with an error.
"""

import asyncio
import os
import random
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

from raftkv import AsyncClient, Client
from raftkv.verify.history import Operation, RecordedOutcome
from tools.harness.access import CA_VARIABLE, TOKEN_VARIABLE, build_node_url
from tools.harness.websocket_counter import WebSocketCallCounter
from tools.nemesis.client import FAILURE_PAUSE_S
from tools.nemesis.pause import pause
from tools.nemesis.request_log import PREFIX, LoggedRequest, RequestRecorder, select_requests
from tools.nemesis.single_key import draw_key
from tools.shared_client.workload import UNAVAILABLE, SharedClientWorkload

PREFIXES = {kind: f"{PREFIX}shared/{{{kind}}}/" for kind in ("tasks", "threads")}
# Callers per client. With fewer, a store with three groups gets too few concurrent calls per group.
CALLERS = 24
# All callers start a short burst of calls together, so that calls overlap without a high load.
CALLS = 2
PAUSE_S = 0.8


class _ThreadedClientAdapter:
    """Makes a ``Client``'s calls awaitable by running them in threads. A cancelled call keeps running."""

    def __init__(self, client: Client, threads: ThreadPoolExecutor) -> None:
        self._client = client
        self._threads = threads

    def __getattr__(self, name: str) -> Callable[..., Awaitable[Any]]:
        method = getattr(self._client, name)
        return lambda *args, **options: asyncio.wrap_future(self._threads.submit(method, *args, **options))


async def run(
    nodes: list[str],
    rng: random.Random,
    record: RequestRecorder,
    record_operation: Callable[[Operation], None],
    stopping: asyncio.Event,
) -> None:
    urls = [*map(build_node_url, nodes)]
    options: dict[str, Any] = {"ca": os.environ.get(CA_VARIABLE), "token": os.environ.get(TOKEN_VARIABLE)}

    async def run_workload(kind: str, client: Any, socket_calls: WebSocketCallCounter) -> None:
        shared = SharedClientWorkload(
            kind, client, rng, record_operation, prefix=PREFIXES[kind], now=time.monotonic
        )
        await _retry_while_unavailable(shared.prepare)
        async with asyncio.TaskGroup() as group:
            while not stopping.is_set():
                callers = [group.create_task(_run_burst(shared, rng)) for _ in range(CALLERS)]
                await asyncio.wait(callers)
                await pause(PAUSE_S)
        await _retry_while_unavailable(shared.check_counter)
        now = time.monotonic()
        counts = {f"calls of {kind} {outcome}": number for outcome, number in shared.outcomes.items()}
        counts[f"calls of {kind} over a socket"] = socket_calls.count
        record(
            LoggedRequest(kind, "share a client", now, now, RecordedOutcome.OK, response={"counts": counts})
        )

    with Client(urls, **options) as blocking, ThreadPoolExecutor(2 * CALLERS) as threads:
        async with AsyncClient(urls, **options) as client, asyncio.TaskGroup() as group:
            group.create_task(run_workload("tasks", client, WebSocketCallCounter(client)))
            group.create_task(
                run_workload(
                    "threads", _ThreadedClientAdapter(blocking, threads), WebSocketCallCounter(blocking)
                )
            )


async def _run_burst(shared: SharedClientWorkload, rng: random.Random) -> None:
    for _ in range(CALLS):
        await shared.step(draw_key(rng, time.monotonic()))


async def _retry_while_unavailable(call: Callable[[], Awaitable[None]]) -> None:
    while True:
        with suppress(*UNAVAILABLE):
            return await call()
        await pause(FAILURE_PAUSE_S)


def count(requests: Sequence[LoggedRequest]) -> Counter[str]:
    counts = Counter({f"calls of {kind} over a socket": 0 for kind in PREFIXES})
    for request in select_requests(requests, "share a client"):
        counts.update(request.response["counts"])
    return counts
