"""Clusters of real processes, with real disks, HTTP and signals.

- Tests see a node from outside: its responses, its exit code and its log.
- Nothing waits for a fixed time. ``Cluster.until`` shows the logs if its condition never holds.
- All processes are killed at the end of a test. A traceback in a node's log fails the test.
"""

from __future__ import annotations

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
from tests.support.cluster.access import credentials
from tests.support.cluster.forked import ForkedNode
from tests.support.waiting import DEADLINE_S, until

PAGE_KEYS = 1_000
# The only event that may have a traceback.
FATAL_EVENT = "Node failed, stopping"
ERROR_PREFIX = "Error: "  # of the message of a node that doesn't start, or stops by itself


@dataclass(frozen=True, slots=True)
class Reply:
    """A response. ``body``: its JSON document, or ``{}``."""

    status: int
    headers: Mapping[str, str]
    raw: bytes
    body: dict[str, Any]


class Node(NodeProcess):
    """A node, with access to its log."""

    is_forked = True  # starts faster, see ``ForkedNode``

    @property
    def arguments(self) -> list[str]:
        return [*super().arguments, "--log-format", "json"]

    def _spawn(self, wrapper: Sequence[str], output: int | IO[bytes]) -> None:
        if self.log_path.is_file():  # SIGKILL can end a write within a line
            os.truncate(self.log_path, self.log_path.read_bytes().rfind(b"\n") + 1)
        if wrapper or not self.is_forked or self.program != PROGRAM or isinstance(output, int):
            super()._spawn(wrapper, output)
        else:
            self.process = ForkedNode(self.arguments, self.log_path)

    async def exit_code(self, deadline_s: float = DEADLINE_S) -> int:
        """Wait until the process exits. A negative code is the signal that killed it."""
        process = self.process
        assert process is not None
        await until(lambda: process.poll() is not None, f"the end of {self.name}", deadline_s)
        assert process.returncode is not None
        return process.returncode

    async def terminate(self) -> None:
        """SIGTERM. The node must exit with 0."""
        self.signal(signal.SIGTERM)
        code = await self.exit_code()
        assert code == 0, f"{self.name} exited with {code}"

    def log_lines(self) -> list[str]:
        return self.log_path.read_text(errors="replace").splitlines() if self.log_path.exists() else []

    def events(self, beginning: str = "") -> list[dict[str, Any]]:
        """What it has logged so far, over all its runs. A last line may be incomplete, and is left out.

        ``beginning``: of the text of the wanted events.
        """
        lines = self.log_lines()
        if lines and not lines[-1].endswith("}"):
            lines.pop()
        events = (json.loads(line) for line in lines if line.startswith("{"))
        return [event for event in events if event["event"].startswith(beginning)]

    def starts_registered(self) -> int:
        """How many of its starts were registered with the cluster, according to its log."""
        return len(self.events("Connected to the cluster"))

    def messages(self) -> list[str]:
        """Lines of its output that aren't log events."""
        return [line for line in self.log_lines() if not line.startswith("{")]

    def unexpected_output(self) -> list[str]:
        """Lines that no node may ever print: tracebacks, failed requests, messages of libraries."""
        found = [line for line in self.messages() if not line.startswith((ERROR_PREFIX, "strace: "))]
        for event in self.events():
            is_traceback = "exception" in event and event["event"] != FATAL_EVENT
            if is_traceback or event["event"] in ("Request failed", "Connection failed"):
                found.append(json.dumps(event))
        return [f"{self.name}: {line}" for line in found]


@dataclass(slots=True)
class Cluster:
    """Nodes, sorted by name, and a session for requests to them."""

    nodes: list[Node]
    session: aiohttp.ClientSession
    directory: Path

    def others(self, *excluded: Node) -> list[Node]:
        return [node for node in self.nodes if node not in excluded]

    async def request(self, method: str, node: Node, path: str, **arguments: Any) -> Reply:
        """Send a request once."""
        # Without "close", aiohttp retries a PUT if a reused connection is broken.
        headers = {"Connection": "close", **credentials(), **arguments.pop("headers", {})}
        async with self.session.request(method, node.url + path, headers=headers, **arguments) as answer:
            raw = await answer.read()
            is_json = answer.content_type.endswith("json")
            return Reply(answer.status, answer.headers, raw, json.loads(raw) if is_json and raw else {})

    async def put(self, node: Node, key: str, value: str, query: str = "") -> Reply:
        return await self.request("PUT", node, f"/v1/kv/{key}{query}", data=value.encode())

    async def get(self, node: Node, key: str, query: str = "") -> Reply:
        return await self.request("GET", node, f"/v1/kv/{key}{query}")

    async def status(self, node: Node) -> dict[str, Any] | None:
        """The node's ``/v1/status``, or None if it doesn't respond."""
        try:
            reply = await self.request("GET", node, "/v1/status", timeout=aiohttp.ClientTimeout(2))
        except (aiohttp.ClientError, TimeoutError):
            return None
        return reply.body if reply.status == 200 else None

    async def running_status(self, node: Node) -> dict[str, Any]:
        """The node's ``/v1/status``. The node must respond."""
        reply = await self.request("GET", node, "/v1/status")
        assert reply.status == 200, reply
        return reply.body

    async def leader(self, among: Sequence[Node] | None = None, deadline_s: float = DEADLINE_S) -> Node:
        """Wait until ``among`` (default: all running nodes) agree on a leader, and return it."""
        found: list[Node] = []

        async def agreed() -> bool:
            nodes = [node for node in self.nodes if node.alive] if among is None else among
            statuses = [await self.status(node) for node in nodes]
            found[:] = [n for n, s in zip(nodes, statuses, strict=True) if s and s["role"] == "leader"]
            return len(found) == 1 and {s["leader"] if s else None for s in statuses} == {found[0].name}

        await self.until(agreed, "the nodes agree on a leader", deadline_s)
        return found[0]

    async def until_serving(self, node: Node, deadline_s: float = DEADLINE_S) -> None:
        """Wait until ``node`` responds (with or without a leader), or exits."""

        async def decided() -> bool:
            return not node.alive or await self.status(node) is not None

        await self.until(decided, f"{node.name} responds or exits", deadline_s)

    async def caught_up(self, node: Node, deadline_s: float = DEADLINE_S) -> None:
        """Wait until ``node`` has applied all that is committed now."""
        target = (await self.running_status(await self.leader()))["commit_index"]

        async def applied() -> bool:
            own = await self.status(node)
            return own is not None and own["last_applied"] >= target

        await self.until(applied, f"{node.name} applied entry {target}", deadline_s)

    async def logged(self, node: Node, beginning: str, times: int = 1) -> list[dict[str, Any]]:
        """Wait for ``node.events(beginning)``. A node's responses may show an event before its log does."""
        await self.until(lambda: len(node.events(beginning)) >= times, f"{node.name} logs {beginning!r}")
        return node.events(beginning)

    async def until(
        self, condition: Callable[[], bool | Awaitable[bool]], what: str, deadline_s: float = DEADLINE_S
    ) -> None:
        """``until``, with the ends of the nodes' logs if it fails."""
        try:
            await until(condition, what, deadline_s)
        except AssertionError as error:
            tails = [f"--- {node.name}\n" + "\n".join(node.log_lines()[-12:]) for node in self.nodes]
            raise AssertionError("\n".join([str(error), *tails])) from None

    async def items(self, node: Node, prefix: str) -> dict[str, dict[str, Any]]:
        """All keys with the prefix, read linearizably through ``node``: key -> JSON item."""
        found: dict[str, dict[str, Any]] = {}
        cursor: str | None = ""
        while cursor is not None:
            path = f"/v1/kv?prefix={quote(prefix, safe='')}&limit={PAGE_KEYS}&timeout=1m"
            reply = await self.request("GET", node, path + (f"&cursor={cursor}" if cursor else ""))
            assert reply.status == 200, reply
            found.update((item["key"], item) for item in reply.body["items"])
            cursor = reply.body["cursor"]
        return found


@asynccontextmanager
async def running(
    directory: Path, size: int = 3, *, options: Sequence[str] = (), start: bool = True
) -> AsyncIterator[Cluster]:
    """Start a cluster and wait for its leader. ``options``: further options of every node.

    ``start`` False: the test starts the nodes.
    """
    nodes = Node.plan_cluster(directory, size, options=options)
    connector = aiohttp.TCPConnector(limit=0)
    async with aiohttp.ClientSession(
        connector=connector, timeout=aiohttp.ClientTimeout(DEADLINE_S)
    ) as session:
        cluster = Cluster(nodes, session, directory)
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
