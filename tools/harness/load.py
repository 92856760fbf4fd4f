"""Write load that records the outcome of every write, and a check that compares them with a cluster's data.

Every key is written once, by one request that is never retried. So afterwards:
- an acknowledged key exists, with its value and version 1 (a second write would make it 2);
- a key with the outcome ``not_applied`` doesn't exist;
- a key with an unknown outcome may exist, with version 1;
- there are no other keys.
"""

import asyncio
import itertools
import json
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from time import perf_counter
from types import TracebackType
from typing import Any, Self

import aiohttp

from tools.harness.access import get_auth_headers
from tools.harness.cluster import HarnessNode, ProcessCluster, send_once
from tools.harness.connection import NoResponse, RawHttpConnection, RequestNotSent
from tools.harness.waiting import DEADLINE_S, until

PutFunction = Callable[[aiohttp.ClientSession, str, str, bytes], Awaitable[tuple[str, str]]]
"""(session, node's URL, new key, value) -> (outcome, error). The outcome is the name of a field of
``WriteOutcomes``.
"""


async def raftkv_put(session: aiohttp.ClientSession, url: str, key: str, value: bytes) -> tuple[str, str]:
    async with session.put(f"{url}/v1/kv/{key}", data=value, middlewares=[send_once]) as reply:
        return classify_put_response(reply.status, await reply.text())


def classify_put_response(status: int, text: str) -> tuple[str, str]:
    """Return (outcome, error) for the response to a PUT of a new key."""
    if status == 201:
        return "acknowledged", ""
    return "duplicated" if status == 200 else json.loads(text)["outcome"], f"{status} {text.strip()}"


@dataclass(slots=True)
class WriteOutcomes:
    """Written keys, grouped by outcome. Each maps to its value if acknowledged, otherwise to the error."""

    acknowledged: dict[str, str] = field(default_factory=dict)
    not_applied: dict[str, str] = field(default_factory=dict)
    unknown: dict[str, str] = field(default_factory=dict)
    duplicated: dict[str, str] = field(default_factory=dict)  # acknowledged as a second write of the key

    @property
    def failures(self) -> dict[str, str]:
        return self.not_applied | self.unknown | self.duplicated

    def find_violations(self, data: Mapping[str, Mapping[str, Any]]) -> list[str]:
        """Describe mismatches between the outcomes and a cluster's data (see ``ProcessCluster.items``)."""
        known = self.acknowledged.keys() | self.failures.keys()
        violations = {
            "lost": [key for key in self.acknowledged if key not in data],
            "changed": [k for k, v in self.acknowledged.items() if k in data and data[k]["value"] != v],
            "written twice": [key for key, item in data.items() if item["version"] != 1],
            "applied, but answered as not applied": [key for key in self.not_applied if key in data],
            "never written": [key for key in data if key not in known],
        }
        return [
            f"{len(keys)} keys {kind}: {', '.join(keys[:3])}" for kind, keys in violations.items() if keys
        ]

    async def check(self, cluster: ProcessCluster, node: HarnessNode, prefix: str) -> None:
        """Assert that a linearizable listing of ``prefix`` through ``node`` matches the outcomes."""
        violations = self.find_violations(await cluster.items(node, prefix))
        assert not violations, f"{node.name}: {'; '.join(violations)}"


@dataclass(frozen=True, slots=True)
class AcknowledgedWrite:
    """Times of an acknowledged write, from ``time.perf_counter``."""

    sent_at: float
    acked_at: float

    @property
    def latency_s(self) -> float:
        return self.acked_at - self.sent_at


class _Writers:
    """Writer tasks that run for an ``async with`` block. On a normal exit, in-flight requests finish."""

    # A closed-loop client pauses this long after each write. Only tests in virtual time need that.
    pause_s = 0.0

    def __init__(self, nodes: Sequence[HarnessNode], prefix: str, writes: WriteOutcomes) -> None:
        self.acks: list[AcknowledgedWrite] = []
        self.writes = writes
        self._nodes = list(nodes)
        self._prefix = prefix
        self._stopping = False
        self._tasks: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self, error_type: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.stop()
        if error is not None:
            for task in self._tasks:
                task.cancel()
        for result in await asyncio.gather(*self._tasks, return_exceptions=True):
            if error is None and isinstance(result, BaseException):
                raise result

    def stop(self) -> None:
        """Send no further writes."""
        self._stopping = True

    def _record(
        self, node: HarnessNode, key: str, value: str, result: tuple[str, str], sent_at: float
    ) -> None:
        outcome, error = result
        if outcome == "acknowledged":
            self.writes.acknowledged[key] = value
            self.acks.append(AcknowledgedWrite(sent_at, perf_counter()))
        else:
            getattr(self.writes, outcome)[key] = f"{node.name}: {error}"


class WriteLoad(_Writers):
    """A closed-loop or open-loop write load.

    Args:
        writers: The number of closed-loop clients. Each uses one node, and stops when that node does.
        per_s: Open-loop writes per second, sent to the nodes round-robin.
    """

    def __init__(
        self,
        nodes: Sequence[HarnessNode],
        prefix: str,
        *,
        writes: WriteOutcomes,
        writers: int = 8,
        per_s: float = 0.0,
        value_bytes: int = 64,
        put: PutFunction = raftkv_put,
        timeout_s: float = DEADLINE_S,
    ) -> None:
        super().__init__(nodes, prefix, writes)
        self._writers = writers
        self._per_s = per_s
        self._filler = "." * value_bytes
        self._put = put
        self._timeout = aiohttp.ClientTimeout(timeout_s)

    async def __aenter__(self) -> Self:
        # In a session of its own, the load gets no connection to a node that was killed earlier.
        self._session = aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0), timeout=self._timeout)
        for number in range(self._writers):
            self._start(self._closed_loop(self._nodes[number % len(self._nodes)], number))
        if self._per_s:
            self._start(self._open_loop())
        return self

    async def __aexit__(self, *error: Any) -> None:
        try:
            await super().__aexit__(*error)
        finally:
            await self._session.close()

    def _start(self, coroutine: Coroutine[Any, Any, Any]) -> None:
        self._tasks.append(asyncio.create_task(coroutine))

    def probe(self) -> None:
        """Send one write through each node now: all writers may be waiting for a response."""
        for node in self._nodes:
            self._start(self._write(node, f"{self._prefix}probe/{node.name}"))

    async def until_acknowledged(
        self, count: int, deadline_s: float = DEADLINE_S, since: float | None = None
    ) -> None:
        """Wait until ``count`` writes that were sent after ``since`` (default: now) are acknowledged."""
        since = perf_counter() if since is None else since

        def has_enough_acks() -> bool:
            if all(task.done() for task in self._tasks):
                raise AssertionError(f"All writers have stopped: {self._format_last_failures()}")
            return sum(ack.sent_at >= since for ack in self.acks) >= count

        await until(
            has_enough_acks, f"{count} writes are acknowledged; {self._format_last_failures()}", deadline_s
        )

    def _format_last_failures(self) -> str:
        return f"last failures: {list(self.writes.failures.items())[-3:]}"

    async def _closed_loop(self, node: HarnessNode, writer: int) -> None:
        for number in itertools.count(1):
            if self._stopping or not await self._write(node, f"{self._prefix}{writer:02}/{number:06}"):
                return
            if self.pause_s:
                await asyncio.sleep(self.pause_s)

    async def _open_loop(self) -> None:
        started_at = perf_counter()
        for number, node in enumerate(itertools.cycle(self._nodes), 1):
            if self._stopping:
                return
            self._start(self._write(node, f"{self._prefix}{number:07}"))
            await asyncio.sleep(started_at + number / self._per_s - perf_counter())

    async def _write(self, node: HarnessNode, key: str) -> bool:
        """Write a key, record the outcome, and return whether the node is still up."""
        value = key + self._filler
        sent_at = perf_counter()
        is_up = True
        try:
            result = await self._put(self._session, node.url, key, value.encode())
        except (aiohttp.ClientError, TimeoutError) as error:
            result = ("unknown", repr(error))
            is_up = isinstance(error, TimeoutError)
        self._record(node, key, value, result, sent_at)
        return is_up and "shutting_down" not in result[1]


class ReconnectingLoad(_Writers):
    """Closed-loop clients that fail over to another node, but only when that can't lose a request.

    They fail over if a connection is refused, if it closed before the request was sent, or after a response
    with ``Connection: close``. An error after sending counts as a failed request.
    """

    def __init__(
        self,
        nodes: Sequence[HarnessNode],
        prefix: str,
        *,
        writes: WriteOutcomes,
        writers: int = 4,
        token: str | None = None,
    ) -> None:
        super().__init__(nodes, prefix, writes)
        self.reconnects = 0
        self._headers = get_auth_headers(token)
        self._acknowledged = [0] * writers

    async def __aenter__(self) -> Self:
        self._tasks = [asyncio.create_task(self._write(i)) for i in range(len(self._acknowledged))]
        return self

    async def until_acknowledged(self, count: int, deadline_s: float = DEADLINE_S) -> None:
        """Wait until each writer has had ``count`` more writes acknowledged."""
        targets = [acknowledged + count for acknowledged in self._acknowledged]

        def has_enough_acks() -> bool:
            return all(n >= target for n, target in zip(self._acknowledged, targets, strict=True))

        await until(has_enough_acks, f"{count} more writes of each client are acknowledged", deadline_s)

    async def _write(self, writer: int) -> None:
        first = writer % len(self._nodes)
        nodes = itertools.cycle(self._nodes[first:] + self._nodes[:first])
        node, connection = await self._connect(nodes)
        for number in itertools.count(1):
            if self._stopping:
                break
            if not connection.is_open:
                node, connection = await self._connect(nodes)
                self.reconnects += 1
            key = f"{self._prefix}{writer:02}/{number:06}"
            sent_at = perf_counter()
            try:
                response = await connection.request(
                    "PUT", f"/v1/kv/{key}", DEADLINE_S, self._headers, key.encode()
                )
                result = classify_put_response(response.status, response.body.decode())
            except (RequestNotSent, NoResponse) as error:
                result = "unknown", repr(error)
            self._record(node, key, key, result, sent_at)
            self._acknowledged[writer] += result[0] == "acknowledged"
            if self.pause_s:
                await asyncio.sleep(self.pause_s)
        connection.close()

    async def _connect(self, nodes: Iterator[HarnessNode]) -> tuple[HarnessNode, RawHttpConnection]:
        """Connect to the next node that accepts a connection."""
        accepted: list[tuple[HarnessNode, RawHttpConnection]] = []

        async def try_connect() -> bool:
            for node in itertools.islice(nodes, len(self._nodes)):
                connection = RawHttpConnection(node.host, node.port)
                with suppress(OSError):
                    await connection.open()
                    accepted.append((node, connection))
                    return True
            return False

        await until(try_connect, "a node accepts a connection")
        return accepted[0]
