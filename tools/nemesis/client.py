"""Base classes for clients that spread their requests over all nodes, and helpers for client processes."""

import asyncio
import json
import math
import os
import random
import sys
import time
from collections.abc import Callable, Coroutine, Iterator
from typing import Any
from urllib.parse import urlencode

from raftkv.verify.history import RecordedOutcome
from tools.harness.connection import NoResponse, RawHttpConnection, RequestNotSent
from tools.nemesis.http_client import EXTRA_TIMEOUT_S, UNAVAILABLE, UnexpectedResponse
from tools.nemesis.pause import pause
from tools.nemesis.request_log import LoggedRequest, RequestRecorder

# In reality, clients run on other machines. Here they must not slow down the nodes.
NICENESS = 5
SWITCH_PROBABILITY = 0.05
FAILURE_PAUSE_S = 0.05  # a stopped node refuses connections immediately


class NodeSwitchingClient:
    """A client that switches to a random node occasionally, and after each failure."""

    def __init__(self, name: str, nodes: list[str], rng: random.Random) -> None:
        """Create a client for ``nodes``, a list of HOST:PORT addresses that the caller may update later."""
        self.name = name
        self.rng = rng
        self._nodes = nodes
        self._connections: dict[str, RawHttpConnection] = {}
        self.node = rng.choice(nodes)

    def connection(self) -> RawHttpConnection:
        """Return the connection to the current node, creating it if necessary."""
        if self.node not in self._connections:
            host, port = self.node.rsplit(":", 1)
            self._connections[self.node] = RawHttpConnection(host, int(port))
        return self._connections[self.node]

    def switch_node(self) -> None:
        self.node = self.rng.choice(self._nodes)

    async def pause_between_requests(self, *, failed: bool, pause_s: float) -> None:
        """Pause, for ``pause_s`` on average, and perhaps switch to another node."""
        if failed or self.rng.random() < SWITCH_PROBABILITY:
            self.switch_node()
        await pause(FAILURE_PAUSE_S if failed else self.rng.uniform(0, 2 * pause_s))

    def close(self) -> None:
        for connection in self._connections.values():
            connection.close()


class WorkloadClient(NodeSwitchingClient):
    """A client that records its requests.

    ``errors`` lists the error statuses that the workload expects, besides ``UNAVAILABLE``.
    """

    errors: tuple[int, ...] = ()

    def __init__(self, name: str, nodes: list[str], rng: random.Random, record: RequestRecorder) -> None:
        super().__init__(name, nodes, rng)
        self.record = record

    async def run(self, stopping: asyncio.Event) -> None:
        raise NotImplementedError

    async def send(
        self,
        kind: str,
        method: str,
        path: str,
        document: dict[str, Any] | None = None,
        *,
        query: dict[str, str] | None = None,
        headers: dict[str, str] | None = None,
        params: dict[str, Any] | None = None,
        timeout_ms: int = 1_000,
        wait_ms: int = 0,
    ) -> LoggedRequest:
        """Send a request once, and record it.

        ``wait_ms`` is how long the server may wait in addition to its timeout.

        Raises:
            UnexpectedResponse: The response has an error status that the workload doesn't expect.
        """
        target = f"{path}?{urlencode({**(query or {}), 'timeout': f'{timeout_ms}ms'})}"
        body = b"" if document is None else json.dumps(document).encode()
        params = params or {}
        timeout_s = (timeout_ms + wait_ms) / 1000 + EXTRA_TIMEOUT_S
        call_time = time.monotonic()
        try:
            response = await self.connection().request(method, target, timeout_s, headers or {}, body)
        except (RequestNotSent, NoResponse) as error:
            outcome = RecordedOutcome.FAIL if isinstance(error, RequestNotSent) else RecordedOutcome.UNKNOWN
            request = LoggedRequest(self.name, kind, call_time, math.inf, outcome, params=params)
        else:
            outcome = RecordedOutcome.OK
            if response.status in UNAVAILABLE:
                outcome = (
                    RecordedOutcome.FAIL
                    if response.json["outcome"] == "not_applied"
                    else RecordedOutcome.UNKNOWN
                )
            elif response.status >= 300 and response.status not in self.errors:
                raise UnexpectedResponse(
                    f"{method} {target} {body!r}: {response.status} {response.body[:300]!r}"
                )
            return_time = time.monotonic() if outcome is not RecordedOutcome.UNKNOWN else math.inf
            request = LoggedRequest(
                self.name, kind, call_time, return_time, outcome, response.status, params, response.json
            )
        self.record(request)
        return request


async def read_member_updates(nodes: list[str], stopping: asyncio.Event) -> None:
    """Update ``nodes`` from each line of standard input, and set ``stopping`` at EOF."""
    while line := await asyncio.to_thread(sys.stdin.readline):
        nodes[:] = line.strip().split(",")
    stopping.set()


def run_client_process(run: Callable[[], Coroutine[Any, Any, None]]) -> int:
    """Run the clients, and return the exit code. Print any UnexpectedResponse to stderr, and return 1."""
    os.nice(NICENESS)
    try:
        asyncio.run(run())
    except ExceptionGroup as group:
        unexpected, others = group.split(UnexpectedResponse)
        if others is not None or unexpected is None:
            raise
        sys.stderr.writelines(f"{error}\n" for error in flatten_exceptions(unexpected))
        return 1
    return 0


def flatten_exceptions(error: Exception) -> Iterator[Exception]:
    """Yield the leaf exceptions of a possibly nested exception group."""
    if isinstance(error, ExceptionGroup):
        for child in error.exceptions:
            yield from flatten_exceptions(child)
    else:
        yield error
