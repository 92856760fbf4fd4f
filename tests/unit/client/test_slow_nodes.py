"""Tests for hedged requests: slow nodes get the full timeout, and hung nodes cost only seconds."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import pytest

from raftkv import AsyncClient, Get, Outcome, PermissionDenied, Put, RaftkvError, ResultsNotKept, Unreachable
from raftkv.client.http.admission import INITIAL_CALL_LIMIT
from raftkv.client.http.hedge_budget import MAX_UNANSWERED_HEDGES
from raftkv.client.requests import Request
from tests.support.client.stub import HANGS, ScriptStep, SlowResponse, StubNode, StubResponse, make_problem
from tests.support.virtual_time import advance
from tools.harness.waiting import until

PUT = StubResponse({"key": "k", "revision": 7, "version": 1, "created": True})
RESULTS = StubResponse({"succeeded": True, "revision": 7, "results": [{"get": {"item": None}}]})
NOT_KEPT = StubResponse({"succeeded": True, "revision": 7, "results": None, "detail": "done at revision 7"})
GENERIC_RESPONSE = StubResponse(
    {**PUT.document, "value": "v", "create_revision": 7, "mod_revision": 7, "items": [], "deleted": 1}
)
LARGE = bytes(1_000_000)
CALLS = 16

Call = Callable[[AsyncClient], Awaitable[object]]


async def batch(client: AsyncClient) -> None:
    assert (await client.batch([Get("k")])).results == (None,)


async def txn(client: AsyncClient) -> None:
    assert (await client.txn().then(Get("k")).commit()).results == (None,)


async def backup(client: AsyncClient) -> None:
    assert b"".join([chunk async for chunk in client.backup()]).endswith(b"}")


with_results = pytest.mark.parametrize("call", [batch, txn])
READS: dict[str, Call] = {
    "get": lambda client: client.get("k"),
    "page": lambda client: client.page(prefix=""),
}
OTHERS: dict[str, Call] = {
    "put": lambda client: client.put("k", "v"),
    "delete_range": lambda client: client.delete_range(prefix="k"),
    "backup": backup,
}


@asynccontextmanager
async def nodes(*steps: ScriptStep, **options: bool) -> AsyncIterator[tuple[AsyncClient, list[StubNode]]]:
    """Yield a client with a timeout of 10 s, and a stub node for each step."""
    async with AsyncExitStack() as stack:
        stubs = [await stack.enter_async_context(StubNode([step])) for step in steps]
        async with AsyncClient([stub.url for stub in stubs], learn=False, **options) as client:
            yield client, stubs


def now_s() -> float:
    return asyncio.get_running_loop().time()


def get_sent_timeout_s(node: StubNode) -> float:
    return int(node.requests[0].query["timeout"].removesuffix("ms")) / 1000


SLOW_OPERATIONS: dict[str, Call] = {
    "count_at_time": lambda client: client.page(prefix="", count=True, at="1h"),
    "count_at_revision": lambda client: client.page(prefix="", count=True, revision=3),
    "get_at_revision": lambda client: client.get("k", revision=3),
    "diff_of_key": lambda client: client.history.diff(key="k", since=3),
}


@pytest.mark.parametrize("name", SLOW_OPERATIONS)
async def test_slow_operation_gets_whole_timeout_but_fails_over_from_hung_node(name: str) -> None:
    async with nodes(HANGS, make_problem(403, "permission_denied")) as (client, stubs):
        call = asyncio.ensure_future(SLOW_OPERATIONS[name](client))
        await advance(2100)
        sent_timeouts_s = [get_sent_timeout_s(stub) for stub in stubs]
        with pytest.raises(RaftkvError):
            await call
        assert min(sent_timeouts_s) > 7


async def test_password_gets_whole_timeout_and_no_hedge_that_could_undo_a_later_change() -> None:
    async with nodes(SlowResponse(make_problem(403, "permission_denied"), 3), HANGS) as (client, stubs):
        with pytest.raises(PermissionDenied):
            await client.users.set("ada", password="long enough")
        assert get_sent_timeout_s(stubs[0]) > 7
        assert not stubs[1].requests


@with_results
async def test_client_waits_for_slow_node_if_retry_response_lacks_results(call: Call) -> None:
    async with nodes(SlowResponse(RESULTS, 8), NOT_KEPT, NOT_KEPT) as (client, stubs):
        await call(client)
        assert get_sent_timeout_s(stubs[0]) > 8, "the node itself would give up"
        assert [len(stub.requests) for stub in stubs] == [1, 1, 0]


@with_results
async def test_hung_node_delays_batch_or_transaction_results_by_about_two_seconds_at_most(call: Call) -> None:
    async with nodes(HANGS, RESULTS) as (client, _):
        began_s = now_s()
        await call(client)
        assert now_s() - began_s < 2.1


async def test_batch_raises_results_not_kept_error_only_after_waiting_full_timeout_for_hung_node() -> None:
    async with nodes(HANGS, NOT_KEPT) as (client, _):
        began_s = now_s()
        with pytest.raises(ResultsNotKept):
            await batch(client)
        assert now_s() - began_s == pytest.approx(10, abs=0.1)


@pytest.mark.parametrize("count", [1, 3])
@pytest.mark.parametrize("name", [*READS, *OTHERS])
async def test_slow_response_within_timeout_is_accepted(name: str, count: int) -> None:
    async with nodes(*[SlowResponse(GENERIC_RESPONSE, 7)] * count) as (client, _):
        await (READS | OTHERS)[name](client)


@pytest.mark.parametrize("name", READS)
async def test_read_is_not_retried_while_response_body_is_arriving(name: str) -> None:
    async with nodes(SlowResponse(GENERIC_RESPONSE, body_s=8), GENERIC_RESPONSE) as (client, stubs):
        await READS[name](client)
        assert not stubs[1].requests


async def test_read_is_retried_when_response_body_stalls() -> None:
    async with nodes(SlowResponse(GENERIC_RESPONSE, body_s=1000), GENERIC_RESPONSE) as (client, _):
        began_s = now_s()
        await client.get("k")
        assert now_s() - began_s < 2.1


async def test_large_write_gets_full_timeout_and_is_not_hedged_early() -> None:
    async with nodes(SlowResponse(PUT, 9), PUT) as (client, stubs):
        await client.put("k", LARGE, timeout=60)
        assert get_sent_timeout_s(stubs[0]) > 59, "the node would reject a body that takes longer"
        assert not stubs[1].requests, "two copies would share the link"


async def test_write_is_retried_after_408_request_timeout() -> None:
    async with nodes(make_problem(408, "request_timeout"), PUT) as (client, _):
        assert (await client.put("k", "v")).revision == 7


async def test_non_idempotent_write_gets_full_timeout_and_is_never_hedged() -> None:
    async with nodes(SlowResponse(PUT, 9), PUT, idempotent=False) as (client, stubs):
        assert (await client.put("k", "v")).revision == 7
        assert not stubs[1].requests
    async with nodes(HANGS, PUT, idempotent=False) as (client, stubs):
        with pytest.raises(Unreachable) as caught:
            await client.put("k", "v")
        assert (caught.value.outcome, stubs[1].requests) == (Outcome.UNKNOWN, [])


async def test_rejected_retry_has_unknown_outcome_while_first_attempt_is_pending() -> None:
    async with nodes(HANGS, make_problem(507, "disk_full")) as (client, _):
        with pytest.raises(RaftkvError, match="disk_full") as caught:
            await client.batch([Put("k", "v")])
        assert caught.value.outcome == Outcome.UNKNOWN


async def test_snapshot_request_passes_full_timeout_to_node() -> None:
    async with nodes(StubResponse({"index": 1, "term": 1, "bytes": 1}), HANGS) as (client, stubs):
        await client.take_snapshot()
        assert get_sent_timeout_s(stubs[0]) > 9


async def test_hung_attempt_task_ends_after_call_returns() -> None:
    async with nodes(HANGS, PUT) as (client, _):
        await client.put("k", "v")
        attempt_name = client._executor.sender.send_attempt.__qualname__
        assert any(attempt_name in repr(task) for task in asyncio.all_tasks()), "the cancelled attempt"
        await until(lambda: not any(attempt_name in repr(task) for task in asyncio.all_tasks()))


# -- the hedge budget ----------------------------------------------------------------------------------------


async def time_concurrent_puts(client: AsyncClient, timeout_s: float = 10) -> list[float]:
    """Return the seconds until each of ``CALLS`` writes succeeded or failed, in ascending order."""
    began_s = now_s()

    async def time_put() -> float:
        with suppress(RaftkvError):
            await client.put("k", "v", timeout=timeout_s)
        return now_s() - began_s

    return sorted(await asyncio.gather(*(time_put() for _ in range(CALLS))))


async def test_paused_cluster_gets_few_hedges_per_node() -> None:
    async with nodes(SlowResponse(PUT, 5), HANGS, HANGS) as (client, stubs):
        await time_concurrent_puts(client)
        assert [len(stub.requests) for stub in stubs] == [
            CALLS,
            MAX_UNANSWERED_HEDGES,
            MAX_UNANSWERED_HEDGES,
        ]


async def test_client_returns_to_first_node_after_pause() -> None:
    async with nodes(SlowResponse(PUT, 5), HANGS, HANGS) as (client, stubs):
        await time_concurrent_puts(client)
        assert client._executor.endpoints.current == stubs[0].url


async def test_late_response_does_not_release_waiting_hedges() -> None:
    async with nodes(SlowResponse(PUT, 5), SlowResponse(PUT, 2.5), HANGS) as (client, stubs):
        await time_concurrent_puts(client)
        assert len(stubs[1].requests) == 2 * MAX_UNANSWERED_HEDGES


@pytest.mark.mostly_slow
@pytest.mark.parametrize(("timeout_s", "hedge_delay_s"), [(10, 2), (1, 0.5)])
@pytest.mark.parametrize(
    "second_node",
    [PUT, make_problem(507, "disk_full"), make_problem(503, "no_quorum")],
    ids=["succeeds", "rejects", "unavailable"],
)
async def test_all_calls_leave_one_hung_node_promptly(
    second_node: ScriptStep, timeout_s: float, hedge_delay_s: float
) -> None:
    async with nodes(HANGS, second_node, PUT) as (client, _):
        assert max(await time_concurrent_puts(client, timeout_s)) < hedge_delay_s + 0.1


async def test_one_slow_hedge_does_not_hold_up_other_calls() -> None:
    async with nodes(HANGS, PUT) as (client, stubs):
        stubs[1].script.insert(0, SlowResponse(PUT, 1))
        assert (await time_concurrent_puts(client))[-2] < 2.1


async def test_backlog_of_outage_is_not_hedged_early() -> None:
    async with nodes(SlowResponse(PUT, 1.5), HANGS) as (client, stubs):
        await client.put("k", "v")
        stubs[0].script[:0] = [SlowResponse(PUT, 7.5)] * INITIAL_CALL_LIMIT
        await asyncio.gather(
            *(client.put("k", "v") for _ in range(INITIAL_CALL_LIMIT)),
            *(client.put("queued", "v") for _ in range(CALLS)),
            return_exceptions=True,
        )
        assert [any("queued" in request.path for request in stub.requests) for stub in stubs] == [True, False]


async def test_unanswered_hedges_expire() -> None:
    async with nodes(HANGS, PUT) as (client, stubs):
        stubs[1].script[:0] = [HANGS] * MAX_UNANSWERED_HEDGES
        # Their large bodies keep these calls from hedging again in the meantime.
        stuck = asyncio.gather(*(client.put("k", LARGE, timeout=60) for _ in range(MAX_UNANSWERED_HEDGES)))
        await advance(9000)
        assert min(await time_concurrent_puts(client, 60)) == pytest.approx(11, abs=0.2)
        await stuck


async def test_cancelled_hedges_are_refunded() -> None:
    async with nodes(SlowResponse(PUT, 3), HANGS) as (client, stubs):
        await time_concurrent_puts(client)
        await time_concurrent_puts(client)
        assert len(stubs[1].requests) == 2 * MAX_UNANSWERED_HEDGES


async def test_failed_hedges_are_refunded() -> None:
    async with nodes(HANGS, PUT) as (client, stubs):
        stubs[1].script[:0] = [make_problem(503, "no_quorum")] * MAX_UNANSWERED_HEDGES
        assert max((await time_concurrent_puts(client))[:-MAX_UNANSWERED_HEDGES]) < 2.2


async def test_waiting_hedges_do_not_follow_other_calls_back_to_hung_node() -> None:
    async with nodes(HANGS, SlowResponse(PUT, 0.5)) as (client, stubs):
        asyncio.get_running_loop().call_later(2.2, client._executor.endpoints.fail_over_from, stubs[1].url)
        await time_concurrent_puts(client)
        assert [len(stub.requests) for stub in stubs] == [CALLS, CALLS]


async def test_lease_renewals_are_hedged_without_budget() -> None:
    renewal = Request("POST", "/renewal", is_lease_renewal=True)
    async with nodes(HANGS, SlowResponse(PUT, 0.1)) as (client, stubs):
        renewals = asyncio.gather(*(client._executor.call(renewal, 1) for _ in range(8)))
        await advance(270)
        assert len(stubs[1].requests) == 8
        await renewals
