"""Tests for reads of history on a member that has installed a snapshot, and is still fetching the history."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from unittest.mock import patch

import pytest

from raftkv import AsyncClient
from raftkv.archive import backfill
from raftkv.archive.archive import Archive
from tests.support.cluster.snapshots import FREQUENT_SNAPSHOT_OPTIONS
from tests.support.etcd.servers import encode_body
from tools.harness.cluster import HarnessNode, ProcessCluster, launch_cluster

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("loop")]

# The key "k" has the value "old" at revision 2.
STATE_READS = [
    "GET /v1/kv/k?revision=2",
    "GET /v1/kv/k?at=2",
    "GET /v1/kv?prefix=k&revision=2",
    "GET /v1/kv?prefix=k&at=1h",
    "GET /v1/diff?prefix=k&from=2",
    "GET /v1/diff?key=k&from=2",
    "POST /v1/rollback?prefix=k&to=2",
]
CHANGE_READS = ["GET /v1/history?key=k", "GET /v1/history/deleted?prefix=k"]
RANGE = {"key": b"k", "revision": 2}
ETCD_CALLS = [
    ("range", encode_body(RANGE)),
    ("range", encode_body(RANGE | {"range_end": b"l", "count_only": True})),
    ("txn", encode_body({"success": [{"request_range": RANGE}]})),
    ("compaction", encode_body({"revision": 2})),
]
OK = 0
OUT_OF_RANGE = 11
UNAVAILABLE = 14


class BackfillingMember:
    """A member whose peers respond to backfill requests as ``peer_behavior`` says."""

    def __init__(self, cluster: ProcessCluster, node: HarnessNode) -> None:
        self.cluster = cluster
        self.node = node
        self.peer_behavior = "slow"
        self._handle_request = backfill.handle_backfill_request

    async def handle_backfill_request(self, archive: Archive | None, request: bytes) -> bytes | None:
        while self.peer_behavior == "slow":  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(0.1)
        if self.peer_behavior == "failing":
            return None
        return await self._handle_request(None if self.peer_behavior == "empty" else archive, request)

    async def check_rest_status(self, routes: list[str], status: int) -> None:
        for route in routes:
            method, path = route.split()
            # The test's own request times out if the node waits for this long.
            response = await self.cluster.request(method, self.node, f"{path}&timeout=60s", timeout=10)
            assert response.status == status, (route, response.body)
            if status == 504:
                assert "still fetching" in response.body["detail"]
                assert response.body["outcome"] == "not_applied"

    async def check_etcd_code(self, code: int) -> None:
        for name, body in ETCD_CALLS:
            response = await self.cluster.request("POST", self.node, f"/v3/kv/{name}", data=body)
            assert response.body.get("code", OK) == code, (name, response.body)


@asynccontextmanager
async def backfilling_member(directory: Path) -> AsyncIterator[BackfillingMember]:
    options = (*FREQUENT_SNAPSHOT_OPTIONS, "--history-changes", "1")
    async with launch_cluster(directory, options=options) as cluster:
        leader = await cluster.leader()
        member = BackfillingMember(cluster, cluster.others(leader)[0])
        await cluster.until_caught_up(member.node)
        member.node.kill()
        for value in ("first", "old", "new"):
            await cluster.put(leader, "k", value)
        for _ in range(10):
            await cluster.put(leader, "filler", "x" * 90_000)
            await asyncio.sleep(2)
        with patch.object(backfill, "handle_backfill_request", member.handle_backfill_request):
            member.node.start()
            await cluster.until_caught_up(member.node)
            yield member


@pytest.mark.parametrize("peer_behavior", ["slow", "failing"])
async def test_reads_are_retryable_until_history_arrives(tmp_path: Path, peer_behavior: str) -> None:
    async with backfilling_member(tmp_path) as member:
        member.peer_behavior = peer_behavior
        await member.check_rest_status(STATE_READS + CHANGE_READS, 504)
        await member.check_etcd_code(UNAVAILABLE)
        member.peer_behavior = "normal"
        await member.check_rest_status(STATE_READS + CHANGE_READS, 200)
        await member.check_etcd_code(OK)


async def test_history_that_no_peer_has_is_compacted(tmp_path: Path) -> None:
    async with backfilling_member(tmp_path) as member:
        member.peer_behavior = "empty"
        await member.check_rest_status(STATE_READS, 410)
        await member.check_rest_status(CHANGE_READS, 200)
        await member.check_etcd_code(OUT_OF_RANGE)


async def test_compacted_revision_is_rejected_during_backfill(tmp_path: Path) -> None:
    async with backfilling_member(tmp_path) as member:
        cluster = member.cluster
        await cluster.request("POST", await cluster.leader(), "/v3/kv/compaction", json={"revision": 3})
        await member.check_rest_status(["GET /v1/kv/k?revision=2"], 410)
        await member.check_etcd_code(OUT_OF_RANGE)


async def test_client_retries_until_history_arrives(tmp_path: Path) -> None:
    async with backfilling_member(tmp_path) as member, AsyncClient(member.node.url, learn=False) as client:
        read = asyncio.create_task(client.get("k", revision=2, timeout=30))
        await asyncio.sleep(10)
        assert not read.done()
        member.peer_behavior = "normal"
        item = await read
        assert item is not None
        assert item.text == "old"
