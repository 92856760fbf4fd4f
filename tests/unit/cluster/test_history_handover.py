"""Tests for delaying a member's removal while it has the only copy of some history."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, closing
from pathlib import Path
from typing import Any

import apsw
import pytest

from raftkv.archive import backfill
from raftkv.consensus.types import NodeId
from raftkv.server.membership.history_guard import MemberArchiveCoverage, find_removal_blocker
from tests.support.cluster.members import (
    add_member,
    fetch_member_roles,
    remove_member,
    start_new_node,
    until_voters,
)
from tools.harness.cluster import HarnessNode, ProcessCluster, launch_cluster

MINIMAL_RETENTION = ("--snapshot-margin-bytes", "1", "--history-changes", "1")
SETTLE_S = 2


@pytest.fixture
def may_fetch(monkeypatch: pytest.MonkeyPatch) -> asyncio.Event:
    """Block history backfill until the returned event is set."""
    allowed = asyncio.Event()
    answer = backfill.handle_backfill_request

    async def answer_if_allowed(*arguments: Any) -> bytes | None:
        return await answer(*arguments) if allowed.is_set() else None

    monkeypatch.setattr(backfill, "handle_backfill_request", answer_if_allowed)
    return allowed


@asynccontextmanager
async def with_history(directory: Path, size: int = 1) -> AsyncIterator[tuple[ProcessCluster, HarnessNode]]:
    """Yield a cluster and its leader. The first versions of ``k`` are only in the archives."""
    async with launch_cluster(directory, size=size, options=MINIMAL_RETENTION) as cluster:
        leader = await cluster.leader()
        for number in range(5):
            await cluster.put(leader, "k", f"version {number}")
        assert (await cluster.request("POST", leader, "/v1/snapshot")).status == 200
        await asyncio.sleep(1)
        yield cluster, leader


async def count_versions(cluster: ProcessCluster, node: HarnessNode) -> int:
    return len((await cluster.request("GET", node, "/v1/history?key=k")).body["versions"])


async def get_member_info(cluster: ProcessCluster, node: HarnessNode, by: HarnessNode) -> dict[str, Any]:
    listed = (await cluster.request("GET", by, "/v1/cluster/members")).body["members"]
    return next(member for member in listed if member["id"] == node.name)


@pytest.mark.slow
async def test_member_replacement_waits_until_successor_has_fetched_history(
    tmp_path: Path, may_fetch: asyncio.Event
) -> None:
    async with with_history(tmp_path) as (cluster, old):
        new = start_new_node(cluster, "n2", old)
        await add_member(cluster, new, old, replaces="n1")
        await asyncio.sleep(SETTLE_S)
        row = await get_member_info(cluster, new, old)
        assert (row["lag"], row["waiting"]) == (0, "n2 is still fetching history that only n1 has")
        promoted = await cluster.request("POST", old, "/v1/cluster/members/n2/promote?timeout=500ms")
        assert (promoted.status, "still fetching" in promoted.body["detail"]) == (409, True)
        may_fetch.set()
        assert await old.wait_for_exit() == 0
        assert await count_versions(cluster, new) == 5


@pytest.mark.slow
async def test_member_replacement_waits_while_old_member_archive_is_locked(tmp_path: Path) -> None:
    async with with_history(tmp_path) as (cluster, old):
        await old.terminate()
        with closing(apsw.Connection(str(old.data_dir / "archive.sqlite"))) as tool:
            tool.execute("BEGIN EXCLUSIVE")
            old.start()
            await cluster.leader()
            new = start_new_node(cluster, "n2", old)
            await add_member(cluster, new, old, replaces="n1")
            await asyncio.sleep(SETTLE_S)
            assert (
                "still fetching history that only n1 has"
                in (await get_member_info(cluster, new, old))["waiting"]
            )
        assert await old.wait_for_exit() == 0
        assert await count_versions(cluster, new) == 5


@pytest.mark.slow
async def test_member_removal_is_rejected_while_archive_of_sole_remaining_member_is_locked(
    tmp_path: Path,
) -> None:
    async with with_history(tmp_path, size=2) as (cluster, leader):
        (other,) = cluster.others(leader)
        await other.terminate()
        with closing(apsw.Connection(str(other.data_dir / "archive.sqlite"))) as tool:
            tool.execute("BEGIN EXCLUSIVE")
            other.start()
            await asyncio.sleep(SETTLE_S)
            await cluster.leader()
            refused = await cluster.request("DELETE", leader, f"/v1/cluster/members/{leader.name}?timeout=1s")
            assert (refused.status, "still fetching" in refused.body["detail"]) == (409, True)


@pytest.mark.deep
@pytest.mark.usefixtures("may_fetch")
async def test_replacement_by_node_without_archive_capacity_requires_force(tmp_path: Path) -> None:
    async with with_history(tmp_path) as (cluster, old):
        new = start_new_node(cluster, "n2", old, "--archive-bytes", "0")
        await add_member(cluster, new, old, replaces="n1")
        await asyncio.sleep(SETTLE_S)
        assert "has space for the history of n1" in (await get_member_info(cluster, new, old))["blocked"]
        await add_member(cluster, new, old, replaces="n1", force=True)
        assert await old.wait_for_exit() == 0


@pytest.mark.deep
async def test_member_removal_is_rejected_until_history_is_copied(
    tmp_path: Path, may_fetch: asyncio.Event
) -> None:
    async with with_history(tmp_path) as (cluster, old):
        new = start_new_node(cluster, "n2", old)
        await add_member(cluster, new, old)
        await until_voters(cluster, old, "n1", "n2")
        rejected = await cluster.request("DELETE", new, "/v1/cluster/members/n1?timeout=1s")
        assert (rejected.status, rejected.body["outcome"]) == (409, "not_applied")
        may_fetch.set()
        assert (await remove_member(cluster, "n1", new)).status == 200
        assert await old.wait_for_exit() == 0
        assert await count_versions(cluster, new) == 5


@pytest.mark.deep
async def test_etcd_member_removal_is_rejected_until_history_is_copied(
    tmp_path: Path, may_fetch: asyncio.Event
) -> None:
    async with with_history(tmp_path) as (cluster, old):
        new = start_new_node(cluster, "n2", old)
        await add_member(cluster, new, old)
        await until_voters(cluster, old, "n1", "n2")
        listed = (await cluster.request("POST", new, "/v3/cluster/member/list", json={})).body["members"]
        (leaving,) = [{"ID": member["ID"]} for member in listed if member["name"] == "n1"]
        rejected = await cluster.request("POST", new, "/v3/cluster/member/remove", json=leaving)
        assert "still fetching history" in rejected.body["message"]
        may_fetch.set()
        assert (await cluster.request("POST", new, "/v3/cluster/member/remove", json=leaving)).status == 200
        assert await old.wait_for_exit() == 0
        assert await count_versions(cluster, new) == 5


@pytest.mark.deep
@pytest.mark.usefixtures("may_fetch")
async def test_replacement_does_not_wait_for_history_that_other_members_have(tmp_path: Path) -> None:
    async with with_history(tmp_path, size=3) as (cluster, leader):
        old = cluster.others(leader)[0]
        await add_member(cluster, start_new_node(cluster, "n4", leader), leader, replaces=old.name)
        assert await old.wait_for_exit() == 0


@pytest.mark.deep
@pytest.mark.usefixtures("may_fetch")
async def test_replacement_does_not_wait_for_history_of_dead_member(tmp_path: Path) -> None:
    async with with_history(tmp_path) as (cluster, old):
        new = [start_new_node(cluster, name, old) for name in ("n2", "n3", "n4")]
        for node in new[:2]:
            await add_member(cluster, node, old)
        await until_voters(cluster, old, "n1", "n2", "n3")
        await add_member(cluster, new[2], old, replaces="n1")
        await asyncio.sleep(SETTLE_S)
        assert (await fetch_member_roles(cluster, old))["n4"] == "learner"
        old.kill()
        await until_voters(cluster, new[0], "n2", "n3", "n4")


@pytest.mark.parametrize(
    ("others", "expected"),
    [
        ([None], "waits"),
        ([MemberArchiveCoverage(11, True, 0, 1000)], "waits"),
        ([MemberArchiveCoverage(10, True, 0, 1000)], None),
        ([MemberArchiveCoverage(11, False, 0, 1000)], None),
        ([MemberArchiveCoverage(11, True, 0, 1000), MemberArchiveCoverage(9, False, 0, 1000)], None),
        ([MemberArchiveCoverage(11, True, 0, 1000), MemberArchiveCoverage(9, False, 0, 100)], "waits"),
        ([MemberArchiveCoverage(9, False, 0, 100)], "lasts"),
        ([MemberArchiveCoverage()], "lasts"),
    ],
)
def test_member_removal_is_blocked_temporarily_by_backfill_and_permanently_by_small_archives(
    others: list[MemberArchiveCoverage | None], expected: str | None
) -> None:
    staying = {NodeId(f"s{number}"): coverage for number, coverage in enumerate(others)}
    blocker = find_removal_blocker(NodeId("old"), MemberArchiveCoverage(10, False, 500, 1000), staying)
    assert (blocker and ("lasts" if blocker.is_permanent else "waits")) == expected
    assert find_removal_blocker(NodeId("old"), MemberArchiveCoverage(), staying) is None
