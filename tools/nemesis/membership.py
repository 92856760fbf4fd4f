"""The cluster's members and their hosts, and membership changes through the API.

Changes run one at a time, because a change may erase a disk that the previous change still needs. Requests
that fail transiently (no leader or quorum, another change in progress) are retried and counted. A change that
isn't complete after ``CHANGE_DEADLINE_S`` is a bug: no fault lasts that long.
"""

from __future__ import annotations

import asyncio
import shutil
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import aiohttp

from tests.support.cluster.harness import Cluster, Node
from tools.nemesis.certificates import Certificates
from tools.nemesis.hosts import Host
from tools.nemesis.http_client import EXTRA_TIMEOUT_S, UNAVAILABLE
from tools.nemesis.pause import pause

PATH = "/v1/cluster/members"
CHANGE_DEADLINE_S = 60.0
REQUEST_TIMEOUT_S = 2.0  # server-side timeout
POLL_S = 0.1
RETRYABLE = (409, *UNAVAILABLE)  # any other error is a bug


class Membership:
    """The nodes of one cluster. ``responses`` counts the responses to membership change requests."""

    def __init__(
        self,
        directory: Path,
        hosts: Sequence[Host],
        options: Sequence[str],
        consensus: Sequence[str] = (),
        prefix: str = "n",
    ) -> None:
        """Start with no members.

        Args:
            directory: Where the nodes' logs are written.
            hosts: The hosts available to the nodes.
            options: Command-line options for every node.
            consensus: Values for ``--consensus``, assigned to the nodes round-robin.
            prefix: The part of a node's name before its number.
        """
        self.certificates: Certificates | None = None  # None: without TLS
        self.members: list[Node] = []  # including a new node that is being added
        self.all_nodes: list[Node] = []  # including former members
        self.responses: Counter[str] = Counter()
        self.changing = asyncio.Lock()
        self.on_change: Callable[[], None] = lambda: None  # called when ``members`` has changed
        self._directory = directory
        self._hosts = list(hosts)
        self._options = tuple(options)
        self._consensus = tuple(consensus)
        self._prefix = prefix
        self._host_of: dict[str, Host] = {}

    def create_cluster(self, count: int, module: tuple[str, ...]) -> None:
        """Create the initial members. ``module`` is the Python module, with arguments, that runs a node."""
        self._module = module
        names = [f"{self._prefix}{number}" for number in range(1, count + 1)]
        cluster = ",".join(f"{n}={host.peer_address}" for n, host in zip(names, self._hosts, strict=False))
        for host in self._hosts[:count]:
            self._create(host, cluster=cluster)

    def host_of(self, node: Node) -> Host:
        return self._host_of[node.name]

    def new_node(self) -> Node:
        """Create a node with a new id on a free host. The caller must start and add the node.

        Raises StopIteration if no host is free.
        """
        used = [self.host_of(node) for node in self.members]
        host = next(host for host in self._hosts if host not in used)
        return self._create(host, join=",".join(node.url for node in self.members))

    def _create(self, host: Host, *, cluster: str = "", join: str = "") -> Node:
        number = len(self.all_nodes)
        name = f"{self._prefix}{number + 1}"
        values = self._consensus
        consensus = ("--consensus", values[number % len(values)]) if values else ()
        node = Node(
            name,
            host.port,
            host.peer_port,
            host.disk / name,
            cluster,
            ("--advertise-peer", host.peer_address, *consensus, *self._security(), *self._options),
            host=host.ip,
            join=join,
            tls=None if self.certificates is None else self.certificates.files,
        )
        node.log_path = self._directory / f"{name}.log"
        node.program = (sys.executable, "-m", *host.launcher, *self._module)
        self._host_of[name] = host
        self.all_nodes.append(node)
        self.members.append(node)
        self.on_change()
        return node

    def _security(self) -> tuple[str, ...]:
        certificates = self.certificates
        return () if certificates is None else ("--root-token-file", str(certificates.token_file))

    def discard(self, node: Node) -> None:
        """Erase the disk of a stopped node that is no longer a member, and free its host."""
        assert not node.alive
        self.erase_disk(node)
        self.members.remove(node)
        self.on_change()

    @staticmethod
    def erase_disk(node: Node) -> None:
        if node.data_dir.exists():
            shutil.rmtree(node.data_dir)

    # -- changes through the API ---------------------------------------------------------------------------

    async def add(self, cluster: Cluster, node: Node, *, replaces: Node | None = None) -> None:
        """Add ``node``, and wait until it is a voter and ``replaces`` is gone. Raises AssertionError."""
        body: dict[str, Any] = {"id": node.name, "address": self.host_of(node).peer_address}
        if replaces is not None:
            body["replaces"] = replaces.name
        await self._change(cluster, "POST", PATH, body)
        await self._wait_for_voters(
            cluster, {member.name for member in self.members if member is not replaces}
        )

    async def remove(self, cluster: Cluster, node: Node) -> None:
        """Remove ``node``, and wait until the change is complete. Raises AssertionError."""
        await self._change(cluster, "DELETE", f"{PATH}/{node.name}", None)
        await self._wait_for_voters(cluster, {member.name for member in self.members if member is not node})

    async def _change(self, cluster: Cluster, method: str, path: str, body: dict[str, Any] | None) -> None:
        """Retry a membership change until it succeeds. The request is idempotent."""

        async def try_request(node: Node) -> bool:
            timeout = aiohttp.ClientTimeout(REQUEST_TIMEOUT_S + EXTRA_TIMEOUT_S)
            target = f"{path}?timeout={REQUEST_TIMEOUT_S:g}s"
            try:
                reply = await cluster.request(method, node, target, json=body, timeout=timeout)
            except (aiohttp.ClientError, TimeoutError):
                self.responses["no response"] += 1
                return False
            assert reply.status == 200 or reply.status in RETRYABLE, f"{method} {path}: {reply}"
            self.responses["done" if reply.status == 200 else reply.body["outcome"]] += 1
            return reply.status == 200

        await self._until_any(try_request, f"{method} {path} {body or ''}")

    async def _wait_for_voters(self, cluster: Cluster, expected: set[str]) -> None:
        async def has_expected_voters(node: Node) -> bool:
            names = await voters(cluster, node)
            return names is not None and set(names) == expected

        await self._until_any(has_expected_voters, f"the voters are {', '.join(sorted(expected))}")

    async def _until_any(self, condition: Callable[[Node], Awaitable[bool]], description: str) -> None:
        """Poll the members round-robin until ``condition`` holds for one of them.

        Raises AssertionError after ``CHANGE_DEADLINE_S``.
        """
        deadline = time.monotonic() + CHANGE_DEADLINE_S
        for node in self._members_in_turn():
            if await condition(node):
                return
            assert time.monotonic() < deadline, f"Timed out after {CHANGE_DEADLINE_S:g} s: {description}"
            await pause(POLL_S)

    def _members_in_turn(self) -> Iterator[Node]:
        index = len(self.all_nodes)  # don't always start with the same member
        while True:
            yield self.members[index % len(self.members)]
            index += 1


async def voters(cluster: Cluster, node: Node) -> list[str] | None:
    """Return the members' names according to ``node``.

    Return None if the node doesn't respond, if a change is in progress, or if not all members are voters.
    """
    timeout = aiohttp.ClientTimeout(EXTRA_TIMEOUT_S)
    try:
        reply = await cluster.request("GET", node, PATH, timeout=timeout)
    except (aiohttp.ClientError, TimeoutError):
        return None
    is_final = reply.status == 200 and reply.body["committed"] and not reply.body["joint"]
    roles = {member["id"]: member["role"] for member in reply.body.get("members", [])}
    return sorted(roles) if is_final and set(roles.values()) <= {"voter", "leader"} else None
