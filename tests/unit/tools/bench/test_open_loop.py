"""Tests for the open-loop load generator of ``scripts/bench move-shards``."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager

import pytest

from tests.support.virtual_time import MemoryLoop
from tools.bench.common import open_loop as module
from tools.bench.common.harness import RunError
from tools.bench.common.open_loop import Connection, RequestQueue, percentile, run_open_loop

REQUEST = b"PUT /v1/kv/key HTTP/1.1\r\nContent-Length: 1\r\n\r\nx"
CREATED = b"HTTP/1.1 201 Created\r\ncontent-length: 2\r\n\r\n{}"
ERROR = b"HTTP/1.1 503 Service Unavailable\r\nContent-Length: 0\r\n\r\n"


@pytest.fixture(autouse=True)
def virtual_clock(loop: MemoryLoop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "perf_counter", loop.time)


class RecordingTransport(asyncio.Transport):
    def __init__(self) -> None:
        self.written: list[bytes] = []

    def write(self, data: bytes | bytearray | memoryview) -> None:
        self.written.append(bytes(data))


class RecordingConnection(Connection):
    """Records when each request was due."""

    def __init__(self, queue: RequestQueue) -> None:
        super().__init__(queue)
        self.due_s: list[float] = []

    def send(self, due_s: float, request: bytes) -> None:
        self.due_s.append(due_s)
        super().send(due_s, request)


def connect(queue: RequestQueue) -> tuple[RecordingConnection, RecordingTransport]:
    connection = RecordingConnection(queue)
    transport = RecordingTransport()
    connection.connection_made(transport)
    return connection, transport


def test_latency_includes_waiting_for_a_connection() -> None:
    queue = RequestQueue(lambda: REQUEST)
    connection, transport = connect(queue)
    for due_s in (1.0, 2.0, 3.0):
        queue.add(due_s)
    assert transport.written == [REQUEST]
    assert queue.count_pending(1) == 3
    connection.data_received(CREATED)
    connection.data_received(CREATED)
    assert connection.due_s == [1.0, 2.0, 3.0]
    assert queue.count_pending(1) == 1
    first_ms, second_ms = queue.latencies_ms
    assert first_ms - second_ms == pytest.approx(1_000), "both finished together, but were due 1 s apart"


def test_requests_do_not_wait_for_earlier_responses() -> None:
    queue = RequestQueue(lambda: REQUEST)
    transports = [connect(queue)[1] for _ in range(2)]
    queue.add(1.0)
    queue.add(2.0)
    assert [transport.written for transport in transports] == [[REQUEST], [REQUEST]]


def test_latency_is_recorded_only_when_response_is_complete() -> None:
    queue = RequestQueue(lambda: REQUEST)
    connection, _ = connect(queue)
    queue.add(1.0)
    for at in range(len(CREATED)):
        assert not queue.latencies_ms
        connection.data_received(CREATED[at : at + 1])
    assert len(queue.latencies_ms) == 1
    assert queue.count_pending(1) == queue.errors == 0


def test_error_responses_are_counted() -> None:
    queue = RequestQueue(lambda: REQUEST)
    connection, _ = connect(queue)
    for response in (ERROR, CREATED, ERROR):
        queue.add(1.0)
        connection.data_received(response)
    assert queue.errors == 2


class Server:
    """Sends the response ``respond(n)`` to request n, or closes the connection if that is None."""

    def __init__(self, respond: Callable[[int], bytes | None]) -> None:
        self.requests = 0
        self.respond = respond
        self.hundred_requests = asyncio.Event()
        self.all_closed = asyncio.Event()
        self.open: set[ServerConnection] = set()

    async def until_hundred_requests(self) -> None:
        await self.hundred_requests.wait()


class ServerConnection(asyncio.Protocol):
    def __init__(self, server: Server) -> None:
        self._server = server

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        assert isinstance(transport, asyncio.Transport)
        self._transport = transport
        self._server.open.add(self)

    def connection_lost(self, exc: Exception | None) -> None:
        self._server.open.remove(self)
        if not self._server.open:
            self._server.all_closed.set()

    def data_received(self, data: bytes) -> None:
        self._server.requests += 1
        response = self._server.respond(self._server.requests)
        if response is None:
            self._transport.close()
        else:
            self._transport.write(response)
        if self._server.requests == 100:
            self._server.hundred_requests.set()


@asynccontextmanager
async def serving(respond: Callable[[int], bytes | None]) -> AsyncIterator[tuple[Server, str]]:
    """Yields the server and its HOST:PORT. At the end, waits until all connections are closed."""
    server = Server(respond)
    listening = await asyncio.get_running_loop().create_server(
        lambda: ServerConnection(server), "127.0.0.1", 0
    )
    async with listening:
        yield server, f"127.0.0.1:{listening.sockets[0].getsockname()[1]}"
        await server.all_closed.wait()


async def test_open_loop_sends_requests_until_given_task_finishes() -> None:
    async with serving(lambda _: CREATED) as (server, address):
        run = await run_open_loop(address, lambda: REQUEST, 1_000, server.until_hundred_requests())
    assert server.requests >= 100
    assert run.failed == 0
    assert run.per_second > 0
    assert 0 < run.p50_ms <= run.p99_ms


async def test_requests_without_response_count_as_failed() -> None:
    async with serving(lambda n: None if n in (10, 20) else CREATED) as (server, address):
        run = await run_open_loop(address, lambda: REQUEST, 1_000, server.until_hundred_requests())
    assert run.failed == 2


def test_percentile_uses_nearest_rank_and_rejects_empty_input() -> None:
    values = [float(n) for n in range(200, 0, -1)]
    assert [percentile(values, percent) for percent in (50, 99, 100)] == [100, 198, 200]
    assert percentile([7.0], 50) == 7
    with pytest.raises(RunError):
        percentile([], 50)
