"""Open-loop load: requests are sent at a fixed rate, whether or not earlier ones have completed.

wrk is a closed loop: it waits for a response before it sends the next request, so a stall of the store delays
few requests ("coordinated omission"). Here, each request's latency is measured from its scheduled time. That
includes waiting for a free connection, and up to a millisecond of this program's own delay.
"""

import asyncio
import math
import re
from collections import deque
from collections.abc import Callable, Coroutine, Sequence
from time import perf_counter
from typing import cast

from tools.bench.common.harness import POLL_S, RunError
from tools.bench.common.wrk import LoadResult

CONNECTIONS = 256  # each carries one request at a time
RESPONSE_DEADLINE_S = 10.0  # after the end of the load
_TICK_S = 0.001
_CONTENT_LENGTH = re.compile(rb"\r\ncontent-length: *(\d+)", re.IGNORECASE)


class RequestQueue:
    """Sends due requests over free connections, and records latencies."""

    def __init__(self, make_request: Callable[[], bytes]) -> None:
        """Create an empty queue. ``make_request`` returns a complete HTTP/1.1 request."""
        self.latencies_ms: list[float] = []
        self.errors = 0  # error responses
        self.first_error = b""
        self._make_request = make_request
        self._due_s: deque[float] = deque()  # ``perf_counter`` timestamps
        self._free: deque[Connection] = deque()

    def add(self, due_s: float) -> None:
        """Add a request that is due at ``due_s``."""
        self._due_s.append(due_s)
        self._send()

    def release(self, connection: Connection) -> None:
        """Make ``connection`` available for the next request."""
        self._free.append(connection)
        self._send()

    def count_pending(self, connections: int) -> int:
        """Count the queued and in-flight requests, given the total number of ``connections``."""
        return len(self._due_s) + connections - len(self._free)

    def _send(self) -> None:
        while self._due_s and self._free:
            self._free.popleft().send(self._due_s.popleft(), self._make_request())


class Connection(asyncio.Protocol):
    """An HTTP connection. If it is lost, its request stays pending and counts as failed."""

    def __init__(self, queue: RequestQueue) -> None:
        self._queue = queue
        self._received = b""
        self._due_s = 0.0

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)  # uvloop's isn't a subclass
        self._queue.release(self)

    def send(self, due_s: float, request: bytes) -> None:
        self._due_s = due_s
        self.transport.write(request)

    def data_received(self, data: bytes) -> None:
        self._received += data
        head, _, body = self._received.partition(b"\r\n\r\n")
        length = _CONTENT_LENGTH.search(head)
        if length is None or len(body) < int(length[1]):
            return
        self._received = b""
        self._queue.latencies_ms.append((perf_counter() - self._due_s) * 1e3)
        if head.split(b" ", 2)[1][:1] != b"2":
            self._queue.errors += 1
            self._queue.first_error = self._queue.first_error or head.partition(b"\r\n")[0] + b" " + body
        self._queue.release(self)


async def run_open_loop(
    address: str, make_request: Callable[[], bytes], per_second: float, during: Coroutine[None, None, None]
) -> LoadResult:
    """Send requests to HOST:PORT until ``during`` is done. Raises RunError if none gets a response."""
    host, _, port = address.partition(":")
    loop = asyncio.get_running_loop()
    queue = RequestQueue(make_request)
    opening = (loop.create_connection(lambda: Connection(queue), host, int(port)) for _ in range(CONNECTIONS))
    connections = [await attempt for attempt in opening]
    task = asyncio.create_task(during)
    started_s = perf_counter()
    sent = 0
    while not task.done():
        while sent < (perf_counter() - started_s) * per_second:
            queue.add(started_s + sent / per_second)
            sent += 1
        await asyncio.sleep(_TICK_S)
    await task
    seconds = perf_counter() - started_s
    for _ in range(int(RESPONSE_DEADLINE_S / POLL_S)):
        if not queue.count_pending(CONNECTIONS):
            break
        await asyncio.sleep(POLL_S)
    for transport, _ in connections:
        transport.abort()
    latencies_ms = queue.latencies_ms
    return LoadResult(
        per_second=len(latencies_ms) / seconds,
        p50_ms=percentile(latencies_ms, 50),
        p99_ms=percentile(latencies_ms, 99),
        failed=queue.errors + queue.count_pending(CONNECTIONS),
        max_ms=percentile(latencies_ms, 100),
        errors=queue.first_error.decode(),
    )


def percentile(values: Sequence[float], percent: float) -> float:
    """Return the nearest-rank percentile. Raises RunError if ``values`` is empty."""
    if not values:
        raise RunError("No request was answered")
    return sorted(values)[math.ceil(len(values) * percent / 100) - 1]
