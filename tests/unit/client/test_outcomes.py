"""Tests for failover and reported write outcomes after non-node responses and broken connections."""

import asyncio

import pytest

from raftkv import AsyncClient, InvalidResponse, Outcome, RaftkvError
from raftkv.client.errors import is_outage
from raftkv.client.http.streams import stream_events
from raftkv.client.requests import Request
from raftkv.errors import BadRequest
from tests.support.client.stub import (
    CONNECTION_LOST,
    ScriptStep,
    StubNode,
    StubResponse,
    StubStream,
    make_problem,
    make_proxy_response,
)
from tools.harness.waiting import until

PUT = StubResponse({"key": "k", "revision": 7, "version": 1, "created": True}, 201)
EVENT = StubStream("id: 1\nevent: put\ndata: {}\n\n")
STATUSES = (200, 204, 302, 304, 400, 401, 403, 404, 421, 500, 502)
UNREACHABLE_URL = "http://127.0.0.1:1"  # nobody listens there


# -- responses that aren't from a node -----------------------------------------------------------------------


@pytest.mark.mostly_slow
@pytest.mark.parametrize("status", STATUSES)
@pytest.mark.parametrize("kind", ["write", "read", "download", "watch"])
async def test_call_fails_over_to_next_endpoint_after_non_node_response(kind: str, status: int) -> None:
    async with (
        StubNode([make_proxy_response(status)]) as other,
        StubNode([EVENT if kind == "watch" else PUT]) as node,
        AsyncClient([other.url, node.url]) as client,
    ):
        if kind == "write":
            assert (await client.put("k", "v")).revision == 7
        elif kind == "read":
            assert (await client._executor.call(Request("GET", "/v1/kv/k", not_found_ok=True))).status == 201
        elif kind == "download":
            assert b"revision" in b"".join([chunk async for chunk in client.backup()])
        else:
            assert (await anext(stream_events(client._executor, "the watch", "/v1/watch"))).id == "1"
        assert (len(other.requests), len(node.requests)) == (1, 1)


@pytest.mark.parametrize("status", [200, 403, 404, 502])
async def test_non_idempotent_write_raises_on_non_node_response_and_next_write_fails_over(
    status: int,
) -> None:
    async with (
        StubNode([make_proxy_response(status)]) as other,
        StubNode([PUT]) as node,
        AsyncClient([other.url, node.url], idempotent=False) as client,
    ):
        with pytest.raises(
            InvalidResponse, match=f"{other.url} responded with HTTP status {status}"
        ) as caught:
            await client.put("k", "v")
        assert (caught.value.outcome, node.requests) == (Outcome.UNKNOWN, [])
        assert is_outage(caught.value)
        assert (await client.put("k", "v")).revision == 7


@pytest.mark.parametrize(("others", "checks"), [([], 0), ([UNREACHABLE_URL], 1)])
async def test_non_idempotent_writes_check_node_once_with_two_endpoints_and_never_with_one(
    others: list[str], checks: int
) -> None:
    async with (
        StubNode([PUT]) as node,
        AsyncClient([node.url, *others], idempotent=False, learn=False) as client,
    ):
        for _ in range(3):
            await client.put("k", "v")
        assert len(node.discovery_paths) == checks


@pytest.mark.parametrize("status", [407, 413, 429])
async def test_non_idempotent_write_is_retried_after_definite_proxy_rejection(status: int) -> None:
    async with (
        StubNode([make_proxy_response(status)]) as other,
        StubNode([PUT]) as node,
        AsyncClient([other.url, node.url], idempotent=False) as client,
    ):
        assert (await client.put("k", "v")).revision == 7


@pytest.mark.parametrize(
    ("steps", "gives_up_early"),
    [
        ([make_proxy_response(404)], True),
        ([make_proxy_response(502)], False),
        ([PUT, make_proxy_response(404)], False),
        ([PUT, make_proxy_response(413)], True),
    ],
    ids=["wrong endpoints", "a proxy without nodes", "a node was there", "too large for a proxy"],
)
async def test_write_fails_early_on_non_node_response_unless_response_may_be_transient(
    steps: list[ScriptStep], gives_up_early: bool
) -> None:
    time = asyncio.get_running_loop().time
    async with StubNode(list(steps)) as other, AsyncClient(other.url, timeout=10, learn=False) as client:
        for _ in steps[1:]:
            await client.put("k", "v")
        began_s = time()
        with pytest.raises(InvalidResponse):
            await client.put("k", "v")
        assert (time() - began_s < 5) == gives_up_early


async def test_write_error_includes_non_node_status_while_read_error_leads_with_node_error() -> None:
    async with (
        StubNode([make_proxy_response(404)]) as other,
        StubNode([make_problem(503, "no_quorum")]) as node,
        AsyncClient([other.url, node.url, UNREACHABLE_URL], timeout=1) as client,
    ):
        with pytest.raises(InvalidResponse, match=r"status 404.*it is no_quorum"):
            await client.put("k", "v")
        with pytest.raises(RaftkvError, match=r"^it is no_quorum"):
            await client.get("k")


async def test_retry_after_non_node_response_sends_connection_close() -> None:
    """Behind a TCP load balancer, a reused connection would never reach a node."""
    async with (
        StubNode([make_proxy_response(404), PUT]) as balancer,
        AsyncClient(balancer.url, learn=False) as client,
    ):
        await client.put("k", "v")
        await client.put("k", "v")
        assert [request.headers.get("Connection") for request in balancer.requests] == [None, "close", None]


async def test_members_are_not_discovered_from_non_node_server() -> None:
    async with (
        StubNode() as member,
        StubNode() as stranger,
        StubNode([make_proxy_response(200)], members=[stranger.url], is_node=False) as other,
        StubNode([PUT], members=[member.url]) as node,
        AsyncClient([other.url, node.url]) as client,
    ):
        await client.put("k", "v")
        await until(lambda: len(client.endpoints) == 3)
        assert client.endpoints[2] == member.url


async def test_health_check_fails_for_non_node_server() -> None:
    async with StubNode([make_proxy_response(200)]) as other, AsyncClient(other.url) as client:
        assert not (await client.nodes.health(other.url)).ok


# -- attempts that may have been applied ---------------------------------------------------------------------


async def test_write_lost_on_reused_connection_has_unknown_outcome() -> None:
    async with (
        StubNode([PUT, CONNECTION_LOST, make_problem(503, "no_quorum")]) as balancer,
        AsyncClient(balancer.url, timeout=1, learn=False) as client,
    ):
        await client.put("k", "v")
        with pytest.raises(RaftkvError) as caught:
            await client.put("k", "v")
        assert caught.value.outcome == Outcome.UNKNOWN


async def test_write_lost_on_reused_connection_is_retried_on_same_node() -> None:
    async with (
        StubNode([PUT, CONNECTION_LOST, PUT]) as one,
        StubNode([PUT]) as two,
        AsyncClient([one.url, two.url], learn=False) as client,
    ):
        await client.put("k", "v")
        await client.put("k", "v")
        assert (len(one.requests), len(two.requests)) == (3, 0)


@pytest.mark.parametrize(
    ("rejection", "outcome"),
    [
        (make_problem(412, "condition_failed"), Outcome.NOT_APPLIED),
        (make_problem(404, "no_such_lease"), Outcome.NOT_APPLIED),
        (make_problem(413, "too_large"), Outcome.UNKNOWN),
        (make_problem(400, "bad_request"), Outcome.UNKNOWN),
        (make_problem(404, "not_found"), Outcome.UNKNOWN),
    ],
)
async def test_outcome_after_lost_response_is_unknown_unless_retry_gets_recorded_result(
    rejection: StubResponse, outcome: Outcome
) -> None:
    """The other errors may come from a node with another limit, or of an earlier release."""
    async with StubNode([CONNECTION_LOST, rejection]) as node, AsyncClient(node.url) as client:
        with pytest.raises(RaftkvError) as caught:
            await client.put("k", "v")
        assert caught.value.outcome == outcome


async def test_group_removal_rejected_after_lost_response_has_unknown_outcome() -> None:
    async with (
        StubNode([CONNECTION_LOST, make_problem(409, "change_refused")]) as node,
        AsyncClient(node.url) as client,
    ):
        with pytest.raises(RaftkvError) as caught:
            await client.shards.remove_group("g2")
        assert caught.value.outcome == Outcome.UNKNOWN


async def test_account_import_ignores_already_exists_only_after_lost_response() -> None:
    exists = StubResponse({"code": 9, "message": "etcdserver: user name already exists"}, 400)
    async with StubNode([CONNECTION_LOST, exists]) as node, AsyncClient(node.url) as client:
        await client._imports.change_account("user/add", b"{}")
        with pytest.raises(BadRequest, match="already exists"):
            await client._imports.change_account("user/add", b"{}")


async def test_failed_lock_acquire_has_unknown_outcome_after_lost_response() -> None:
    steps: list[ScriptStep] = [PUT, CONNECTION_LOST, make_problem(503, "no_quorum")]
    async with StubNode(steps, cluster="a") as node, AsyncClient(node.url, timeout=1) as client:
        await client.put("k", "v")
        with pytest.raises(RaftkvError) as caught:
            await client.locks.acquire("job", 7, wait=60)
        assert caught.value.outcome == Outcome.UNKNOWN
