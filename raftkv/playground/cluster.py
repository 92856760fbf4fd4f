"""Process management and fault injection for the playground's cluster.

The main cluster's peer traffic passes through TCP relays (``relays.py``), so links can be cut.
"""

import asyncio
import os
import shutil
import signal
import sys
from collections.abc import Awaitable, Callable, Collection, Sequence
from pathlib import Path
from secrets import token_hex
from typing import Any, NamedTuple

import aiohttp

from raftkv.base.exit_codes import EXIT_UNUSABLE
from raftkv.launcher import NodeProcess, kill_all
from raftkv.playground.load import WriteLoadGenerator
from raftkv.playground.relays import TcpRelay, install_relays

MAX_NODES = 9
DISK_FAULTS = ("slow", "full")
_WAIT_TIMEOUT_S = 60.0
_POLL_INTERVAL_S = 0.05


class PlaygroundError(Exception):
    """A playground action failed. The message is shown to the user."""


class NodeResponse(NamedTuple):
    status: int
    body: Any


class PlaygroundCluster:
    """A cluster of node processes, with methods to inject faults and send REST requests.

    The nodes use consecutive client ports, and accept cross-origin requests from the playground's web page.
    """

    def __init__(
        self,
        directory: Path,
        first_node_port: int,
        page_origins: Collection[str],
        http: aiohttp.ClientSession,
    ) -> None:
        self.nodes: dict[str, NodeProcess] = {}
        self.load_generator = WriteLoadGenerator(http, [])
        # A diagram of clients that the page (stories.js) draws instead of the nodes. Only set by some of the
        # guided tutorials in ``stories.py``.
        self.scene: dict[str, Any] | None = None
        self._directory = directory
        self._first_node_port = first_node_port
        self._page_origins = page_origins
        self._http = http
        # A random id that changes with each new cluster. Empty until the cluster has started.
        self._run_id = ""
        # The nodes from ``start_second_group``. They aren't in ``nodes``, and their traffic isn't relayed.
        self._second_group: list[NodeProcess] = []
        self._relays: list[TcpRelay] = []
        self._paused_node_names: set[str] = set()

    @property
    def has_started(self) -> bool:
        return bool(self._run_id)

    async def start(self, node_count: int, consensus: str = "raft", *options: str) -> str:
        """Replace the cluster with a new one, and return the name of its leader.

        ``consensus`` is "raft", "paxos", "zab", or "mixed" to use them in turn. ``options`` are passed to
        ``raftkv serve``.
        """
        await self.stop()
        nodes = self._create_unstarted_nodes("g1", node_count, self._first_node_port)
        self._relays = install_relays(nodes)
        for relay in self._relays:
            await relay.open()
        self.nodes = {node.name: node for node in nodes}
        for index, node in enumerate(nodes):
            algorithm = ("raft", "paxos", "zab")[index % 3] if consensus == "mixed" else consensus
            node.options += (f"--consensus={algorithm}", *options)
            node.start()
        self.load_generator = WriteLoadGenerator(self._http, [node.url for node in nodes])
        leader = await self.wait_for_leader()
        self._run_id = token_hex(4)
        return leader

    async def start_second_group(self, node_count: int) -> list[NodeProcess]:
        """Start a second cluster, which can join the first as a group of a sharded store."""
        self._second_group = self._create_unstarted_nodes(
            "g2", node_count, self._first_node_port + len(self.nodes)
        )
        for node in self._second_group:
            node.start()
        await self._wait_for_leader_among(self._second_group)
        return self._second_group

    def _create_unstarted_nodes(self, group: str, node_count: int, first_port: int) -> list[NodeProcess]:
        (self._directory / group).mkdir(parents=True)
        options = ["--min-free-disk=1000000", *(f"--allow-origin={origin}" for origin in self._page_origins)]
        nodes = NodeProcess.plan_cluster(
            self._directory / group, node_count, first_port=first_port, options=options
        )
        for node in nodes:
            # This entry point adds disk fault injection, and exits when the process with this PID does.
            node.program = (sys.executable, "-P", "-m", "raftkv.cli.lab.playground_node", str(os.getpid()))
        return nodes

    async def stop(self) -> None:
        """Kill all nodes and delete their data."""
        nodes = [*self.nodes.values(), *self._second_group]
        self._run_id = ""
        self.scene = None
        kill_all(nodes)
        await self.load_generator.stop()
        for relay in self._relays:
            await relay.close()
        self.nodes = {}
        self._second_group = []
        self._relays = []
        self._paused_node_names = set()
        shutil.rmtree(self._directory, ignore_errors=True)

    def get_state(self) -> dict[str, Any]:
        """Return the JSON state that the page renders. No nodes are listed until the cluster has started."""
        nodes = [
            {
                "name": name,
                "url": node.url,
                "killed": not node.alive,
                "exit": _explain_exit(node),
                "paused": name in self._paused_node_names,
            }
            | {fault: self._fault_marker_path(name, fault).exists() for fault in DISK_FAULTS}
            for name, node in self.nodes.items()
            if self.has_started
        ]
        cuts = [(relay.source.name, relay.target.name) for relay in self._relays if relay.is_blocked]
        return {
            "run": self._run_id,
            "nodes": nodes,
            "cuts": cuts,
            "load": self.load_generator.get_status(),
            "scene": self.scene,
        }

    # -- faults --------------------------------------------------------------------------------------------

    def kill(self, name: str) -> None:
        self.nodes[name].kill()
        self._paused_node_names.discard(name)

    def restart(self, name: str) -> None:
        self.kill(name)
        self.nodes[name].start()

    def pause(self, name: str) -> None:
        self.nodes[name].pause()
        self._paused_node_names.add(name)

    def resume(self, name: str) -> None:
        self.nodes[name].resume()
        self._paused_node_names.discard(name)

    def set_disk_fault(self, name: str, fault: str, *, is_on: bool) -> None:
        """Turn one of the ``DISK_FAULTS`` on or off, using the marker file that the node checks."""
        marker = self._fault_marker_path(name, fault)
        if is_on:
            marker.touch()
        else:
            marker.unlink(missing_ok=True)

    def _fault_marker_path(self, name: str, fault: str) -> Path:
        return self.nodes[name].data_dir.with_suffix(f".{fault}")

    def cut_links(
        self, sources: Collection[str], targets: Collection[str], *, both_ways: bool = True
    ) -> None:
        """Blackhole the links from ``sources`` to ``targets``: no data arrives, and no error is reported."""
        for relay in self._relays:
            source = relay.source.name
            target = relay.target.name
            if (source in sources and target in targets) or (
                both_ways and source in targets and target in sources
            ):
                relay.block()

    def restore_links(self, name: str) -> None:
        """Restore a node's links. Data that was sent while they were cut is lost."""
        for relay in self._relays:
            if name in (relay.source.name, relay.target.name) and relay.is_blocked:
                # Abort both sides of each connection first, to discard the data that the relay held back.
                relay.abort_and_reject_connections(relay.source)
                relay.abort_and_reject_connections(relay.target)
                relay.heal()

    def clear_faults(self) -> None:
        for name, node in self.nodes.items():
            for fault in DISK_FAULTS:
                self.set_disk_fault(name, fault, is_on=False)
            self.restore_links(name)
            if node.alive:
                self.resume(name)
            else:
                self.restart(name)

    # -- client requests -----------------------------------------------------------------------------------

    def node_names_except(self, *names: str) -> list[str]:
        return [name for name in self.nodes if name not in names]

    async def request(self, node: str | NodeProcess, method: str, path: str, **body: Any) -> NodeResponse:
        """Send a request for ``/v1/{path}`` to a node. Raise ``PlaygroundError`` if there is no response.

        ``body`` is aiohttp's ``data`` or ``json``.
        """
        process = self.nodes[node] if isinstance(node, str) else node
        url = f"{process.url}/v1/{path}"
        try:
            async with self._http.request(
                method, url, headers={"Accept": "application/json"}, **body
            ) as response:
                return NodeResponse(response.status, await response.json(content_type=None))
        except aiohttp.ClientError, TimeoutError:
            raise PlaygroundError(self._explain_silence(process)) from None

    def _explain_silence(self, node: NodeProcess) -> str:
        if not node.alive:
            return _explain_exit(node) or f"{node.name} was killed"
        if node.name in self._paused_node_names:
            return f"{node.name} is paused"
        return f"{node.name} doesn't respond"

    async def request_or_raise(self, node: str, method: str, path: str, **body: Any) -> Any:
        """Send a request and return the response body. Raise ``PlaygroundError`` if it fails."""
        status, result = await self.request(node, method, path, **body)
        if status not in (200, 201):
            raise PlaygroundError(f"a request to {node} failed: {result['detail']}")
        return result

    async def wait_for_leader(self, among: Sequence[str] = ()) -> str:
        """Wait until the named nodes (default: all) agree that one of them is leader. Return its name."""
        return await self._wait_for_leader_among([self.nodes[name] for name in among or self.nodes])

    async def _wait_for_leader_among(self, nodes: Sequence[NodeProcess]) -> str:
        async def find_agreed_leader() -> str | None:
            if dead_node := next((node for node in nodes if not node.alive), None):
                raise PlaygroundError(self._explain_silence(dead_node))
            try:
                responses = [await self.request(node, "GET", "status") for node in nodes]
            except PlaygroundError:
                # The node may be starting, or be resumed in time.
                return None
            leader, *other_leaders = {response.body.get("leader") for response in responses}
            return leader if not other_leaders and leader in [node.name for node in nodes] else None

        names = ", ".join(node.name for node in nodes)
        return await poll_until(find_agreed_leader, f"{names} didn't elect a leader among themselves")


def _explain_exit(node: NodeProcess) -> str | None:
    """Return why the node has exited by itself, or None if it runs or was killed."""
    if node.exit_status in (None, -signal.SIGKILL):
        return None
    last_line = node.log_tail(1)
    if node.exit_status == EXIT_UNUSABLE and "space" in last_line:
        return f"{node.name} couldn't start, because its disk was full"
    if last_line.startswith("Error: "):
        return f"{node.name} has exited: {last_line.removeprefix('Error: ')}"
    return f"{node.name} has exited with status {node.exit_status}"


async def poll_until[T](check: Callable[[], Awaitable[T | None]], failure: str) -> T:
    """Poll ``check`` and return its first truthy result. After a minute, raise ``PlaygroundError``.

    ``failure`` says what didn't happen.
    """
    try:
        async with asyncio.timeout(_WAIT_TIMEOUT_S):
            while not (result := await check()):  # noqa: ASYNC110 - polls other processes
                await asyncio.sleep(_POLL_INTERVAL_S)
            return result
    except TimeoutError:
        raise PlaygroundError(f"{failure} within {_WAIT_TIMEOUT_S:g} s") from None
