"""A cluster of processes on this machine, for tests."""

from __future__ import annotations

import atexit
import shutil
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any, Self

from raftkv.client.client import AsyncClient
from raftkv.client.sync import Client
from raftkv.testing.launcher import NodeProcess, kill_all

_START_DEADLINE_S = 60.0
_ELECTION_DEADLINE_S = 10.0
_POLL_S = 0.05
_LOG_TAIL_LINES = 20


class LocalCluster:
    """``with LocalCluster(nodes=3) as cluster, cluster.client() as client: ...``"""

    def __init__(self, nodes: int = 3, *, directory: Path | None = None, options: Sequence[str] = ()) -> None:
        """``directory``: for the nodes' data and logs; None: a temporary one, which is deleted at the end.
        ``options``: further options of ``raftkv serve``, for every node.
        """
        self._temporary = directory is None
        self.directory = Path(tempfile.mkdtemp(prefix="raftkv-")) if directory is None else directory
        self.directory.mkdir(parents=True, exist_ok=True)
        self.nodes = NodeProcess.plan_cluster(self.directory, nodes, options=options)

    @property
    def endpoints(self) -> str:
        """URLs of all nodes, separated by commas."""
        return ",".join(node.url for node in self.nodes)

    def node(self, name: str) -> NodeProcess:
        """n1, n2, ... Raises ``KeyError``."""
        return {node.name: node for node in self.nodes}[name]

    def start(self) -> None:
        """Start all nodes, and wait until each is ready. Raises ``RuntimeError`` with their logs."""
        atexit.register(self._kill)
        for node in self.nodes:
            node.start()
        self.wait_ready()

    def wait_ready(self) -> None:
        """Wait until every running node can serve requests. Raises ``RuntimeError`` with their logs."""
        deadline = time.monotonic() + _START_DEADLINE_S
        for node in self.nodes:
            while node.process is not None and not is_ready(node):
                if not node.alive or time.monotonic() > deadline:
                    raise RuntimeError(f"{node.name} is not ready\n{self.logs()}")
                time.sleep(_POLL_S)

    def client(self, **options: Any) -> Client:
        """A ``raftkv.Client`` with all nodes as its endpoints. Close it."""
        return Client(self.endpoints, **options)

    def async_client(self, **options: Any) -> AsyncClient:
        """A ``raftkv.AsyncClient`` with all nodes as its endpoints. Close it."""
        return AsyncClient(self.endpoints, **options)

    def leader(self) -> NodeProcess:
        """The leader; waits for an election. Raises ``RaftkvError`` if no node responds, and ``KeyError`` if
        there is no leader within 10 s.
        """
        deadline = time.monotonic() + _ELECTION_DEADLINE_S
        with self.client() as client:
            while (name := client.cluster()["leader"]) is None and time.monotonic() < deadline:
                time.sleep(_POLL_S)
        return self.node(str(name))

    def clear(self) -> None:
        """Delete all keys, and end all leases: locks, elections and services with them."""
        with self.client() as client:
            for lease in client.leases():
                client.revoke(lease.lease)
            client.delete_prefix("")

    def logs(self) -> str:
        """The ends of the nodes' logs."""
        parts = []
        for node in self.nodes:
            parts += [f"--- {node.name}", node.log_tail(_LOG_TAIL_LINES)]
        return "\n".join(parts)

    def stop(self) -> None:
        """Kill all nodes, and delete a temporary directory. Idempotent."""
        self._kill()
        atexit.unregister(self._kill)
        if self._temporary:
            shutil.rmtree(self.directory, ignore_errors=True)

    def _kill(self) -> None:
        kill_all(self.nodes)

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(self, *exception: object) -> None:
        self.stop()


def is_ready(node: NodeProcess) -> bool:
    """Whether it responds, and knows a leader that has a majority."""
    with Client(node.url, timeout=2.0) as client:
        return client.nodes.health(node.url, ready=True).ok
