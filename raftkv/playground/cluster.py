"""The playground's nodes, and what can be done to them. All their links go through relays."""

from __future__ import annotations

import asyncio
import os
import shutil
import sys
from collections.abc import Awaitable, Callable, Collection, Sequence
from pathlib import Path
from secrets import token_hex
from typing import Any, NamedTuple, TypeVar

import aiohttp

from raftkv.launcher import NodeProcess, kill_all
from raftkv.playground.load import WriteLoad
from raftkv.playground.relays import Relay, make_relays

T = TypeVar("T")

MAX_NODES = 9
DISK_FAULTS = ("slow", "full")
_WAIT_S = 60.0
_POLL_S = 0.05


class PlaygroundError(Exception):
    """An action of the playground has failed. The message is shown to the user."""


class NodeReply(NamedTuple):
    # The status is 0 if there was no response.
    status: int
    body: Any


class PlaygroundCluster:
    """Runs the playground's nodes, and injects faults.

    ``port`` is the client port of the first node. The nodes accept requests from ``origins``, which are the
    origins of the playground's page.
    """

    def __init__(
        self, directory: Path, port: int, origins: Collection[str], http: aiohttp.ClientSession
    ) -> None:
        self.nodes: dict[str, NodeProcess] = {}
        self.load = WriteLoad(http, [])
        # A story about clients sets this picture, which the page draws instead of the nodes (stories.js).
        self.scene: dict[str, Any] | None = None
        self._directory = directory
        self._port = port
        self._origins = origins
        self._http = http
        # This id changes with each new cluster.
        self._run = ""
        # These are the nodes of a second group.
        self._others: list[NodeProcess] = []
        self._relays: list[Relay] = []
        self._paused: set[str] = set()

    async def start(self, size: int, consensus: str = "raft", *options: str) -> str:
        """Replaces all nodes by new nodes, and returns their leader. ``options`` go to ``raftkv serve``."""
        await self.stop()
        nodes = self._plan("g1", size, self._port)
        self._relays = make_relays(nodes)
        for relay in self._relays:
            await relay.open()
        self.nodes = {node.name: node for node in nodes}
        for number, node in enumerate(nodes):
            algorithm = ("raft", "paxos")[number % 2] if consensus == "mixed" else consensus
            node.options += (f"--consensus={algorithm}", *options)
            node.start()
        self.load = WriteLoad(self._http, [node.url for node in nodes])
        leader = await self.leader()
        self._run = token_hex(4)
        return leader

    async def start_group(self, size: int) -> list[NodeProcess]:
        """Starts a second cluster, which can join the first as a group."""
        self._others = self._plan("g2", size, self._port + len(self.nodes))
        for node in self._others:
            node.start()
        await self._leader_of(self._others)
        return self._others

    def _plan(self, group: str, size: int, port: int) -> list[NodeProcess]:
        (self._directory / group).mkdir(parents=True)
        options = ["--min-free-disk=1000000", *(f"--allow-origin={origin}" for origin in self._origins)]
        nodes = NodeProcess.plan_cluster(self._directory / group, size, first_port=port, options=options)
        for node in nodes:
            node.program = (sys.executable, "-P", "-m", "raftkv.cli.lab.playground_node", str(os.getpid()))
        return nodes

    async def stop(self) -> None:
        """Kills all nodes, and deletes their data."""
        nodes = [*self.nodes.values(), *self._others]
        self._run = ""
        self.scene = None
        kill_all(nodes)
        await self.load.stop()
        for relay in self._relays:
            await relay.close()
        self.nodes, self._others, self._relays, self._paused = {}, [], [], set()
        shutil.rmtree(self._directory, ignore_errors=True)

    def state(self) -> dict[str, Any]:
        nodes = [
            {"name": name, "url": node.url, "killed": not node.alive, "paused": name in self._paused}
            | {fault: self._marker(name, fault).exists() for fault in DISK_FAULTS}
            for name, node in self.nodes.items()
            if self._run
        ]
        cuts = [(relay.source.name, relay.target.name) for relay in self._relays if relay.is_blocked]
        return {
            "run": self._run,
            "nodes": nodes,
            "cuts": cuts,
            "load": self.load.state(),
            "scene": self.scene,
        }

    # -- faults --------------------------------------------------------------------------------------------

    def kill(self, name: str) -> None:
        self.nodes[name].kill()
        self._paused.discard(name)

    def restart(self, name: str) -> None:
        self.kill(name)
        self.nodes[name].start()

    def pause(self, name: str) -> None:
        self.nodes[name].pause()
        self._paused.add(name)

    def resume(self, name: str) -> None:
        self.nodes[name].resume()
        self._paused.discard(name)

    def set_disk(self, name: str, fault: str, *, is_on: bool) -> None:
        """Turns one of the ``DISK_FAULTS`` on or off for a node."""
        marker = self._marker(name, fault)
        marker.touch() if is_on else marker.unlink(missing_ok=True)

    def _marker(self, name: str, fault: str) -> Path:
        return self.nodes[name].data_dir.with_suffix(f".{fault}")

    def cut(self, sources: Collection[str], targets: Collection[str], *, both_ways: bool = True) -> None:
        """Cuts the links from ``sources`` to ``targets`` silently: nothing arrives, and there is no error."""
        for relay in self._relays:
            source = relay.source.name
            target = relay.target.name
            if (source in sources and target in targets) or (
                both_ways and source in targets and target in sources
            ):
                relay.block()

    def reconnect(self, name: str) -> None:
        """Restores the links of a node. Data that was sent while they were cut is lost."""
        for relay in self._relays:
            if name in (relay.source.name, relay.target.name) and relay.is_blocked:
                relay.reset(relay.source)
                relay.reset(relay.target)
                relay.heal()

    def delay_links(self, seconds: float) -> None:
        for relay in self._relays:
            relay.delay_s = seconds

    def repair(self) -> None:
        self.delay_links(0)
        for name, node in self.nodes.items():
            for fault in DISK_FAULTS:
                self.set_disk(name, fault, is_on=False)
            self.reconnect(name)
            self.resume(name) if node.alive else self.restart(name)

    # -- as a client ---------------------------------------------------------------------------------------

    def others(self, *names: str) -> list[str]:
        return [name for name in self.nodes if name not in names]

    async def ask(self, node: str | NodeProcess, method: str, path: str, **body: Any) -> NodeReply:
        """Sends a request to ``/v1/`` plus ``path`` at a node. ``body`` is aiohttp's ``data`` or ``json``."""
        url = f"{(self.nodes[node] if isinstance(node, str) else node).url}/v1/{path}"
        try:
            async with self._http.request(
                method, url, headers={"Accept": "application/json"}, **body
            ) as response:
                return NodeReply(response.status, await response.json(content_type=None))
        except (aiohttp.ClientError, TimeoutError):
            return NodeReply(0, {"detail": "there was no response"})

    async def do(self, node: str, method: str, path: str, **body: Any) -> Any:
        """Sends a request that must succeed, and returns the body of its response."""
        status, result = await self.ask(node, method, path, **body)
        if status not in (200, 201):
            raise PlaygroundError(f"{method} /v1/{path} failed on {node}: {result['detail']}")
        return result

    async def leader(self, among: Sequence[str] = ()) -> str:
        """Waits until these nodes, by default all, agree on a leader among them, and returns it."""
        return await self._leader_of([self.nodes[name] for name in among or self.nodes])

    async def _leader_of(self, nodes: Sequence[NodeProcess]) -> str:
        async def agreed() -> str | None:
            if dead := next((node for node in nodes if not node.alive), None):
                raise PlaygroundError(f"{dead.name} isn't running. Its log ends: {dead.log_tail(1)}")
            first, *others = {(await self.ask(node, "GET", "status")).body.get("leader") for node in nodes}
            return first if not others and first in [node.name for node in nodes] else None

        return await until(agreed, "a leader")


async def until(found: Callable[[], Awaitable[T | None]], what: str) -> T:
    """Polls ``found``, and returns its first true result. Raises ``PlaygroundError`` after a minute."""
    try:
        async with asyncio.timeout(_WAIT_S):
            while not (result := await found()):  # noqa: ASYNC110 - other processes
                await asyncio.sleep(_POLL_S)
            return result
    except TimeoutError:
        raise PlaygroundError(f"waited {_WAIT_S:g} s for {what}") from None
