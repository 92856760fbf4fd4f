"""Tests for clients that reach the cluster only through nginx, under a path prefix."""

import asyncio

import pytest

from raftkv import AsyncClient, Client, ConnectionState, RaftkvError
from tests.support.client.stub import CONNECTION_LOST, StubNode, StubResponse
from tests.support.examples.programs import ExampleSite, requires_program
from tools.harness.waiting import DEADLINE_S, until

pytestmark = [pytest.mark.deep, requires_program("nginx")]

KEYS = ["a/b", "a//b", "/a", "a/", "a/../b", "../../b", "..", ".", "a b+c", "a%2Fb", "a?b#c", "é", "a\nb"]


async def test_special_keys_and_large_values_pass_through_nginx_unchanged(site: ExampleSite) -> None:
    await site.start_nginx()
    values = {key: key.encode() for key in KEYS} | {"large": bytes(1 << 20)}
    async with AsyncClient(f"{site.url}/raftkv", learn=False, timeout=DEADLINE_S) as client:
        for key, value in values.items():
            await client.put(key, value)
        assert {item.key: item.value async for item in site.client.scan("")} == values
    with Client(f"{site.url}/raftkv", learn=False, timeout=DEADLINE_S) as blocking:
        assert {key: blocking.get(key).value for key in values} == values


@pytest.mark.parametrize("accept", ["*/*", "application/json"])
async def test_weak_etag_of_gzipped_response_is_valid_in_conditional_requests(
    site: ExampleSite, accept: str
) -> None:
    await site.start_nginx(compresses=True)
    await site.client.put("key", "value " * 100)
    session = site.cluster.session
    url = f"{site.url}/raftkv/v1/kv/key"

    async def status(method: str, condition: str) -> int:
        async with session.request(method, url, headers={"Accept": accept, condition: tag}) as response:
            return response.status

    async with session.get(url, headers={"Accept": accept, "Accept-Encoding": "gzip"}) as read:
        tag = read.headers["ETag"]
        assert (read.headers["Content-Encoding"], tag[:2]) == ("gzip", "W/")
    assert await status("GET", "If-None-Match") == 304
    assert await status("PUT", "If-Match") == 200
    assert await status("PUT", "If-Match") == 412
    assert await status("GET", "If-None-Match") == 200


async def test_nginx_does_not_retry_write_after_losing_upstream_connection(site: ExampleSite) -> None:
    async with StubNode([StubResponse({}), CONNECTION_LOST]) as node:
        await site.start_nginx(instead=node.url)
        url = f"{site.url}/raftkv"
        async with AsyncClient(url, learn=False, idempotent=False, timeout=DEADLINE_S) as client:
            with pytest.raises(RaftkvError):
                await client.put("key", "value")
        assert [request.method for request in node.requests] == ["GET", "PUT"]


async def test_nginx_sends_no_connection_or_upgrade_header_for_plain_request(site: ExampleSite) -> None:
    """Without these headers, the upstream connection is kept alive."""
    async with StubNode([StubResponse({})]) as node:
        await site.start_nginx(instead=node.url)
        assert not {"Connection", "Upgrade"} & node.requests[0].headers.keys()


async def test_watch_view_and_lock_waiter_survive_node_crashes_behind_nginx(site: ExampleSite) -> None:
    await site.start_nginx()
    url = f"{site.url}/raftkv"
    counted = []
    seen = []
    has_ended = False

    async def count() -> None:
        while not has_ended:
            counted.append((await client.increment("count")).value)

    async def follow() -> None:
        async with client.watch("count", from_revision=start + 1) as watch:
            async for event in watch:
                seen.append(int(event.item.text))

    async def has_waiter() -> bool:
        return (await client.lock_info("door")).waiters == 1

    with Client(url, learn=False, timeout=DEADLINE_S) as blocking, blocking.view("count") as view:
        async with AsyncClient(url, learn=False, timeout=DEADLINE_S) as client, asyncio.TaskGroup() as group:
            start = view.revision
            following = group.create_task(follow())
            counting = group.create_task(count())
            waiter = blocking.lock("door", ttl="1h", wait="1h")
            async with client.lock("door", ttl="1h") as holder:
                first_token = holder.fencing_token
                waiting = group.create_task(asyncio.to_thread(waiter.acquire))
                await until(has_waiter, "the second client waits")
                await site.kill_nodes(lambda: len(seen), 20)
                for node in site.cluster.nodes:  # now nginx responds with its own error page
                    node.kill()
                await until(lambda: client.state is ConnectionState.DISCONNECTED, "the outage is noticed")
                await until(lambda: not view.is_current, "the view notices it, too")
                for node in site.cluster.nodes:
                    node.start()
                await site.cluster.leader()
                assert not waiting.done()
            assert await waiting > first_token
            has_ended = True
            await counting
            await until(lambda: len(seen) >= len(counted), "the watch has all changes")
            following.cancel()
        await until(lambda: view["count"].text == str(len(counted)), "the view has the last change")
        assert seen == counted == list(range(1, len(counted) + 1))
        assert blocking.endpoints == client.endpoints == (url,)
