"""The stores that are compared."""

import argparse
from collections.abc import AsyncIterator, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass
from pathlib import Path

from tools.bench.common.etcd import running_etcd_cluster
from tools.bench.common.harness import Cluster, Host, RunError, running_cluster
from tools.harness.cluster import HarnessNode

NEW = "raftkv"
OLD = "old"
ETCD = "etcd"
# In the group "secured", this checkout also runs without TLS and tokens.
UNSECURED = "unsecured raftkv"
QUOTA_BYTES = 8_000_000_000  # etcd's default is too small for the largest load
DEADLINE_S = 120.0


@dataclass(slots=True)
class StoreUnderTest:
    """A running cluster, with its raftkv or etcd executable and the benchmark's options."""

    name: str
    program: Path
    cluster: Cluster
    leader: HarnessNode
    options: argparse.Namespace
    loaded_keys: int = 0
    loading_s: float = 0.0

    async def settle(self, *, without: HarnessNode | None = None) -> None:
        """Wait for running snapshots, which would slow down the next measurement, and find the leader.

        ``without`` is a node that was stopped on purpose.
        """
        nodes = [node for node in self.cluster.nodes if node is not without]

        async def is_quiet() -> bool:
            for node in nodes:
                if not node.alive:
                    raise RunError(f"{node.name} has ended:\n{node.log_tail(5)}")
                status = await self.cluster.status(node)
                if status is None or status.get("snapshot", {}).get("taking"):
                    return False
            return True

        await self.cluster.until(is_quiet, "no node takes a snapshot", DEADLINE_S)
        self.leader = await self.cluster.leader()


@asynccontextmanager
async def running_store(
    name: str,
    program: Path,
    size: int,
    options: argparse.Namespace,
    raftkv_options: Sequence[str],
    *,
    is_secured: bool,
) -> AsyncIterator[StoreUnderTest]:
    def prepare(nodes: Sequence[HarnessNode]) -> None:
        for node in nodes:
            node.program = (str(program),)

    running: AbstractAsyncContextManager[Cluster]
    if name == ETCD:
        quota = f"--quota-backend-bytes={QUOTA_BYTES}"
        running = running_etcd_cluster(options.directory, [Host()] * size, [quota], is_secured=is_secured)
    else:
        node_options = ("--quota-bytes", str(QUOTA_BYTES), *raftkv_options)
        running = running_cluster(options.directory, size, prepare, node_options, is_secured=is_secured)
    async with running as cluster:
        yield StoreUnderTest(name, program, cluster, await cluster.leader(), options)
