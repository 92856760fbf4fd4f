"""A linearizability checker for reads at every node, under a workload that writes each key once.

A read must see the last write acknowledged before it started. Its revision must also be at least that of
every read that had completed by then, at any node. Revisions are per group, so in a sharded store, all keys
must have the same hash tag.
"""

import asyncio
from collections.abc import Sequence
from contextlib import closing, suppress
from typing import Self

from tools.harness.access import get_auth_headers
from tools.harness.cluster import HarnessNode
from tools.harness.connection import NoResponse, RawHttpConnection, RequestNotSent
from tools.harness.load import WriteOutcomes
from tools.harness.waiting import DEADLINE_S, until

RETRY_S = 0.02


class ReadChecker:
    """Runs one reader per node during ``async with``. A stale read raises ``AssertionError``.

    Readers retry while their node is unavailable, so they also check its first responses after a restart.
    """

    def __init__(self, nodes: Sequence[HarnessNode], writes: WriteOutcomes, token: str | None = None) -> None:
        self.read_counts = dict.fromkeys(nodes, 0)
        self._writes = writes
        self._headers = get_auth_headers(token)
        self._highest_revision = 0
        self._tasks: list[asyncio.Task[None]] = []

    async def __aenter__(self) -> Self:
        await until(lambda: bool(self._writes.acknowledged), "a write is acknowledged")
        self._tasks = [asyncio.create_task(self._read_forever(node)) for node in self.read_counts]
        return self

    async def __aexit__(self, *_: object) -> None:
        for task in self._tasks:
            task.cancel()
        for result in await asyncio.gather(*self._tasks, return_exceptions=True):
            if isinstance(result, Exception):
                raise result

    async def until_checked(self, count: int) -> None:
        """Wait until each node has served ``count`` more reads."""
        targets = {node: reads + count for node, reads in self.read_counts.items()}

        def has_enough_reads() -> bool:
            for task in self._tasks:
                if task.done():
                    task.result()
            return all(self.read_counts[node] >= target for node, target in targets.items())

        await until(has_enough_reads, f"each node answers {count} more reads")

    async def _read_forever(self, node: HarnessNode) -> None:
        with closing(RawHttpConnection(node.host, node.port)) as connection:
            while True:
                with suppress(RequestNotSent, NoResponse):
                    while await self._check_read(node, connection):
                        self.read_counts[node] += 1
                await asyncio.sleep(RETRY_S)

    async def _check_read(self, node: HarnessNode, connection: RawHttpConnection) -> bool:
        """Perform and check one read. Return False if the node is unavailable."""
        key, value = next(reversed(self._writes.acknowledged.items()))
        min_revision = self._highest_revision
        response = await connection.request("GET", f"/v1/kv/{key}", DEADLINE_S, self._headers)
        if response.status == 503:
            return False
        assert (response.status, response.body) == (200, value.encode()), (
            f"{node.title} didn't return the acknowledged write of {key}: {response.status} {response.body!r}"
        )
        revision = int(response.headers["raftkv-revision"])
        assert revision >= min_revision, (
            f"{node.title} read at revision {revision} after an earlier read had seen revision {min_revision}"
        )
        self._highest_revision = max(self._highest_revision, revision)
        return True
