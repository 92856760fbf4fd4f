"""``LocalCluster``: real node processes on this machine, for tests."""

import atexit
import os
import secrets
import shutil
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Self

from raftkv.base.paths import expand_path
from raftkv.client.async_client import AsyncClient
from raftkv.client.sync.client import Client
from raftkv.errors import NoSuchLease
from raftkv.launcher import TEST_NODE_VARIABLE, NodeProcess, kill_all
from raftkv.testing import isolation
from raftkv.testing.watchdog import run_watchdog

_START_TIMEOUT_S = 60.0
_ELECTION_WAIT_S = 10.0
_POLL_INTERVAL_S = 0.05
_LOG_TAIL_LINES = 20

__all__ = ["LocalCluster", "NodeProcess"]


class LocalCluster:
    """A cluster of real processes on this machine, on free ports. For example::

        with LocalCluster(nodes=3) as cluster, cluster.client() as client:
            client.put("greeting", "hello")

    If this process is killed, the nodes exit too, and a temporary directory is deleted.

    Attributes:
        directory: The directory with the nodes' data and logs.
        nodes: The nodes, each of which you can kill, pause and start again.
    """

    def __init__(self, nodes: int = 3, *, directory: Path | None = None, options: Sequence[str] = ()) -> None:
        """Configure a cluster, without starting it.

        Args:
            nodes: The number of nodes, which are named ``n1``, ``n2`` and so on.
            directory: The directory for data and logs. None means a temporary directory, which ``stop``
                deletes.
            options: Extra ``raftkv serve`` arguments for every node, such as ``["--quota-bytes", "1000"]``.
        """
        self._is_temporary = directory is None
        self.directory = Path(
            tempfile.mkdtemp(prefix="raftkv-") if directory is None else expand_path(directory)
        )
        self.directory.mkdir(parents=True, exist_ok=True)
        self.nodes = NodeProcess.plan_cluster(self.directory, nodes, options=options)
        self._scope_file = self.directory.absolute() / "idempotency-scope"
        for node in self.nodes:
            node.program = (sys.executable, "-P", "-m", "raftkv.testing.node", str(self._scope_file))
            node._variables[TEST_NODE_VARIABLE] = "1"
        self._watchdog: ExitStack | None = None
        self._creator_pid = os.getpid()

    @property
    def endpoints(self) -> str:
        """URLs of all nodes, separated by commas."""
        return ",".join(node.url for node in self.nodes)

    def node(self, name: str) -> NodeProcess:
        """Find a node by its name.

        Args:
            name: The name, such as ``n1``.

        Returns:
            The node, whether or not it is running.

        Raises:
            KeyError: There is no such node.
        """
        return {node.name: node for node in self.nodes}[name]

    def start(self) -> None:
        """Start all nodes and wait until they are ready. Entering a ``with`` block calls this.

        Raises:
            RuntimeError: A node has exited, or wasn't ready within 60 seconds. The message has the logs.
        """
        atexit.register(self._kill_nodes)
        self._ensure_watchdog()
        # Let clients reach these nodes even if the pytest plugin restricts them to test clusters.
        isolation.allow_test_cluster(self.endpoints)
        for node in self.nodes:
            node.start()
        self.wait_ready()

    def wait_ready(self) -> None:
        """Wait until every node that was started can serve requests, for example after a restart.

        Raises:
            RuntimeError: A node has exited, or wasn't ready within 60 seconds. The message has the logs.
        """
        deadline = time.monotonic() + _START_TIMEOUT_S
        for node in self.nodes:
            while node.process is not None and not is_ready(node):
                if not node.alive or time.monotonic() > deadline:
                    raise RuntimeError(f"{node.name} is not ready\n{self.logs()}")
                time.sleep(_POLL_INTERVAL_S)

    def client(self, **options: Any) -> Client:
        """Create a blocking client with all nodes as its endpoints.

        Args:
            **options: Keyword arguments of ``Client``, such as ``timeout``.

        Returns:
            A new client, which you must close.
        """
        return Client(self.endpoints, **options)

    def async_client(self, **options: Any) -> AsyncClient:
        """Create an asyncio client with all nodes as its endpoints.

        Args:
            **options: Keyword arguments of ``AsyncClient``, such as ``timeout``.

        Returns:
            A new client, which you must close.
        """
        return AsyncClient(self.endpoints, **options)

    def leader(self) -> NodeProcess:
        """Find the leader. If there is none, wait up to 10 seconds for an election.

        Returns:
            The node that leads.

        Raises:
            KeyError: No leader was elected in time.
            Unreachable: No node responded.
        """
        deadline = time.monotonic() + _ELECTION_WAIT_S
        with self.client() as client:
            while (name := client.cluster()["leader"]) is None and time.monotonic() < deadline:
                time.sleep(_POLL_INTERVAL_S)
        # After a timeout, ``name`` is None, so this lookup raises the documented KeyError.
        return self.node(str(name))

    def clear(self) -> None:
        """Delete all keys, jobs and idempotency keys, and revoke all leases, which also ends all locks.

        Revisions and history stay, and existing clients keep working.

        Raises:
            RaftkvError: The cluster is unavailable.
        """
        with self.client() as client:
            for lease in client.leases():
                with suppress(NoSuchLease):  # It has expired since.
                    client.revoke(lease.lease)
            client.delete_prefix("", all_keys=True)
        # See ``node.py``. A node may read the file at any time, so it is replaced atomically.
        new_scope_file = self._scope_file.with_suffix(".new")
        new_scope_file.write_text(secrets.token_hex(16))
        new_scope_file.replace(self._scope_file)

    def logs(self) -> str:
        """Read the tail of each node's log.

        Returns:
            The last 20 lines of each node, below its name.
        """
        parts = []
        for node in self.nodes:
            parts += [f"--- {node.name}", node.log_tail(_LOG_TAIL_LINES)]
        return "\n".join(parts)

    def stop(self) -> None:
        """Kill all nodes, and delete the directory if it is temporary. Safe to call repeatedly."""
        self._kill_nodes()
        atexit.unregister(self._kill_nodes)
        isolation.disallow_test_cluster(self.endpoints)
        # A forked child gets here if it exits inside the ``with`` block, while the nodes keep running.
        if self._is_temporary and os.getpid() == self._creator_pid:
            shutil.rmtree(self.directory, ignore_errors=True)

    def _list_down_nodes(self) -> list[NodeProcess]:
        """Return the nodes that are dead or paused, unless the cluster is stopped."""
        is_started = self._watchdog is not None
        return [node for node in self.nodes if is_started and (node._is_paused or not node.alive)]

    def _ensure_watchdog(self) -> None:
        if self._watchdog is None:
            self._watchdog = ExitStack()
            group = self._watchdog.enter_context(run_watchdog(self.directory if self._is_temporary else None))
            for node in self.nodes:
                node._process_group = group
                self._watchdog.callback(setattr, node, "_process_group", None)

    def _kill_nodes(self) -> None:
        kill_all(self.nodes)
        if self._watchdog is not None:
            self._watchdog.close()
            self._watchdog = None

    def __enter__(self) -> Self:
        try:
            self.start()
        except BaseException:
            self.stop()
            raise
        return self

    def __exit__(self, *exc_info: object) -> None:
        self.stop()


def is_ready(node: NodeProcess) -> bool:
    """Return whether ``node`` responds, and knows a leader that has a quorum."""
    with Client(node.url, timeout=2.0) as client:
        return client.nodes.health(node.url, ready=True).ok
