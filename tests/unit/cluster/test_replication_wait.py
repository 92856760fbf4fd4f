"""Tests for writes with ``?replicated=all``. See docs/guide/consistency.md."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

from raftkv import AsyncClient, BadRequest, ConditionFailed, Get, NotReplicated, Outcome, Put
from tests.support.cluster.members import add_member, remove_member, start_new_node
from tools.harness.cluster import ProcessCluster, launch_cluster

ALL = "?replicated=all&timeout=3s"
WRITES: list[tuple[Callable[[AsyncClient], Awaitable[object]], bytes | None]] = [
    (lambda client: client.put("k", "1", replicated="all"), b"1"),
    (lambda client: client.increment("k", replicated="all"), b"2"),
    (lambda client: client.delete("k", replicated="all"), None),
    (lambda client: client.txn().then(Put("k", "3")).commit(replicated="all"), b"3"),
    (lambda client: client.delete_range(prefix="k", replicated="all"), None),
    (lambda client: client.batch([Put("k", "4")], replicated="all"), b"4"),
    (lambda client: client.delete_prefix("k", replicated="all"), None),
]


async def stale_values(cluster: ProcessCluster) -> set[bytes | None]:
    replies = [await cluster.get(node, "k", "?consistency=stale") for node in cluster.nodes]
    return {None if reply.status == 404 else reply.raw for reply in replies}


@pytest.mark.slow
@pytest.mark.parametrize("consensus", ["raft", pytest.param("paxos", marks=pytest.mark.deep)])
async def test_replicated_all_write_is_visible_to_stale_reads_on_every_node(
    tmp_path: Path, consensus: str
) -> None:
    async with launch_cluster(tmp_path, options=["--consensus", consensus]) as cluster:
        leader = await cluster.leader()
        for node in (leader, cluster.others(leader)[0]):
            async with AsyncClient(node.url, learn=False) as client:
                for write, expected in WRITES:
                    await write(client)
                    assert await stale_values(cluster) == {expected}


@pytest.mark.slow
async def test_replicated_all_write_with_member_down_raises_not_replicated_but_is_applied_once(
    tmp_path: Path,
) -> None:
    async with launch_cluster(tmp_path) as cluster:
        leader = await cluster.leader()
        missing, other = cluster.others(leader)
        missing.kill()
        async with AsyncClient([other.url, missing.url, leader.url], timeout=0.3) as client:
            for revision, (write, expected) in enumerate(WRITES, 1):
                with pytest.raises(NotReplicated, match=f"member {missing.name} did not confirm") as caught:
                    await write(client)
                assert caught.value.outcome is Outcome.APPLIED
                assert caught.value.extra == {"members": [missing.name], "revision": revision}
                item = await client.get("k")
                assert (item and item.value) == expected
            with pytest.raises(ConditionFailed):
                await client.put("k", "v", if_revision=1, replicated="all")
            # Requests that only read have nothing to confirm.
            await client.batch([Get("k")], replicated="all")
            await client.txn().then(Get("k")).commit(replicated="all")
            with pytest.raises(BadRequest, match="'majority' or 'all'"):
                await client.put("k", "v", replicated="some")  # type: ignore[arg-type]


@pytest.mark.slow
async def test_retry_with_same_idempotency_key_waits_for_replication_without_reapplying(
    tmp_path: Path,
) -> None:
    async with launch_cluster(tmp_path) as cluster:
        leader = await cluster.leader()
        missing = cluster.others(leader)[0]
        missing.kill()
        async with AsyncClient(leader.url, learn=False) as client:
            await client.increment("k", idempotency_key="once")
            with pytest.raises(NotReplicated):
                await client.increment("k", replicated="all", idempotency_key="once", timeout=0.5)
            missing.start()
            assert (await client.increment("k", replicated="all", idempotency_key="once")).value == 1
        assert await stale_values(cluster) == {b"1"}


@pytest.mark.deep
async def test_replicated_all_write_survives_leader_crash_and_succeeds_when_member_returns(
    tmp_path: Path,
) -> None:
    async with launch_cluster(tmp_path) as cluster:
        leader = await cluster.leader()
        contacted, stopped = cluster.others(leader)
        stopped.kill()
        write = asyncio.create_task(cluster.put(contacted, "k", "v", "?replicated=all&timeout=20s"))
        await asyncio.sleep(0.2)
        leader.kill()
        assert not write.done()
        stopped.start()
        assert (await write).status == 201
        assert (await cluster.get(stopped, "k", "?consistency=stale")).raw == b"v"


@pytest.mark.slow
async def test_replicated_all_write_waits_until_dead_learner_is_removed(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, size=1) as cluster:
        (first,) = cluster.nodes
        learner = start_new_node(cluster, "n2", first)
        assert (await add_member(cluster, learner, first, promote=False)).status == 200
        assert (await cluster.put(first, "k", "1", ALL)).status == 201
        assert await stale_values(cluster) == {b"1"}
        learner.kill()
        reply = await cluster.put(first, "k", "2", ALL)
        assert (reply.status, reply.body["outcome"], reply.body["members"]) == (504, "applied", ["n2"])
        write = asyncio.create_task(cluster.put(first, "k", "3", ALL))
        await asyncio.sleep(0.2)
        assert (await remove_member(cluster, "n2", first)).status == 200
        assert (await write).status == 200


@pytest.mark.slow
async def test_write_waiting_for_hung_member_does_not_delay_other_calls(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path) as cluster:
        leader = await cluster.leader()
        hung, other = cluster.others(leader)
        hung.pause()
        async with AsyncClient([leader.url, hung.url, other.url], timeout=4) as client:
            writes = [asyncio.create_task(client.increment("k", replicated="all")) for _ in range(3)]
            while not any(write.done() for write in writes):
                async with asyncio.timeout(0.1):
                    await asyncio.gather(*(client.put(f"other{number}", "v") for number in range(3)))
                await asyncio.sleep(0.4)
            for error in await asyncio.gather(*writes, return_exceptions=True):
                assert isinstance(error, NotReplicated)
            assert (await client.increment("k", 0)).value == 3


@pytest.mark.deep
async def test_not_replicated_error_names_hung_member_after_client_failover(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path) as cluster:
        leader = await cluster.leader()
        hung = cluster.others(leader)[0]
        hung.pause()
        async with AsyncClient([hung.url, leader.url], timeout=2) as client:
            with pytest.raises(NotReplicated, match=hung.name):
                await client.put("k", "v", replicated="all")


@pytest.mark.deep
async def test_shutdown_during_replication_wait_reports_write_as_applied(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path) as cluster:
        leader = await cluster.leader()
        contacted, missing = cluster.others(leader)
        missing.kill()
        write = asyncio.create_task(cluster.put(contacted, "k", "v", "?replicated=all&timeout=50s"))
        await asyncio.sleep(0.2)
        await contacted.terminate()
        reply = await write
        assert (reply.body["outcome"], reply.body["members"]) == ("applied", [missing.name])
