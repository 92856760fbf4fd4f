"""Tests for cluster ID pinning, and for switching to a restored or recovered successor cluster."""

import asyncio

import pytest

from raftkv import AsyncClient, LeaseLost, LockLost, RevisionCompacted, Unreachable, WrongCluster
from raftkv.protocol.cluster_id import ClusterIdPin
from tests.support.client.stub import (
    CONNECTION_LOST,
    HANGS,
    ScriptStep,
    StubNode,
    StubResponse,
    StubStream,
    make_problem,
)
from tools.harness.waiting import DEADLINE_S, until

PUT = StubResponse({"key": "k", "revision": 7, "version": 1, "created": True}, 201)
GRANTED = StubResponse({"lease": 7, "ttl_ms": 6000, "revision": 1}, 201)
RENEWED = StubResponse({"lease": 7, "ttl_ms": 6000})
LOCKED = StubResponse({"name": "l", "lease": 7, "fencing_token": 3, "key": "x"})


def node(*script: ScriptStep, cluster: str = "old", previous: tuple[str, ...] = ()) -> StubNode:
    return StubNode(list(script) or [PUT], cluster=cluster, previous_cluster_ids=previous)


def test_first_cluster_id_is_pinned_and_replaced_only_by_cluster_restored_from_it() -> None:
    pin = ClusterIdPin()
    assert pin.pin_or_verify("")
    assert pin.pin_or_verify("a")
    assert not pin.pin_or_verify("b")
    assert not pin.try_switch_to_successor("a", {"cluster_id": "b", "previous_cluster_ids": ["x"]})
    assert pin.try_switch_to_successor("a", {"cluster_id": "b", "previous_cluster_ids": ["a0", "a"]})
    assert pin.id == "b"
    assert pin.try_switch_to_successor("a", {"cluster_id": "b", "previous_cluster_ids": ["a"]}), (
        "asked before it was known"
    )
    assert not pin.try_switch_to_successor("b", {"cluster_id": "a", "previous_cluster_ids": []}), "never back"
    for malformed in ({}, {"cluster_id": 7}, {"cluster_id": "c", "previous_cluster_ids": None}):
        assert not pin.try_switch_to_successor("b", malformed)


async def test_client_does_not_fail_over_to_node_of_another_cluster() -> None:
    async with node() as one, node(cluster="other") as two, AsyncClient([one.url, two.url]) as client:
        await client.put("k", "v")
        assert "Raftkv-Cluster" not in one.requests[0].headers
        one.script = [make_problem(503, "no_quorum"), PUT]
        await client.put("k", "v")
        assert one.requests[-1].headers["Raftkv-Cluster"] == "old"
        assert (len(one.requests), len(two.requests)) == (3, 0)


async def test_recreated_cluster_raises_wrong_cluster_without_waiting_for_timeout() -> None:
    async with node() as server, AsyncClient(server.url, timeout=3600) as client:
        await client.put("k", "v")
        server.cluster = "new"
        async with asyncio.timeout(DEADLINE_S):
            with pytest.raises(WrongCluster, match=r"belongs to cluster new, but .* cluster old.*new client"):
                await client.put("k", "v")
            with pytest.raises(WrongCluster):
                await anext(aiter(client.watch("k")))
        assert len(server.requests) == 1


async def test_client_switches_to_restored_cluster_and_never_back() -> None:
    async with (
        node(PUT, CONNECTION_LOST, CONNECTION_LOST, PUT) as old_node,
        node(cluster="new", previous=("old", "older")) as restored_node,
        AsyncClient([old_node.url, restored_node.url], timeout=2.0) as client,
    ):
        await client.put("k", "v")
        await client.put("k", "v")  # the response is lost
        lost = old_node.requests[-1]
        retry = restored_node.requests[0]
        assert lost.headers["Idempotency-Key"] == retry.headers["Idempotency-Key"], "done once"
        assert retry.headers["Raftkv-Cluster"] == "new"
        request_count = len(old_node.requests)
        await restored_node.close()
        with pytest.raises((Unreachable, WrongCluster)):
            await client.put("k", "v")
        assert len(old_node.requests) == request_count


async def test_lock_is_lost_when_renewal_reaches_restored_cluster() -> None:
    """This holds even if the restored cluster has a lease with the same ID."""
    async with (
        node(GRANTED, LOCKED, RENEWED) as server,
        AsyncClient(server.url) as client,
        asyncio.timeout(DEADLINE_S),
    ):
        lock = client.lock("l", ttl=6)
        await lock.acquire()
        server.cluster = "new"
        server.previous_cluster_ids = ("old",)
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
        server.previous_cluster_ids = ("old",)
        await client.put("k", "v")
        for held in (lock, lease):
            with pytest.raises(LeaseLost, match="restored from a backup"):
                held.check()
        assert all(await waiters)
        request_count = len(server.requests)
        await asyncio.sleep(10)
        assert len(server.requests) == request_count, "a lost lease was renewed"
        assert not client._cluster_tracker.switch_listeners


async def test_switch_to_restored_cluster_interrupts_critical_section_with_lock_lost() -> None:
    async with node(GRANTED, LOCKED, PUT) as server, AsyncClient(server.url) as client:

        async def critical_section() -> None:
            async with client.lock("l", ttl=6):
                server.cluster = "new"
                server.previous_cluster_ids = ("old",)
                await client.put("k", "v")
                await asyncio.sleep(0.1)
                pytest.fail("the block continued without its lock")

        with pytest.raises(LockLost, match="restored from a backup"):
            await critical_section()


async def test_lease_is_granted_again_if_client_switches_clusters_during_grant() -> None:
    second_grant = StubResponse({"lease": 8, "ttl_ms": 6000, "revision": 1}, 201)
    async with node(PUT, GRANTED, second_grant) as server, AsyncClient(server.url) as client:
        await client.put("k", "v")
        server.cluster = "new"
        server.previous_cluster_ids = ("old",)
        async with client.kept_lease(6) as lease:
            assert lease.id == 8
            server.script = [make_problem(404, "no_such_lease")]


async def test_watch_raises_revision_compacted_after_cluster_switch() -> None:
    """The restored cluster may use the same revision numbers for different changes."""
    stream = StubStream('id: 7\nevent: progress\ndata: {"revision":7}\n\n')
    async with (
        node(stream, make_problem(410, "compacted", oldest=3)) as server,
        AsyncClient(server.url) as client,
    ):
        watch = client.watch("k", from_revision=8)
        batches = watch.together()
        await anext(batches)
        server.cluster = "new"
        server.previous_cluster_ids = ("old",)
        async with asyncio.timeout(DEADLINE_S):
            with pytest.raises(RevisionCompacted):
                await anext(batches)
        assert server.requests[-1].headers["Last-Event-ID"] == "0"


async def test_watch_raises_revision_compacted_if_client_switches_clusters_during_reconnect() -> None:
    stream = StubStream('id: 7\nevent: progress\ndata: {"revision":7}\n\n')
    async with node(stream, HANGS) as old_node, AsyncClient(old_node.url, learn=False) as client:
        batches = client.watch("k").together()
        await anext(batches)
        waiting = asyncio.ensure_future(anext(batches))
        await until(lambda: len(old_node.requests) == 2)
        async with node(
            make_problem(410, "compacted", oldest=3), cluster="new", previous=("old",)
        ) as restored_node:
            client._executor.cluster_id_tracker.try_switch_to_successor(
                "old", {"cluster_id": "new", "previous_cluster_ids": ["old"]}
            )
            client._executor.endpoints.set_discovered_endpoints([restored_node.url])
            await old_node.close()
            async with asyncio.timeout(DEADLINE_S):
                with pytest.raises(RevisionCompacted):
                    await waiting
            assert restored_node.requests[-1].headers["Last-Event-ID"] == "0"


async def test_view_reloads_after_compacted_error_even_at_lower_revision() -> None:
    """A view sees these responses when its cluster is restored."""

    def page(value: str, revision: int, cursor: str | None = None) -> StubResponse:
        item = {"key": "k", "value": value, "create_revision": 1, "mod_revision": 1, "version": 1}
        return StubResponse({"items": [item], "cursor": cursor, "revision": revision})

    compacted = make_problem(410, "compacted", oldest=1000)
    script = [
        *(page("new", 9), compacted),
        *(page("newer", 10, cursor="more"), compacted),  # and restored again before the next page
        *(page("old", 3), StubStream("", ends=False)),
    ]
    async with node(*script) as server, AsyncClient(server.url) as client, client.view("") as view:
        async with asyncio.timeout(DEADLINE_S):
            while view.value("k") != b"old":
                await view.changed()
        assert view.revision == 3, "a smaller one, too"
