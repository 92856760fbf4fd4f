"""A blocking client for commands: ``raftkv.client`` over the standard library, which starts fast.

Most commands send one request. So the first one is sent without asyncio, unless it needs TLS. Later ones use
an event loop in a thread, which reuses connections.

It generates no idempotency keys, because nodes would keep one for each command. So a write that may have been
applied is retried only if the user has given a key.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Coroutine, Generator, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any, TypeVar

from raftkv.client.errors import BadAnswer
from raftkv.client.http.blocking_caller import BlockingCaller
from raftkv.client.http.endpoints import Endpoints
from raftkv.client.requests import Query, Request, query_of
from raftkv.errors import NoQuorum, Outcome

if TYPE_CHECKING:
    from raftkv.client.blocking import Steps
    from raftkv.client.http.caller import Caller
    from raftkv.client.loop_thread import LoopThread

T = TypeVar("T")

PATIENCE_S = 60.0  # how long a command that waits or follows looks for another node


class Cluster:
    """Its calls raise ``RaftkvError``, after ``timeout_s`` at the latest. For one thread."""

    def __init__(self, endpoints: Sequence[str], timeout_s: float) -> None:
        self._first = BlockingCaller(Endpoints(endpoints), timeout_s, idempotent=False)
        self._may_block = all(endpoint.startswith("http:") for endpoint in self.endpoints)

    @cached_property
    def caller(self) -> Caller:
        """For ``run``. It knows what the first request has learned."""
        from raftkv.client.http.caller import Caller  # noqa: PLC0415 - it imports asyncio

        self._may_block = False
        caller = Caller(self._first.endpoints, self.timeout_s, learn=False, idempotent=False)
        caller.cluster, caller.credentials = self._first.cluster, self._first.credentials
        return caller

    @cached_property
    def _thread(self) -> LoopThread:
        from raftkv.client.loop_thread import LoopThread  # noqa: PLC0415 - it imports asyncio

        return LoopThread(self.caller.close)

    def renewed(self) -> Cluster:
        """The same without what this one has learned: it uses another cluster if the first was restored."""
        renewed = Cluster(self.endpoints, self.timeout_s)
        renewed._first.credentials = self._first.credentials  # they know the former token of a replaced file
        return renewed

    @property
    def endpoints(self) -> tuple[str, ...]:
        return self._first.endpoints.given

    @property
    def id(self) -> str:
        """Of the cluster that has answered; "" before."""
        return self._first.cluster.id

    @property
    def timeout_s(self) -> float:
        return self._first.timeout_s

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """The result of ``work``, which uses the ``caller``."""
        return self._thread.run(work)

    def call(self, request: Request) -> dict[str, Any]:
        """The JSON object in the response."""
        try:
            if self._may_block:
                self._may_block = False
                return self._first.call_and_wait(request).json()
            return self.run(self.caller.call(request)).json()
        except BadAnswer as error:
            if request.method == "GET":
                error.outcome = Outcome.NOT_APPLIED
            raise
        except NoQuorum as error:
            if request.method != "GET" and error.outcome == Outcome.NOT_APPLIED:
                error.detail += ". Nothing was changed"
            raise

    def get(self, path: str, **parameters: str | int | None) -> dict[str, Any]:
        return self.call(Request("GET", path, query_of(**parameters)))

    def poll(self, path: str) -> dict[str, Any]:
        """As ``get``, for a command that waits for a change. It outlasts restarts, and asks the next node
        each time: one that is cut off would never show the change.
        """
        endpoints = self._first.endpoints
        endpoints.leave(endpoints.current)
        return self.call(Request("GET", path, wait_s=max(0.0, PATIENCE_S - self.timeout_s)))

    def steps(self, items: AsyncIterator[T]) -> Steps[T]:
        """``items``, which use the ``caller``, as a blocking iterator. Close it."""
        from raftkv.client.blocking import Steps  # noqa: PLC0415 - only a few commands need it

        return Steps(self._thread, items)

    def events(self, path: str, query: Query, **options: Any) -> Generator[dict[str, Any]]:
        """Events as JSON objects: see ``streams.follow``."""
        from raftkv.client.http.streams import follow  # noqa: PLC0415 - only a few commands follow events

        with self.steps(follow(self.caller, path, query, **options)) as groups:
            for group in groups:
                for event in group.events:
                    own_id = {} if event.id is None else {"id": event.id}
                    yield {"event": event.name, **own_id, **event.data}


class DownloadReader:
    """A large response, of the first node that begins one. Then each piece may take ``stall_s``. Close it."""

    def __init__(self, cluster: Cluster, request: Request, stall_s: float) -> None:
        self._cluster = cluster
        self.endpoint, self._response, self._data = cluster.run(
            cluster.caller.download(request, stall_s=stall_s)
        )
        self.headers = self._response.headers

    def read(self, size_bytes: int) -> bytes:
        """The next ``size_bytes``; fewer only at the end. Raises ``Unreachable``."""
        if len(self._data) < size_bytes:
            self._data = self._cluster.run(self._gathered(size_bytes))
        found, self._data = self._data[:size_bytes], self._data[size_bytes:]
        return found

    async def _gathered(self, size_bytes: int) -> bytes:
        pieces, left_bytes = [self._data], size_bytes - len(self._data)
        async for piece in self._response.pieces:
            pieces.append(piece)
            left_bytes -= len(piece)
            if left_bytes <= 0:
                break
        return b"".join(pieces)

    def close(self) -> None:
        self._cluster.run(self._end())

    async def _end(self) -> None:
        self._response.close()
