"""A client works with one cluster, and with what was restored or recovered from it."""

from __future__ import annotations

import asyncio

import pytest

from raftkv import AsyncClient, LeaseLost, LockLost, RevisionCompacted, Unreachable, WrongCluster
from raftkv.base.cluster_id import ClusterIdPin
from tests.support.client.stub import HANGS, LOST, Answer, Step, Stream, Stub, problem
from tests.support.waiting import DEADLINE_S, until

PUT = Answer({"key": "k", "revision": 7, "version": 1, "created": True}, 201)
GRANTED = Answer({"lease": 7, "ttl_ms": 6000, "revision": 1}, 201)
KEPT = Answer({"lease": 7, "ttl_ms": 6000})
LOCKED = Answer({"name": "l", "lease": 7, "fencing_token": 3, "key": "x"})


def node(*script: Step, cluster: str = "old", previous: tuple[str, ...] = ()) -> Stub:
    return Stub(list(script) or [PUT], cluster=cluster, previous=previous)


def test_the_first_answer_counts_and_successors_are_followed_for_good() -> None:
    known = ClusterIdPin()
    assert known.pin_or_verify("")
    assert known.pin_or_verify("a")
    assert not known.pin_or_verify("b")
    assert not known.try_switch_to_successor("a", {"cluster_id": "b", "previous_cluster_ids": ["x"]})
    assert known.try_switch_to_successor("a", {"cluster_id": "b", "previous_cluster_ids": ["a0", "a"]})
    assert known.id == "b"
    assert known.try_switch_to_successor("a", {"cluster_id": "b", "previous_cluster_ids": ["a"]}), (
        "asked before it was known"
    )
    assert not known.try_switch_to_successor("b", {"cluster_id": "a", "previous_cluster_ids": []}), (
        "never back"
    )
    for nonsense in ({}, {"cluster_id": 7}, {"cluster_id": "c", "previous_cluster_ids": None}):
        assert not known.try_switch_to_successor("b", nonsense)


async def test_a_node_of_another_cluster_is_never_used() -> None:
    async with node() as one, node(cluster="other") as two, AsyncClient([one.url, two.url]) as client:
        await client.put("k", "v")
        assert "Raftkv-Cluster" not in one.requests[0].headers
        one.script = [problem(503, "no_quorum"), PUT]
        await client.put("k", "v")
        assert one.requests[-1].headers["Raftkv-Cluster"] == "old"
        assert (len(one.requests), len(two.requests)) == (3, 0)


async def test_a_cluster_that_was_created_anew_is_told_of_at_once() -> None:
    async with node() as one, AsyncClient(one.url, timeout=3600) as client:
        await client.put("k", "v")
        one.cluster = "new"
        async with asyncio.timeout(DEADLINE_S):
            with pytest.raises(WrongCluster, match=r"belongs to cluster new, but .* cluster old.*new client"):
                await client.put("k", "v")
            with pytest.raises(WrongCluster):
                await anext(aiter(client.watch("k")))
        assert len(one.requests) == 1


async def test_a_restored_cluster_is_followed_and_the_old_one_never_used_again() -> None:
    async with (
        node(PUT, LOST, LOST, PUT) as one,
        node(cluster="new", previous=("old", "older")) as two,
        AsyncClient([one.url, two.url], timeout=2.0) as client,
    ):
        await client.put("k", "v")
        await client.put("k", "v")  # its answer is lost
        lost = one.requests[-1]
        again = two.requests[0]
        assert lost.headers["Idempotency-Key"] == again.headers["Idempotency-Key"], "done once"
        assert again.headers["Raftkv-Cluster"] == "new"
        asked = len(one.requests)
        await two.close()
        with pytest.raises((Unreachable, WrongCluster)):
            await client.put("k", "v")
        assert len(one.requests) == asked


async def test_a_lock_of_the_former_cluster_is_lost() -> None:
    """Even where the new one knows a lease of that number."""
    async with (
        node(GRANTED, LOCKED, KEPT) as one,
        AsyncClient(one.url) as client,
        asyncio.timeout(DEADLINE_S),
    ):
        lock = client.lock("l", ttl=6)
        await lock.acquire()
        one.cluster = "new"
        one.previous = ("old",)
        await lock.wait_lost()
        with pytest.raises(LockLost, match="restored from a backup or recovered"):
            lock.check()
        with pytest.raises(LeaseLost, match="'l' was lost"):
            await lock.acquire()


async def test_cluster_switch_immediately_loses_locks_and_leases() -> None:
    async with node(GRANTED, LOCKED, GRANTED, PUT) as server, AsyncClient(server.url) as client:
        lock = client.lock("l", ttl=6)
        await lock.acquire()
        lease = client.kept_lease(6, survives_outages=True)
        await lease.start()
        waiters = asyncio.gather(lock.wait_lost(1), lease.wait_lost(1))
        server.cluster = "new"
        server.previous = ("old",)
        await client.put("k", "v")
        for held in (lock, lease):
            with pytest.raises(LeaseLost, match="restored from a backup"):
                held.check()
        assert all(await waiters)
        request_count = len(server.requests)
        await asyncio.sleep(10)
        assert len(server.requests) == request_count, "a lost lease was renewed"
        assert not client._cluster_tracker.switch_listeners


async def test_cluster_switch_cancels_lock_block() -> None:
    async with node(GRANTED, LOCKED, PUT) as server, AsyncClient(server.url) as client:

        async def critical_section() -> None:
            async with client.lock("l", ttl=6):
                server.cluster = "new"
                server.previous = ("old",)
                await client.put("k", "v")
                await asyncio.sleep(0.1)
                pytest.fail("the block continued without its lock")

        with pytest.raises(LockLost, match="restored from a backup"):
            await critical_section()


async def test_lease_is_granted_again_if_client_switches_during_grant() -> None:
    second_grant = Answer({"lease": 8, "ttl_ms": 6000, "revision": 1}, 201)
    async with node(PUT, GRANTED, second_grant) as server, AsyncClient(server.url) as client:
        await client.put("k", "v")
        server.cluster = "new"
        server.previous = ("old",)
        async with client.kept_lease(6) as lease:
            assert lease.id == 8
            server.script = [problem(404, "no_such_lease")]


async def test_a_watch_of_the_former_cluster_ends() -> None:
    """Whatever revisions the new one has: they may be others."""
    began = Stream('id: 7\nevent: progress\ndata: {"revision":7}\n\n')
    async with node(began, problem(410, "compacted", oldest=3)) as one, AsyncClient(one.url) as client:
        watch = client.watch("k", from_revision=8)
        together = watch.together()
        await anext(together)
        one.cluster = "new"
        one.previous = ("old",)
        async with asyncio.timeout(DEADLINE_S):
            with pytest.raises(RevisionCompacted):
                await anext(together)
        assert one.requests[-1].headers["Last-Event-ID"] == "0"


async def test_a_watch_of_the_former_cluster_ends_if_another_request_found_the_new_one_first() -> None:
    began = Stream('id: 7\nevent: progress\ndata: {"revision":7}\n\n')
    async with node(began, HANGS) as one, AsyncClient(one.url, learn=False) as client:
        together = client.watch("k").together()
        await anext(together)
        waiting = asyncio.ensure_future(anext(together))
        await until(lambda: len(one.requests) == 2)
        async with node(problem(410, "compacted", oldest=3), cluster="new", previous=("old",)) as two:
            client._executor.cluster_id_tracker.try_switch_to_successor(
                "old", {"cluster_id": "new", "previous_cluster_ids": ["old"]}
            )
            client._executor.endpoints.set_discovered_endpoints([two.url])
            await one.close()
            async with asyncio.timeout(DEADLINE_S):
                with pytest.raises(RevisionCompacted):
                    await waiting
            assert two.requests[-1].headers["Last-Event-ID"] == "0"


async def test_a_view_reads_anew_where_the_cluster_was_restored() -> None:
    def page(value: str, revision: int, cursor: str | None = None) -> Answer:
        item = {"key": "k", "value": value, "create_revision": 1, "mod_revision": 1, "version": 1}
        return Answer({"items": [item], "cursor": cursor, "revision": revision})

    gone = problem(410, "compacted", oldest=1000)
    script = [
        *(page("new", 9), gone),
        *(page("newer", 10, cursor="more"), gone),  # and restored again before the next page
        *(page("old", 3), Stream("", ends=False)),
    ]
    async with node(*script) as one, AsyncClient(one.url) as client, client.view("") as view:
        async with asyncio.timeout(DEADLINE_S):
            while view.value("k") != b"old":
                await view.changed()
        assert view.revision == 3, "a smaller one, too"
