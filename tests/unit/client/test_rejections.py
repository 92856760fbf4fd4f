"""Tests for how views, watches, locks and leases handle rejected requests.

``test_lifecycle.py`` covers the same for workers and other loops.
"""

import asyncio
import logging

import pytest

from raftkv import AsyncClient, BadRequest, LockHeld, PermissionDenied, WrongCluster
from raftkv.client.errors import InvalidResponse
from raftkv.client.retry_state import RetryState
from tests.support.client.account import Account
from tests.support.client.streams import format_change_event, format_progress_event
from tests.support.client.stub import StubNode, StubResponse, StubStream, make_problem, make_proxy_response
from tests.support.virtual_time import MemoryLoop
from tools.harness.waiting import until

EMPTY = StubResponse({"items": [], "cursor": None, "revision": 9})
TTL_S = 3


@pytest.mark.slow
async def test_view_reports_lost_permission_and_catches_up_when_permission_is_restored(
    account: Account, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO, "raftkv.client")
    async with account.client() as client, client.view("k") as view:
        await account.allow(("read",))
        await account.admin.put("k", "new")
        await asyncio.sleep(3600)
        assert (view.copy(), view.is_current, list(client.background_errors)) == (
            {},
            False,
            ["the watch of 'k'"],
        )
        with pytest.raises(TimeoutError, match=r"view 'k' is still at revision \d+, and is not receiving"):
            await view.changed(1)
        await account.allow()
        await asyncio.sleep(6)
        assert (view["k"].text, view.is_current, client.background_errors) == ("new", True, {})
    assert [each.levelname for each in caplog.records if "watch of" in each.message] == ["WARNING", "INFO"]


async def test_view_recovers_from_rejected_reload_after_compaction() -> None:
    script = [
        EMPTY,
        StubStream(format_progress_event(9)),
        make_problem(410, "compacted"),
        make_problem(403, "permission_denied"),
    ]
    async with StubNode(script) as node, AsyncClient(node.url) as client, client.view("") as view:
        await asyncio.sleep(60)
        assert (view.is_current, list(client.background_errors)) == (False, ["the view ''"])
        node.script = [EMPTY, StubStream(format_progress_event(9), ends=False)]
        await until(lambda: view.is_current)


async def test_view_changed_raises_wrong_cluster_after_cluster_id_changes(
    loop: MemoryLoop, account: Account
) -> None:
    known = account.node.service.cluster_id
    async with account.client() as client, client.view("k") as view:
        client._executor.cluster_id_tracker.id = "another"
        loop.sockets.reset_connections(loop)
        with pytest.raises(WrongCluster):
            await view.changed(60)
        client._executor.cluster_id_tracker.id = known
        await until(lambda: view.is_current)


@pytest.mark.mostly_slow
@pytest.mark.parametrize("for_s", [0.5, 10 * TTL_S], ids=["briefly", "long"])
async def test_permission_loss_keeps_waiter_waiting_and_holder_loses_lock_only_after_ttl(
    account: Account, for_s: float
) -> None:
    async with account.client() as client:
        holder = client.lock("held", ttl=TTL_S)
        waiter = client.lock("wanted", ttl=TTL_S)
        await holder.acquire()
        async with account.admin.lock("wanted"):
            waiting = asyncio.create_task(waiter.acquire())
            await asyncio.sleep(1)
            await account.allow(prefix="elsewhere/")
            await asyncio.sleep(for_s)
            assert (holder.lost, waiting.done()) == (for_s > TTL_S, False)
            assert for_s < TTL_S or "the lock 'wanted'" in client.background_errors
            await account.allow()
        await asyncio.wait_for(waiting, 10)
        await holder.release()
        await waiter.release()
        assert client.background_errors == {}


async def test_lock_wait_with_explicit_lease_survives_temporary_permission_loss(account: Account) -> None:
    async with account.client() as client:
        async with account.admin.lock("wanted"):
            lease = (await client.grant(600)).lease
            waiting = asyncio.create_task(client.locks.acquire("wanted", lease))
            await asyncio.sleep(1)
            await account.allow(prefix="elsewhere/")
            await asyncio.sleep(60)
            await account.allow()
        assert (await asyncio.wait_for(waiting, 10)).lease == lease


async def test_denied_lock_waiter_raises_only_when_wait_limit_expires(account: Account) -> None:
    async with account.client() as client, account.admin.lock("wanted"):
        waiting = asyncio.create_task(client.lock("wanted", wait=20).acquire())
        await asyncio.sleep(1)
        await account.allow(prefix="elsewhere/")
        await asyncio.sleep(18)
        assert not waiting.done()
        with pytest.raises(PermissionDenied):
            await asyncio.wait_for(waiting, 2)


async def test_lock_acquire_without_permission_raises_immediately(account: Account) -> None:
    await account.allow(prefix="elsewhere/")
    async with account.client() as client, account.admin.lock("wanted"), asyncio.timeout(1):
        with pytest.raises(PermissionDenied):
            await client.lock("wanted").acquire()


async def test_registration_reports_lost_permission_and_is_relisted_when_permission_is_restored(
    account: Account,
) -> None:
    async with account.client() as client, client.register("web", "h:80", id="a", ttl=TTL_S) as instance:
        await account.allow(prefix="elsewhere/")
        await asyncio.sleep(60)
        assert (instance.listed, list(client.background_errors)) == (False, ["the instance 'a' of 'web'"])
        await account.allow()
        await asyncio.sleep(6)
        assert (instance.listed, client.background_errors) == (True, {})


async def test_rejected_renewal_is_reported_even_with_survives_outages_option(account: Account) -> None:
    async with account.client() as client:
        lease = client.kept_lease(TTL_S, survives_outages=True)
        await lease.start()
        await client.put("k", "v", lease=lease.id)
        await account.allow(prefix="elsewhere/")
        await asyncio.sleep(TTL_S / 2)
        assert list(client.background_errors) == [f"the renewal of lease {lease.id}"]
        await lease.stop()


async def test_lost_lease_reports_missing_permission_as_reason(account: Account) -> None:
    async with account.client() as client:
        lease = client.kept_lease(TTL_S)
        await lease.start()
        await account.allow(("read",))
        await lease.wait_lost(2 * TTL_S)
        assert "lacks the permission" in str(lease.why_lost)
        await lease.stop()


async def test_null_byte_in_error_detail_is_escaped() -> None:
    denied = StubResponse({"code": "permission_denied", "detail": "watch:a..b\0"}, 403)
    async with StubNode([denied]) as node, AsyncClient(node.url) as client:
        with pytest.raises(PermissionDenied) as caught:
            await client.get("k")
    assert caught.value.detail == r"watch:a..b\x00"


@pytest.mark.slow
@pytest.mark.parametrize("status", [200, 401, 403, 404, 502])
async def test_running_watch_reports_and_recovers_from_responses_generated_by_proxy(status: int) -> None:
    script = [StubStream(format_progress_event(9)), make_proxy_response(status)]
    async with StubNode(script) as node, AsyncClient(node.url) as client, client.watch("k") as watch:
        event = asyncio.ensure_future(anext(aiter(watch)))
        await asyncio.sleep(120)
        assert list(client.background_errors) == ["the watch of 'k'"]
        node.script = [StubStream(format_change_event("10", 10, "k"), ends=False)]
        assert (await event).revision == 10


async def test_proxy_rejection_at_worker_or_view_startup_raises_invalid_response() -> None:
    async with (
        StubNode([make_proxy_response(403)]) as node,
        AsyncClient(node.url) as client,
        asyncio.timeout(60),
    ):
        with pytest.raises(InvalidResponse):
            await client.queue("q").work(asyncio.sleep)
        node.script = [EMPTY, *node.script]
        with pytest.raises(InvalidResponse):
            await client.view("").start()


@pytest.mark.parametrize("error", [BadRequest("wrong"), LockHeld("held"), WrongCluster("replaced")])
def test_retry_state_raises_non_retryable_errors_after_startup(error: BadRequest) -> None:
    retry_state = RetryState("a worker", lambda: 0.0, {})
    retry_state.record_success()
    with pytest.raises(type(error)):
        retry_state.next_delay_or_raise(error)
