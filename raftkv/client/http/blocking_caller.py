"""Sends requests without asyncio, whose import would take a quarter of the time of ``raftkv get``.

It runs the same coroutines as ``caller`` does, from ``retries`` and ``http1``. Here their I/O blocks, so they
never suspend, and need no event loop. Only for ``http://``, not for HEAD requests, and each attempt has a
thread and a new connection.
"""

from __future__ import annotations

import selectors
import socket
import time
from collections.abc import Callable, Coroutine, Mapping
from contextlib import ExitStack, suppress
from queue import Empty, SimpleQueue
from threading import Thread
from typing import Any, Generic, TypeVar
from urllib.parse import urlsplit

from raftkv.client.http import http1
from raftkv.client.http.attempts import Attempt, Running
from raftkv.client.http.retries import BaseCaller
from raftkv.client.requests import Reply, Request

T = TypeVar("T")


class BlockingCaller(BaseCaller):
    def call_and_wait(self, request: Request) -> Reply:
        """The result of ``call``."""
        return _result_of(self.call(request))

    def _time(self) -> float:
        return time.monotonic()

    def _running(self, discard: Callable[[T], None]) -> Running[T]:
        return _Threads()  # its results hold no connections

    async def _send(
        self, request: Request, endpoint: str, timeout_s: float, attempt: Attempt | None
    ) -> tuple[int, Mapping[str, str], bytes]:
        now, pieces = time.monotonic(), []
        data = http1.request_head(request, endpoint) + (request.body or b"")
        with _connect(endpoint, now + (timeout_s if attempt is None else attempt.connect_s)) as connection:
            reader = _Reader(connection, data, now + timeout_s)
            status, headers, _ = await http1.response_head(reader)
            async for piece in http1.response_body(reader, status, headers):
                pieces.append(piece)
                if attempt is not None:
                    attempt.note_progress()
            return status, headers, b"".join(pieces)


def _result_of(work: Coroutine[Any, Any, T]) -> T:
    try:
        work.send(None)
    except StopIteration as done:
        result: T = done.value
        return result
    raise AssertionError("a blocking call must not wait for an event loop")


class _Threads(Generic[T]):
    """``attempts.Running``, with a thread for each attempt."""

    def __init__(self) -> None:
        self._count = 0
        self._ended: SimpleQueue[tuple[Attempt, T] | BaseException] = SimpleQueue()

    def __len__(self) -> int:
        return self._count

    def start(self, attempt: Attempt, work: Coroutine[Any, Any, T]) -> None:
        def run() -> None:
            try:
                self._ended.put((attempt, _result_of(work)))
            except BaseException as error:
                self._ended.put(error)

        self._count += 1
        Thread(target=run, daemon=True).start()

    async def next(self, timeout_s: float) -> tuple[Attempt, T] | None:
        try:
            ended = self._ended.get(timeout=None if timeout_s == float("inf") else max(0.0, timeout_s))
        except Empty:
            return None
        self._count -= 1
        if isinstance(ended, BaseException):
            raise ended
        return ended

    def abandon(self) -> None:
        """Each thread ends at its attempt's time limit, or with the process."""


class _Reader:
    """An ``http1.Reader`` that raises ``NoReply`` or ``NotSent`` at the deadline. NB: it sends the request
    while it waits for the response: a node that rejects a large body responds before it has read it.
    """

    def __init__(self, connection: socket.socket, request: bytes, deadline: float) -> None:
        connection.setblocking(False)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._connection = connection
        self._request = self._unsent = memoryview(request)
        self._deadline = deadline
        self._received = b""

    async def read(self, size_bytes: int) -> bytes:
        data = self._received or self._receive()
        self._received = data[size_bytes:]
        return data[:size_bytes]

    async def until(self, separator: bytes) -> bytes:
        while separator not in self._received and (more := self._receive()):
            self._received += more
            if len(self._received.partition(separator)[0]) > http1.PIECE_BYTES:
                raise ValueError("no separator was found")
        line, end, self._received = self._received.partition(separator)
        return line + end

    def _receive(self) -> bytes:
        while (left_s := self._deadline - time.monotonic()) > 0:
            with suppress(OSError):  # if the connection is broken, what came before can still be read
                self._unsent = self._unsent[self._connection.send(self._unsent) :]
            try:
                return self._connection.recv(http1.PIECE_BYTES)
            except BlockingIOError:
                events = selectors.EVENT_READ | (selectors.EVENT_WRITE if self._unsent else 0)
            except OSError:
                return b""
            with selectors.DefaultSelector() as selector:
                selector.register(self._connection, events)
                selector.select(left_s)
        if len(self._unsent) == len(self._request):
            raise http1.not_connected(TimeoutError())
        raise http1.NoReply(http1.NO_REPLY_IN_TIME)


def _connect(endpoint: str, deadline: float) -> socket.socket:
    """To the first of the host's addresses that accepts. Raises ``NotSent``."""
    errors: list[OSError] = []
    for family, kind, protocol, _, address in _look_up(endpoint, deadline):
        try:
            with ExitStack() as on_error:
                connection = on_error.enter_context(socket.socket(family, kind, protocol))
                connection.settimeout(max(deadline - time.monotonic(), 0.001))  # 0 would mean non-blocking
                connection.connect(address)
                on_error.pop_all()
                return connection
        except OSError as error:
            errors.append(error)
    # The node is only absent if all addresses refuse.
    raise http1.not_connected(min(errors, key=lambda error: isinstance(error, ConnectionRefusedError)))


def _look_up(endpoint: str, deadline: float) -> list[Any]:
    """The result of ``getaddrinfo``, which has no timeout, and so runs in a thread. Raises ``NotSent``."""
    parts, results = urlsplit(endpoint), list[list[Any] | Exception]()
    host = str(parts.hostname)

    def look_up() -> None:
        try:
            name = host.encode() if host.isascii() else host  # for text, Python imports the IDNA codec
            results.append(socket.getaddrinfo(name, parts.port or 80, 0, socket.SOCK_STREAM))
        except Exception as error:
            results.append(error)

    thread = Thread(target=look_up, daemon=True)
    thread.start()
    thread.join(deadline - time.monotonic())
    result = results[0] if results else TimeoutError()
    if isinstance(result, Exception):
        raise http1.not_connected(result) if isinstance(result, OSError) else result
    return result
