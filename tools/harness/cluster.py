"""Clusters of real processes, with real disks, HTTP and signals.

- Tests see a node from outside: its responses, its exit code and its log.
- Nothing waits for a fixed time. ``ProcessCluster.until`` shows the logs if its condition never holds.
- All processes are killed at the end of a test. A traceback in a node's log fails the test.
"""

import json
import os
import signal
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import IO, Any
from urllib.parse import quote

import aiohttp

from raftkv.launcher import PROGRAM, NodeProcess, kill_all
from tools.harness.access import get_auth_headers
from tools.harness.forked import ForkedNode
from tools.harness.waiting import DEADLINE_S, until

PAGE_KEYS = 1_000
# The only event that may have a traceback.
FATAL_EVENT = "Node failed, stopping"
ERROR_PREFIX = "Error: "  # printed by a node that fails to start or hits a fatal error


@dataclass(frozen=True, slots=True)
class NodeResponse:
    """An HTTP response. ``body`` is the parsed JSON document, or ``{}`` if there is none."""

    status: int
    headers: Mapping[str, str]
    raw: bytes
    body: dict[str, Any]


class HarnessNode(NodeProcess):
    """A node, with access to its log."""

    is_forked = True  # starts faster, see ``ForkedNode``

    @property
    def arguments(self) -> list[str]:
        return [*super().arguments, "--log-format", "json"]

    def _spawn(self, wrapper: Sequence[str], output: int | IO[bytes]) -> None:
        if self.log_path.is_file():  # SIGKILL can leave a partial last line
            os.truncate(self.log_path, self.log_path.read_bytes().rfind(b"\n") + 1)
        if wrapper or not self.is_forked or self.program != PROGRAM or isinstance(output, int):
            super()._spawn(wrapper, output)
        else:
            self._is_paused = False
            self.process = ForkedNode(self.arguments, self.log_path)

    def _has_stopped(self) -> bool:
        # A forked or simulated process isn't a child of this one, and has its own check.
        has_stopped: Callable[[], bool] = getattr(self.process, "has_stopped", super()._has_stopped)
        return has_stopped()

    async def wait_for_exit(self, deadline_s: float = DEADLINE_S) -> int:
        """Wait until the process exits. A negative code is the signal that killed it."""
        process = self.process
        assert process is not None
        await until(lambda: process.poll() is not None, f"the end of {self.name}", deadline_s)
        assert process.returncode is not None
        return process.returncode

    async def terminate(self) -> None:
        """Send SIGTERM, and assert that the node exits with code 0."""
        self.signal(signal.SIGTERM)
        code = await self.wait_for_exit()
        assert code == 0, f"{self.name} exited with {code}"

    def log_lines(self) -> list[str]:
        return self.log_path.read_text(errors="replace").splitlines() if self.log_path.exists() else []

    def events(self, prefix: str = "") -> list[dict[str, Any]]:
        """Return the logged events whose message starts with ``prefix``, across all restarts.

        An incomplete last line is skipped.
        """
        lines = self.log_lines()
        if lines and not lines[-1].endswith("}"):
            lines.pop()
        events = (json.loads(line) for line in lines if line.startswith("{"))
        return [event for event in events if event["event"].startswith(prefix)]

    def count_registrations(self) -> int:
        """Count the incarnations that registered with the cluster, according to the node's log."""
        return len(self.events("Connected to the cluster"))

    def messages(self) -> list[str]:
        """Return the output lines that aren't log events."""
        return [line for line in self.log_lines() if not line.startswith("{")]

    def unexpected_output(self) -> list[str]:
        """Return the lines that a node must never print: tracebacks, failed requests, library messages."""
        unexpected = [line for line in self.messages() if not line.startswith((ERROR_PREFIX, "strace: "))]
        for event in self.events():
            is_traceback = "exception" in event and event["event"] != FATAL_EVENT
            if is_traceback or event["event"] in ("Request failed", "Connection failed"):
                unexpected.append(json.dumps(event))
        return [f"{self.name}: {line}" for line in unexpected]


async def send_once(
    request: aiohttp.ClientRequest, send: aiohttp.ClientHandlerType
) -> aiohttp.ClientResponse:
    """A middleware that stops aiohttp from repeating a request, such as a PUT, whose connection breaks."""
    try:
        return await send(request)
    except aiohttp.ClientConnectorError:  # nothing was sent
        raise
    except (aiohttp.ClientOSError, aiohttp.ServerDisconnectedError) as error:
        raise aiohttp.ClientConnectionError(repr(error)) from error


@dataclass(slots=True)
class ProcessCluster:
    """Nodes, sorted by name, and a session for requests to them."""

    nodes: list[HarnessNode]
    session: aiohttp.ClientSession
    directory: Path

    def others(self, *excluded: HarnessNode) -> list[HarnessNode]:
        return [node for node in self.nodes if node not in excluded]

    async def request(self, method: str, node: HarnessNode, path: str, **arguments: Any) -> NodeResponse:
        """Send a request without retries."""
        # A connection that is kept could belong to a node that has been killed since.
        headers = {"Connection": "close", **get_auth_headers(), **arguments.pop("headers", {})}
        async with self.session.request(
            method, node.url + path, headers=headers, middlewares=[send_once], **arguments
        ) as response:
            raw = await response.read()
            is_json = response.content_type.endswith("json")
            return NodeResponse(
                response.status, response.headers, raw, json.loads(raw) if is_json and raw else {}
            )

    async def put(self, node: HarnessNode, key: str, value: str, query: str = "") -> NodeResponse:
        return await self.request("PUT", node, f"/v1/kv/{key}{query}", data=value.encode())

    async def get(self, node: HarnessNode, key: str, query: str = "") -> NodeResponse:
        return await self.request("GET", node, f"/v1/kv/{key}{query}")

    async def status(self, node: HarnessNode) -> dict[str, Any] | None:
        """Return the node's ``/v1/status``, or None if the request fails."""
        try:
            reply = await self.request("GET", node, "/v1/status", timeout=aiohttp.ClientTimeout(2))
        except aiohttp.ClientError, TimeoutError:
            return None
        return reply.body if reply.status == 200 else None

    async def require_status(self, node: HarnessNode) -> dict[str, Any]:
        """Return the node's ``/v1/status``, asserting that the request succeeds."""
        reply = await self.request("GET", node, "/v1/status")
        assert reply.status == 200, reply
        return reply.body

    async def leader(
        self, among: Sequence[HarnessNode] | None = None, deadline_s: float = DEADLINE_S
    ) -> HarnessNode:
        """Wait until ``among`` (default: all running nodes) agree on a leader, and return it."""
        leaders: list[HarnessNode] = []

        async def agree_on_leader() -> bool:
            nodes = [node for node in self.nodes if node.alive] if among is None else among
            statuses = [await self.status(node) for node in nodes]
            leaders[:] = [n for n, s in zip(nodes, statuses, strict=True) if s and s["role"] == "leader"]
            return len(leaders) == 1 and {s["leader"] if s else None for s in statuses} == {leaders[0].name}

        await self.until(agree_on_leader, "the nodes agree on a leader", deadline_s)
        return leaders[0]

    async def until_serving(self, node: HarnessNode, deadline_s: float = DEADLINE_S) -> None:
        """Wait until ``node`` responds (with or without a leader), or exits."""

        async def responds_or_exited() -> bool:
            return not node.alive or await self.status(node) is not None

        await self.until(responds_or_exited, f"{node.name} responds or exits", deadline_s)

    async def until_caught_up(self, node: HarnessNode, deadline_s: float = DEADLINE_S) -> None:
        """Wait until ``node`` has applied every entry that is currently committed."""
        target = (await self.require_status(await self.leader()))["commit_index"]

        async def has_caught_up() -> bool:
            status = await self.status(node)
            return status is not None and status["last_applied"] >= target

        await self.until(has_caught_up, f"{node.name} applied entry {target}", deadline_s)

    async def until_logged(self, node: HarnessNode, prefix: str, times: int = 1) -> list[dict[str, Any]]:
        """Wait for ``times`` matching events, and return all matches. The log can lag behind responses."""
        await self.until(lambda: len(node.events(prefix)) >= times, f"{node.name} logs {prefix!r}")
        return node.events(prefix)

    async def until(
        self, condition: Callable[[], bool | Awaitable[bool]], what: str, deadline_s: float = DEADLINE_S
    ) -> None:
        """Wait for ``condition``. On timeout, add the tail of each node's log to the error."""
        try:
            await until(condition, what, deadline_s)
        except AssertionError as error:
            tails = [f"--- {node.name}\n" + "\n".join(node.log_lines()[-12:]) for node in self.nodes]
            raise AssertionError("\n".join([str(error), *tails])) from None

    async def items(self, node: HarnessNode, prefix: str) -> dict[str, dict[str, Any]]:
        """Read all keys under ``prefix`` linearizably through ``node``, and return the JSON items by key."""
        items: dict[str, dict[str, Any]] = {}
        cursor: str | None = ""
        while cursor is not None:
            path = f"/v1/kv?prefix={quote(prefix, safe='')}&limit={PAGE_KEYS}&timeout=1m"
            reply = await self.request("GET", node, path + (f"&cursor={cursor}" if cursor else ""))
            assert reply.status == 200, reply
            items.update((item["key"], item) for item in reply.body["items"])
            cursor = reply.body["cursor"]
        return items


@asynccontextmanager
async def launch_cluster(
    directory: Path, size: int = 3, *, options: Sequence[str] = (), start: bool = True
) -> AsyncIterator[ProcessCluster]:
    """Start a cluster, with ``options`` added to each node's arguments, and wait for a leader.

    If ``start`` is false, the test starts the nodes itself.
    """
    nodes = HarnessNode.plan_cluster(directory, size, options=options)
    connector = aiohttp.TCPConnector(limit=0)
    async with aiohttp.ClientSession(
        connector=connector, timeout=aiohttp.ClientTimeout(DEADLINE_S)
    ) as session:
        cluster = ProcessCluster(nodes, session, directory)
        try:
            if start:
                for node in nodes:
                    node.start()
                await cluster.leader()
            yield cluster
        finally:
            kill_all(nodes)
        output = [line for node in nodes for line in node.unexpected_output()]
        assert not output, "\n".join(output)
