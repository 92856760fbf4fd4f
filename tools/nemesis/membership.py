"""The cluster's members and their hosts, and membership changes through the API.

Changes run one at a time, because a change may erase a disk that the previous change still needs. Requests
that fail transiently (no leader or quorum, another change in progress) are retried and counted. A change that
isn't complete after ``CHANGE_DEADLINE_S`` is a bug: no fault lasts that long.
"""

import asyncio
import shutil
import sys
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Sequence
from pathlib import Path
from typing import Any

import aiohttp

from tools.harness.cluster import HarnessNode, ProcessCluster
from tools.nemesis.certificates import RoundCredentials
from tools.nemesis.hosts import Host
from tools.nemesis.http_client import EXTRA_TIMEOUT_S, UNAVAILABLE
from tools.nemesis.pause import pause

PATH = "/v1/cluster/members"
CHANGE_DEADLINE_S = 60.0
REQUEST_TIMEOUT_S = 2.0  # server-side timeout
POLL_S = 0.1
RETRYABLE = (409, *UNAVAILABLE)  # any other error is a bug


class ClusterMembers:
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
        self.certificates: RoundCredentials | None = None  # None: without TLS
        self.members: list[HarnessNode] = []  # including a new node that is being added
        self.all_nodes: list[HarnessNode] = []  # including former members
        self.responses: Counter[str] = Counter()
        self.change_lock = asyncio.Lock()
        self.on_change: Callable[[], None] = lambda: None  # called when ``members`` has changed
        self._directory = directory
        self._hosts = list(hosts)
        self._options = tuple(options)
        self._consensus = tuple(consensus)
        self._prefix = prefix
        self._hosts_by_node: dict[str, Host] = {}

    def create_cluster(self, count: int, module: tuple[str, ...]) -> None:
        """Create the initial members. ``module`` is the Python module, with arguments, that runs a node."""
        self._module = module
        names = [f"{self._prefix}{number}" for number in range(1, count + 1)]
        cluster = ",".join(f"{n}={host.peer_address}" for n, host in zip(names, self._hosts, strict=False))
        for host in self._hosts[:count]:
            self._create_node(host, cluster=cluster)

    def get_host(self, node: HarnessNode) -> Host:
        return self._hosts_by_node[node.name]

    def new_node(self) -> HarnessNode:
        """Create a node with a new id on a free host. The caller must start and add the node.

        Raises StopIteration if no host is free.
        """
        used = [self.get_host(node) for node in self.members]
        host = next(host for host in self._hosts if host not in used)
        return self._create_node(host, join=",".join(node.url for node in self.members))

    def _create_node(self, host: Host, *, cluster: str = "", join: str = "") -> HarnessNode:
        number = len(self.all_nodes)
        name = f"{self._prefix}{number + 1}"
        values = self._consensus
        consensus = ("--consensus", values[number % len(values)]) if values else ()
        node = HarnessNode(
            name,
            host.port,
            host.peer_port,
            host.disk / name,
            cluster,
            ("--advertise-peer", host.peer_address, *consensus, *self._security_options(), *self._options),
            host=host.ip,
            join=join,
            tls=None if self.certificates is None else self.certificates.files,
        )
        node.log_path = self._directory / f"{name}.log"
        node.program = (sys.executable, "-m", *host.launcher, *self._module)
        self._hosts_by_node[name] = host
        self.all_nodes.append(node)
        self.members.append(node)
        self.on_change()
        return node

    def _security_options(self) -> tuple[str, ...]:
        certificates = self.certificates
        return () if certificates is None else ("--root-token-file", str(certificates.token_file))

    def discard(self, node: HarnessNode) -> None:
        """Erase the disk of a stopped node that is no longer a member, and free its host."""
        assert not node.alive
        self.erase_disk(node)
        self.members.remove(node)
        self.on_change()

    @staticmethod
    def erase_disk(node: HarnessNode) -> None:
        if node.data_dir.exists():
            shutil.rmtree(node.data_dir)

    # -- changes through the API ---------------------------------------------------------------------------

    async def add(
        self, cluster: ProcessCluster, node: HarnessNode, *, replaces: HarnessNode | None = None
    ) -> None:
        """Add ``node``, and wait until it is a voter and ``replaces`` is gone. Raises AssertionError."""
        body: dict[str, Any] = {"id": node.name, "address": self.get_host(node).peer_address}
        if replaces is not None:
            body["replaces"] = replaces.name
        await self._request_change(cluster, "POST", PATH, body)
        await self._wait_for_voters(
            cluster, {member.name for member in self.members if member is not replaces}
        )

    async def remove(self, cluster: ProcessCluster, node: HarnessNode) -> None:
        """Remove ``node``, and wait until the change is complete. Raises AssertionError."""
        await self._request_change(cluster, "DELETE", f"{PATH}/{node.name}", None)
        await self._wait_for_voters(cluster, {member.name for member in self.members if member is not node})

    async def _request_change(
        self, cluster: ProcessCluster, method: str, path: str, body: dict[str, Any] | None
    ) -> None:
        """Retry a membership change until it succeeds. The request is idempotent."""

        async def try_request(node: HarnessNode) -> bool:
            timeout = aiohttp.ClientTimeout(REQUEST_TIMEOUT_S + EXTRA_TIMEOUT_S)
            target = f"{path}?timeout={REQUEST_TIMEOUT_S:g}s"
            try:
                reply = await cluster.request(method, node, target, json=body, timeout=timeout)
            except aiohttp.ClientError, TimeoutError:
                self.responses["no response"] += 1
                return False
            assert reply.status == 200 or reply.status in RETRYABLE, f"{method} {path}: {reply}"
            self.responses["done" if reply.status == 200 else reply.body["outcome"]] += 1
            return reply.status == 200

        await self._poll_members(try_request, f"{method} {path} {body or ''}")

    async def _wait_for_voters(self, cluster: ProcessCluster, expected: set[str]) -> None:
        async def has_expected_voters(node: HarnessNode) -> bool:
            names = await fetch_voters(cluster, node)
            return names is not None and set(names) == expected

        await self._poll_members(has_expected_voters, f"the voters are {', '.join(sorted(expected))}")

    async def _poll_members(
        self, condition: Callable[[HarnessNode], Awaitable[bool]], description: str
    ) -> None:
        """Poll the members round-robin until ``condition`` holds for one of them.

        Raises AssertionError after ``CHANGE_DEADLINE_S``.
        """
        deadline = time.monotonic() + CHANGE_DEADLINE_S
        for node in self._cycle_members():
            if await condition(node):
                return
            assert time.monotonic() < deadline, f"Timed out after {CHANGE_DEADLINE_S:g} s: {description}"
            await pause(POLL_S)

    def _cycle_members(self) -> Iterator[HarnessNode]:
        index = len(self.all_nodes)  # don't always start with the same member
        while True:
            yield self.members[index % len(self.members)]
            index += 1


async def fetch_voters(cluster: ProcessCluster, node: HarnessNode) -> list[str] | None:
    """Return the members' names according to ``node``.

    Return None if the node doesn't respond, if a change is in progress, or if not all members are voters.
    """
    timeout = aiohttp.ClientTimeout(EXTRA_TIMEOUT_S)
    try:
        reply = await cluster.request("GET", node, PATH, timeout=timeout)
    except aiohttp.ClientError, TimeoutError:
        return None
    is_final = reply.status == 200 and reply.body["committed"] and not reply.body["joint"]
    roles = {member["id"]: member["role"] for member in reply.body.get("members", [])}
    return sorted(roles) if is_final and set(roles.values()) <= {"voter", "leader"} else None
