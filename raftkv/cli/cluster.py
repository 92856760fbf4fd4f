"""A blocking client for commands: ``raftkv.client`` over the standard library, which starts fast.

It generates no idempotency keys, because nodes would keep one for each command. So a write that may have been
applied is retried only if the user has given a key.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Coroutine, Generator, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

from raftkv.client.caller import Caller
from raftkv.client.connections import Connections
from raftkv.client.credentials import Credentials
from raftkv.client.endpoints import Endpoints
from raftkv.client.errors import BadAnswer
from raftkv.client.loop_thread import LoopThread
from raftkv.client.requests import Query, Reply, Request, query_of
from raftkv.errors import NoQuorum, Outcome

if TYPE_CHECKING:
    from raftkv.client.blocking import Steps

T = TypeVar("T")


class Cluster:
    """Its calls raise ``RaftkvError``, after ``timeout_s`` at the latest."""

    def __init__(self, endpoints: Sequence[str], timeout_s: float) -> None:
        self.caller = Caller(Endpoints(endpoints), timeout_s, learn=False, idempotent=False)
        self._thread = LoopThread(self.caller.close)

    def renewed(self) -> Cluster:
        """The same without what this one has learned: it uses another cluster if the first was restored."""
        return Cluster(self.endpoints, self.timeout_s)

    @property
    def endpoints(self) -> tuple[str, ...]:
        return self.caller.endpoints.given

    @property
    def timeout_s(self) -> float:
        return self.caller.timeout_s

    def run(self, work: Coroutine[Any, Any, T]) -> T:
        """The result of ``work``, which uses the ``caller``."""
        return self._thread.run(work)

    def call(self, request: Request) -> dict[str, Any]:
        """The JSON object in the response."""
        try:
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

    def steps(self, items: AsyncIterator[T]) -> Steps[T]:
        """``items``, which use the ``caller``, as a blocking iterator. Close it."""
        from raftkv.client.blocking import Steps  # noqa: PLC0415 - only a few commands need it

        return Steps(self._thread, items)

    def events(self, path: str, query: Query, **options: Any) -> Generator[dict[str, Any]]:
        """Events as JSON objects: see ``streams.follow``."""
        from raftkv.client.streams import follow  # noqa: PLC0415 - only a few commands follow events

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


async def exchange(endpoint: str, request: Request, timeout_s: float) -> Reply:
    """One attempt at one node, of any cluster. Raises ``NotSent`` or ``NoReply``."""
    headers = {**request.headers, **Credentials().headers()}
    once = request._replace(headers=headers, repeatable=False)  # so that the connection is closed at the end
    return Reply(endpoint, *await Connections().exchange(once, endpoint, timeout_s))
