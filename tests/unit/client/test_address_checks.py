"""Tests that a client uses a discovered address only after a node of its store has answered there."""

import asyncio
import gc
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest

from raftkv import AsyncClient, Unreachable
from tests.support.client.stub import CONNECTION_LOST, StubNode, StubResponse
from tests.support.virtual_time import MemoryLoop, advance
from tools.harness.waiting import until

FOUND = StubResponse(
    {"key": "k", "value": "v", "create_revision": 1, "mod_revision": 1, "version": 1, "revision": 1}
)


@asynccontextmanager
async def discovering(*members: str, **options: str) -> AsyncIterator[tuple[StubNode, AsyncClient]]:
    """Yield a node of cluster c1 that lists ``members``, and a client that has asked for that list."""
    async with (
        StubNode([FOUND], members=list(members), cluster="c1") as node,
        AsyncClient(node.url, **options) as client,
    ):
        await client.get("k")
        await advance(100)
        yield node, client


@asynccontextmanager
async def silent_server(loop: MemoryLoop) -> AsyncIterator[str]:
    server = await loop.create_server(asyncio.Protocol, "127.0.0.1", 0)
    yield f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    server.close()


async def test_member_is_checked_once_and_without_credentials() -> None:
    async with StubNode([FOUND], cluster="c1") as member, discovering(member.url, token="secret") as pair:
        node, client = pair
        assert client.endpoints == (node.url, member.url)
        await node.close()
        assert await client.get("k")
        await advance(600_000)
        (headers,) = member.address_checks
        assert "Authorization" not in headers
        assert not node.address_checks


async def test_restored_copy_at_a_discovered_address_gets_nothing_and_is_not_followed() -> None:
    async with (
        StubNode([FOUND], cluster="c2", previous_cluster_ids=["c1"]) as copy,
        discovering(copy.url) as (node, client),
    ):
        await node.close()
        with pytest.raises(Unreachable):
            await client.get("k")
        assert copy.address_checks
        assert (client.cluster_id, copy.requests, copy.discovery_paths) == ("c1", [], [])


async def test_client_follows_a_restore_at_a_checked_address() -> None:
    async with StubNode([FOUND], cluster="c1") as member, discovering(member.url) as (node, client):
        await node.close()
        member.cluster = "c2"
        member.previous_cluster_ids = ["c1"]
        assert await client.get("k")
        assert client.cluster_id == "c2"


async def test_members_of_another_group_of_the_store_pass() -> None:
    async with StubNode([FOUND], cluster="c2") as member, discovering() as (node, client):
        # A balancer now leads to another group, which accepts the first one's id.
        node.cluster = "c2"
        node.members = [member.url]
        client._executor.discovery.start_refresh()
        await until(lambda: member.url in client.endpoints)
        assert client.cluster_id == "c1"


async def test_check_backs_off_until_the_address_has_passed() -> None:
    async with StubNode([FOUND], cluster="other") as member, discovering(member.url) as (_, client):
        for _ in range(60):
            await client.get("k")
            await advance(1_000)
        assert 5 <= len(member.address_checks) <= 10
        member.cluster = "c1"
        await advance(31_000)
        assert member.url in client.endpoints


async def test_address_is_checked_at_once_while_no_endpoint_responds() -> None:
    async with StubNode([FOUND], cluster="other") as member, discovering(member.url) as (node, client):
        await advance(100_000)
        member.cluster = "c1"
        await node.close()
        assert await client.get("k", timeout=1)


async def test_silent_addresses_delay_neither_retries_nor_closing(loop: MemoryLoop) -> None:
    async with (
        silent_server(loop) as one,
        silent_server(loop) as two,
        discovering(one, two) as (node, client),
    ):
        node.script = [CONNECTION_LOST] * 4 + [FOUND]
        started_at_s = loop.time()
        assert await client.get("k")
        await client.close()
        assert loop.time() - started_at_s < 1


async def test_checks_end_when_the_address_is_no_longer_listed() -> None:
    async with StubNode(cluster="other") as member, discovering(member.url) as (node, client):
        node.members = [node.url]
        client._executor.discovery.start_refresh()
        await advance(100)
        member.address_checks.clear()
        await advance(100_000)
        assert not member.address_checks


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::ResourceWarning")
async def test_checks_end_when_the_client_is_dropped() -> None:
    async with StubNode(cluster="other") as member, StubNode([FOUND], [member.url], cluster="c1") as node:
        await AsyncClient(node.url).get("k")
        await until(lambda: member.address_checks)
        await advance(100)
        gc.collect()
        member.address_checks.clear()
        await advance(100_000)
        assert not member.address_checks
