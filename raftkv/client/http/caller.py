"""Sends requests to the cluster with asyncio, by the rules in ``retries``."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable, Coroutine, Mapping
from contextlib import closing
from typing import Any, Generic, NamedTuple, TypeVar

from raftkv.base.cluster_id import HEADER
from raftkv.base.durations import Duration
from raftkv.client.errors import Unreachable, read_error
from raftkv.client.http.attempts import Attempt, Running
from raftkv.client.http.connections import Connections, Response
from raftkv.client.http.credentials import Credentials
from raftkv.client.http.discovery import EndpointDiscovery
from raftkv.client.http.endpoints import Endpoints
from raftkv.client.http.http1 import NoReply, NotSent
from raftkv.client.http.retries import BaseCaller, above_zero
from raftkv.client.http.tls import TlsSettings
from raftkv.client.requests import Query, Reply, Request
from raftkv.errors import (
    RaftkvError,
)

T = TypeVar("T")


class Download(NamedTuple):
    """A response whose body is still arriving: its first piece, and the rest in ``response.pieces``."""

    endpoint: str
    response: Response
    first: bytes


class Caller(BaseCaller):
    """For one event loop at a time. Close it."""

    discovery: EndpointDiscovery

    def __init__(
        self,
        endpoints: Endpoints,
        timeout: Duration,
        *,
        learn: bool,
        idempotent: bool,
        tls: TlsSettings | None = None,
        credentials: Credentials | None = None,
        connections: Connections | None = None,
    ) -> None:
        """``tls`` and ``credentials``: None: as in the environment. ``connections``: None: its own."""
        super().__init__(endpoints, timeout, idempotent=idempotent, credentials=credentials)
        self.tls = tls or TlsSettings.of()
        self.discovery = EndpointDiscovery(endpoints, self.exchange, is_on=learn)
        self._connections = connections
        self._closed = False

    async def close(self) -> None:
        self._closed = True
        connections, self._connections = self._connections, None
        if connections is None:
            return
        if connections.loop is not asyncio.get_running_loop():
            connections.abandon()
            return
        await self.discovery.close()
        await connections.close()

    def _time(self) -> float:
        return asyncio.get_running_loop().time()

    def _running(self, discard: Callable[[T], None]) -> Running[T]:
        return _Tasks(discard)

    async def _send(
        self, request: Request, endpoint: str, timeout_s: float, attempt: Attempt | None
    ) -> tuple[int, Mapping[str, str], bytes]:
        return await self._connected().exchange(request, endpoint, timeout_s, attempt)

    def _connected(self) -> Connections:
        """The connections of the event loop that runs now. The previous loop has ended, or belongs to another
        process.
        """
        before = self._connections
        if before is not None and before.loop is asyncio.get_running_loop():
            return before
        if self._closed:
            raise RuntimeError("this client is closed")
        if before is not None:
            if before.loop is not None and before.loop.is_running():
                raise RuntimeError(
                    "this AsyncClient is in use on another event loop: make one for each, or use a "
                    "raftkv.Client, which all threads may share"
                )
            before.abandon()
        self.discovery.restart()
        self._connections = Connections(self.tls)
        return self._connections

    # -- endless and large responses -------------------------------------------------------------------------

    async def open(self, endpoint: str, request: Request, *, head_s: float, stall_s: float) -> Response:
        """A successful response of ``endpoint``, as soon as its head arrives, within ``head_s``. Each piece
        of the body may take ``stall_s``. Close it.

        Raises ``RaftkvError``, also when the body is read.
        """
        try:
            response = await self._connected().open(
                self._addressed(request), endpoint, head_s=head_s, stall_s=stall_s
            )
        except (NotSent, NoReply) as error:
            raise self._unreachable(endpoint, error) from error
        self.endpoints.answered(endpoint)
        response = response._replace(pieces=self._pieces(endpoint, response))
        if response.status >= 300:
            with closing(response):
                raise read_error(Reply(endpoint, response.status, response.headers, await response.read()))
        self.cluster.hear(response.headers.get(HEADER.lower(), ""))
        return response

    async def _pieces(self, endpoint: str, response: Response) -> AsyncGenerator[bytes]:
        try:
            async for piece in response.pieces:
                yield piece
        except NoReply as error:
            raise self._unreachable(endpoint, error) from error

    def _unreachable(self, endpoint: str, error: NotSent | NoReply) -> Unreachable:
        self.endpoints.failed(endpoint, error)
        return Unreachable(f"{endpoint}: {error}")

    async def download(
        self, request: Request, *, stall_s: float, timeout: Duration | None = None
    ) -> Download:
        """A successful response of the first node that starts to send one within the timeout. Close it."""

        async def begin(attempt: Attempt) -> Download | RaftkvError:
            endpoint = attempt.endpoint
            try:
                response = await self.open(endpoint, attempt.request, head_s=attempt.limit_s, stall_s=stall_s)
            except RaftkvError as error:
                return error
            try:
                return Download(endpoint, response, await anext(response.pieces, b""))
            except BaseException as error:
                response.close()
                if isinstance(error, RaftkvError):
                    return error
                raise

        timeout_s = self.timeout_s if timeout is None else above_zero(timeout)
        return await self.first_success(request, timeout_s, begin, discard=lambda late: late.response.close())


class _Tasks(Generic[T]):
    """``attempts.Running``, with a task for each attempt."""

    def __init__(self, discard: Callable[[T], None]) -> None:
        self._discard = discard
        self._tasks: dict[asyncio.Task[T], Attempt] = {}

    def __len__(self) -> int:
        return len(self._tasks)

    def start(self, attempt: Attempt, work: Coroutine[Any, Any, T]) -> None:
        self._tasks[asyncio.create_task(work)] = attempt

    async def next(self, timeout_s: float) -> tuple[Attempt, T] | None:
        if self._tasks:
            limit_s = None if timeout_s == float("inf") else timeout_s
            await asyncio.wait(self._tasks, timeout=limit_s, return_when=asyncio.FIRST_COMPLETED)
        else:
            await asyncio.sleep(timeout_s)
        task = next((each for each in self._tasks if each.done()), None)
        return None if task is None else (self._tasks.pop(task), task.result())

    def abandon(self) -> None:
        for task in self._tasks:
            if not task.get_loop().is_closed():
                task.cancel()
                task.add_done_callback(self._ended)

    def _ended(self, task: asyncio.Task[T]) -> None:
        if not task.cancelled() and task.exception() is None:
            self._discard(task.result())


class Calls:
    """Methods for one topic. All parts of a client share a ``caller``."""

    def __init__(self, caller: Caller) -> None:
        self._caller = caller

    @property
    def cluster_id(self) -> str:
        """Id of the cluster; "" before its first response. It changes when the cluster is restored or
        recovered.
        """
        return self._caller.cluster.id

    async def _json(self, request: Request, timeout: Duration | None = None) -> dict[str, Any]:
        """The JSON object in the response."""
        return (await self._caller.call(request, timeout)).json()

    async def _look(self, path: str, query: Query = (), timeout: Duration | None = None) -> dict[str, Any]:
        """The same for a GET."""
        return await self._json(Request("GET", path, query), timeout)
