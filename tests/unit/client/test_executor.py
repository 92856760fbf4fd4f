"""Tests for request execution: endpoint selection, retries, and the error that is finally raised."""

import asyncio
import copy
import errno
import pickle
import socket
from typing import NoReturn

import pytest

from raftkv import AsyncClient, Client, Outcome, RaftkvError, Unreachable
from raftkv.client.errors import InvalidResponse
from raftkv.client.http.attempts import RequestAttempt
from raftkv.client.http.sender import RequestSender
from raftkv.client.http.session import HttpSession
from raftkv.client.http.streams import stream_events
from raftkv.client.http.transport import RequestNotSent
from raftkv.client.requests import Request
from raftkv.errors import ConditionFailed, NoQuorum
from tests.support.client.stub import (
    CONNECTION_LOST,
    HANGS,
    StubNode,
    StubResponse,
    make_problem,
    make_proxy_response,
)
from tests.support.virtual_time import MemoryLoop, advance
from tools.harness.waiting import until

PUT = StubResponse({"key": "k", "revision": 7, "version": 1, "created": True}, 201)
DEAD_URL = "http://127.0.0.1:1"  # nothing listens on this port


async def test_write_with_lost_response_is_retried_with_same_idempotency_key() -> None:
    async with (
        StubNode([CONNECTION_LOST]) as one,
        StubNode([PUT]) as two,
        AsyncClient([one.url, two.url]) as client,
    ):
        assert (await client.put("k", "v")).revision == 7
        first = one.requests[0]
        second = two.requests[0]
        assert first.headers["Idempotency-Key"] == second.headers["Idempotency-Key"] != ""
        assert (first.method, first.path, first.body) == (second.method, second.path, second.body)


async def test_each_write_gets_unique_idempotency_key_unless_caller_sets_key() -> None:
    async with StubNode([PUT]) as node, AsyncClient(node.url) as client:
        await client.put("k", "v")
        await client.put("k", "v")
        await client.put("k", "v", idempotency_key="mine")
        first, second, third = (request.headers["Idempotency-Key"] for request in node.requests)
        assert first != second
        assert third == "mine"


async def test_non_idempotent_write_is_not_retried_after_lost_response() -> None:
    async with (
        StubNode([PUT, CONNECTION_LOST]) as one,
        StubNode([PUT]) as two,
        AsyncClient([one.url, two.url], idempotent=False) as client,
    ):
        await client.put("k", "v")  # leaves a pooled connection, which the next write finds broken
        with pytest.raises(Unreachable) as caught:
            await client.put("k", "v")
        assert caught.value.outcome == Outcome.UNKNOWN
        assert len(one.requests) == 2
        assert not two.requests
        assert "Idempotency-Key" not in one.requests[0].headers


async def test_non_idempotent_write_raises_unknown_outcome_without_failover() -> None:
    async with (
        StubNode([make_problem(504, "timeout", "unknown")]) as one,
        StubNode([PUT]) as two,
        AsyncClient([one.url, two.url], idempotent=False) as client,
    ):
        with pytest.raises(RaftkvError, match="it is timeout") as caught:
            await client.put("k", "v")
        assert caught.value.outcome == Outcome.UNKNOWN
        assert not two.requests


async def test_non_idempotent_write_fails_over_if_definitely_not_applied() -> None:
    async with (
        StubNode([make_problem(503, "no_quorum")]) as one,
        StubNode([PUT]) as two,
        AsyncClient([DEAD_URL, one.url, two.url], idempotent=False) as client,
    ):
        assert (await client.put("k", "v")).revision == 7
        assert len(one.requests) == 1
        await client.put("k", "v")  # the client stays with the node that responded
        assert len(one.requests) == 1


async def test_failed_condition_raises_typed_error_without_failover() -> None:
    rejection = make_problem(412, "condition_failed", mod_revision=5)
    async with (
        StubNode([rejection]) as one,
        StubNode([PUT]) as two,
        AsyncClient([one.url, two.url]) as client,
    ):
        with pytest.raises(ConditionFailed, match="it is condition_failed") as caught:
            await client.put("k", "v", if_revision=4)
        assert caught.value.extra == {"mod_revision": 5}
        assert caught.value.outcome == Outcome.NOT_APPLIED
        assert one.requests[0].query["if_revision"] == "4"
        assert not two.requests


async def test_unrecognized_error_preserves_http_status_and_code() -> None:
    async with StubNode([make_problem(418, "teapot")]) as node, AsyncClient(node.url) as client:
        with pytest.raises(RaftkvError, match="it is teapot") as caught:
            await client.get("k")
        assert (caught.value.status, caught.value.code) == (418, "teapot")
        assert RaftkvError.status == 500  # the class attribute is unchanged


@pytest.mark.parametrize(
    ("steps", "outcome"),
    [
        ([make_problem(503, "no_quorum")], Outcome.NOT_APPLIED),
        (
            [CONNECTION_LOST, make_problem(503, "no_quorum")],
            Outcome.UNKNOWN,
        ),  # the last response only describes its own attempt
    ],
)
async def test_timed_out_write_has_unknown_outcome_only_after_lost_response(
    steps: list[StubResponse | str], outcome: Outcome
) -> None:
    async with StubNode(list(steps)) as node, AsyncClient(node.url, timeout=0.3) as client:
        with pytest.raises(RaftkvError) as caught:
            await client.put("k", "v")
        assert caught.value.outcome == outcome
        assert len(node.requests) > 1


@pytest.mark.parametrize("status", [500, 502, 503])
async def test_proxy_error_on_read_has_not_applied_outcome(status: int) -> None:
    async with (
        StubNode([make_proxy_response(status)]) as proxy,
        AsyncClient(proxy.url, timeout=0.3) as client,
    ):
        for read in (client.get("k"), client.snapshots.download()):
            with pytest.raises(RaftkvError) as caught:
                await read
            assert (caught.value.status, caught.value.outcome) == (status, Outcome.NOT_APPLIED)


async def test_failed_read_has_not_applied_outcome_even_after_lost_response() -> None:
    async with (
        StubNode([CONNECTION_LOST, make_problem(503, "no_quorum")]) as node,
        AsyncClient(node.url, timeout=0.3) as client,
    ):
        with pytest.raises(NoQuorum) as caught:
            await client.get("k")
        assert caught.value.outcome == Outcome.NOT_APPLIED


@pytest.mark.parametrize(
    "error",
    [
        (507, "quota_exceeded"),
        (507, "disk_full"),
        (429, "too_many_idempotency_keys"),
        (429, "too_many_logins"),
        (400, "cross_shard"),  # the store was sharded in between
        (500, "internal"),
    ],
)
async def test_rejection_before_proposal_keeps_earlier_unknown_outcome(
    error: tuple[int, str],
) -> None:
    async with StubNode([CONNECTION_LOST, make_problem(*error)]) as node, AsyncClient(node.url) as client:
        with pytest.raises(RaftkvError, match=error[1]) as caught:
            await client.put("k", "v")
        assert caught.value.outcome == Outcome.UNKNOWN


@pytest.mark.slow
async def test_watch_request_succeeds_after_2500_failed_attempts(monkeypatch: pytest.MonkeyPatch) -> None:
    """A ten-minute outage causes this many attempts."""
    monkeypatch.setattr("raftkv.client.http.retries._BACKOFF_S", (0.0,))
    attempts = 0

    async def attempt(_: RequestAttempt) -> str | RaftkvError:
        nonlocal attempts
        attempts += 1
        return "done" if attempts > 2_500 else Unreachable("no answer")

    async with AsyncClient("http://127.0.0.1:1,http://127.0.0.1:2", learn=False) as client:
        request = Request("GET", "/v1/watch", wait_s=float("inf"))
        assert await client._executor.run_with_retries(request, 10.0, attempt) == "done"


async def test_too_many_leases_error_is_not_retried() -> None:
    """The result is recorded for the idempotency key: a retry would only get it again."""
    async with StubNode([make_problem(429, "too_many_leases")]) as node, AsyncClient(node.url) as client:
        with pytest.raises(RaftkvError, match="too_many_leases"):
            await client.put("k", "v", ttl=5)
        assert len(node.requests) == 1


async def test_hung_node_leaves_part_of_timeout_for_next_node() -> None:
    async with (
        StubNode([HANGS]) as one,
        StubNode([PUT]) as two,
        AsyncClient([one.url, two.url], timeout=2.0) as client,
    ):
        assert (await client.put("k", "v")).revision == 7
        timeouts_ms = [int(node.requests[0].query["timeout"].removesuffix("ms")) for node in (one, two)]
        assert timeouts_ms == [800, 400]  # half of the remaining time, minus a margin for the response


async def test_client_discovers_members_and_fails_over_to_them() -> None:
    async with StubNode([PUT]) as one, StubNode([PUT]) as two, AsyncClient(one.url, timeout=5.0) as client:
        one.members = [one.url, two.url]
        await client.put("k", "v")
        await until(lambda: len(client.endpoints) == 2)
        await one.close()
        await client.put("k", "v")
        assert len(two.requests) == 1


async def test_disabling_member_discovery_restricts_client_to_configured_endpoints() -> None:
    async with (
        StubNode([PUT]) as one,
        StubNode([PUT]) as two,
        AsyncClient(one.url, timeout=0.3, learn=False) as client,
    ):
        one.members = [one.url, two.url]
        await client.put("k", "v")
        await one.close()
        with pytest.raises(Unreachable):
            await client.put("k", "v")
        assert client.endpoints == (one.url,)


async def test_non_raftkv_response_raises_error_with_wrong_server_hint() -> None:
    html = StubResponse({}, 200, "text/html")
    async with StubNode([html]) as node, AsyncClient(node.url) as client:
        with pytest.raises(InvalidResponse, match="may not be from a raftkv node"):
            await client.put("k", "v")
    async with StubNode([make_proxy_response(500)]) as node, AsyncClient(node.url) as client:
        with pytest.raises(RaftkvError, match="client port of a raftkv node") as caught:
            await client.get("k")
        assert caught.value.code == "bad_answer"


@pytest.mark.parametrize(
    ("status", "advice"), [(301, "redirects to"), (403, "access rules"), (413, "limits")]
)
async def test_proxy_error_advice_depends_on_http_status(status: int, advice: str) -> None:
    async with StubNode([make_proxy_response(status)]) as proxy, AsyncClient(proxy.url) as client:
        with pytest.raises(RaftkvError, match=advice) as caught:
            await client.put("k", "v")
    assert "port" not in caught.value.detail


async def test_call_on_closed_client_raises_runtime_error() -> None:
    client = AsyncClient(DEAD_URL)
    await client.close()
    await client.close()
    with pytest.raises(RuntimeError, match="closed"):
        await client.get("k")


@pytest.mark.parametrize("text", ["", "ftp://x", "http://x/v1", "http://", "http://x:port"])
def test_invalid_endpoint_raises_value_error(text: str) -> None:
    with pytest.raises(ValueError, match="endpoint"):
        AsyncClient(text)


@pytest.mark.parametrize("dead_first", [True, False])
async def test_no_quorum_error_takes_precedence_over_connection_error(dead_first: bool) -> None:
    async with StubNode([make_problem(503, "no_quorum")]) as node:
        endpoints = [DEAD_URL, node.url] if dead_first else [node.url, DEAD_URL]
        async with AsyncClient(endpoints, timeout=1.0) as client:
            with pytest.raises(NoQuorum):
                await client.get("k")


def test_pickled_or_copied_client_has_same_type_and_settings() -> None:
    for cls in (AsyncClient, Client):
        client = cls(DEAD_URL, timeout=3.0, idempotent=False)
        for other in (pickle.loads(pickle.dumps(client)), copy.copy(client)):
            assert type(other) is cls
            assert repr(other) == repr(client) == f"{cls.__name__}('{DEAD_URL}')"
            assert other.__reduce__()[0].keywords == client.__reduce__()[0].keywords


async def test_zero_or_negative_timeout_raises_value_error() -> None:
    async with AsyncClient(DEAD_URL) as client:
        for timeout in (0, -1.0):
            with pytest.raises(ValueError, match="above zero" if timeout == 0 else "not a duration"):
                await client.get("k", timeout=timeout)


async def test_call_fails_early_with_reason_per_endpoint_if_cluster_was_never_reached(
    loop: MemoryLoop, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def connect(protocol: object, host: str, port: int) -> NoReturn:
        if host.endswith(".invalid"):
            raise socket.gaierror(socket.EAI_NONAME, "not known")
        raise ConnectionRefusedError(errno.ECONNREFUSED, "Connection refused")

    monkeypatch.setattr(loop, "create_connection", connect)
    endpoints = [DEAD_URL, "http://127.0.0.1:2", "http://no-such-host.invalid:8001"]
    executor = AsyncClient(endpoints, timeout=60.0)._executor
    started_s = asyncio.get_running_loop().time()
    for call in (
        executor.call(Request("GET", "/v1/kv/k")),
        anext(stream_events(executor, "a watch", "/v1/watch")),
    ):
        with pytest.raises(Unreachable) as caught:
            await call
        assert caught.value.outcome == Outcome.NOT_APPLIED
        for reason in (
            f"{DEAD_URL}, http://127.0.0.1:2 (connection refused)",
            "invalid:8001 (unknown host name)",
        ):
            assert reason in str(caught.value)
    assert asyncio.get_running_loop().time() - started_s < 30
    await executor.close()


async def test_previously_reachable_cluster_is_retried_until_timeout() -> None:
    async with StubNode([PUT]) as node, AsyncClient(node.url, timeout=5.0, learn=False) as client:
        await client.put("k", "v")
        await node.close()
        loop = asyncio.get_running_loop()
        started_s = loop.time()
        with pytest.raises(Unreachable, match="connection refused"):
            await client.get("k")
        assert loop.time() - started_s > 4


async def test_ready_retries_unreachable_cluster_until_timeout() -> None:
    async with AsyncClient(DEAD_URL) as client:
        loop = asyncio.get_running_loop()
        started_s = loop.time()
        with pytest.raises(Unreachable):
            await client.ready(timeout=5.0)
        assert loop.time() - started_s > 4


async def test_backup_timeout_sent_to_node_is_shorter_than_client_timeout() -> None:
    """The node times out first, so it can report the reason, such as a lost quorum."""
    async with StubNode([StubResponse({})]) as node, AsyncClient(node.url, timeout=4) as client:
        assert [chunk async for chunk in client.backup()] == [b"{}"]
        assert 0 < int(node.requests[0].query["timeout"].removesuffix("ms")) < 4000


async def test_timeout_of_last_attempt_does_not_mask_earlier_error(monkeypatch: pytest.MonkeyPatch) -> None:
    reasons = []

    async def reject(
        _: HttpSession, request: Request, url: str, timeout_s: float, __: RequestAttempt
    ) -> NoReturn:
        await advance(1000 * min(timeout_s, 0.5))
        reasons.append("certificate rejected" if timeout_s > 0.5 else "no connection in time")
        raise RequestNotSent(reasons[-1])

    monkeypatch.setattr(HttpSession, "fetch", reject)
    async with AsyncClient(DEAD_URL, timeout=2, learn=False) as client:
        with pytest.raises(Unreachable, match="certificate rejected"):
            await client.get("k")
    assert reasons[-1] == "no connection in time"


async def test_write_is_not_retried_with_only_milliseconds_left(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its response would come too late, and the outcome would be unknown."""

    async def reject(self: RequestSender, attempt: RequestAttempt) -> RaftkvError:
        await advance(1000 * min(attempt.timeout_s, 0.02))
        return (
            NoQuorum("no leader")
            if attempt.timeout_s > 0.02
            else Unreachable("late", outcome=Outcome.UNKNOWN)
        )

    monkeypatch.setattr(RequestSender, "send_attempt", reject)
    async with AsyncClient(DEAD_URL, learn=False) as client:
        with pytest.raises(NoQuorum) as caught:
            await client.put("k", "v", timeout=0.42)  # the fourth attempt would begin after 0.41 s
    assert caught.value.outcome == Outcome.NOT_APPLIED


async def test_write_with_short_timeout_still_fails_over() -> None:
    async with StubNode([PUT]) as node, AsyncClient([DEAD_URL, node.url], timeout=0.2) as client:
        assert (await client.put("k", "v")).revision == 7


@pytest.mark.parametrize("denied", [(401, "unauthenticated"), (403, "permission_denied")])
async def test_auth_error_on_retry_keeps_earlier_unknown_outcome(denied: tuple[int, str]) -> None:
    """The credentials may have been revoked after the first attempt was applied."""
    async with StubNode([CONNECTION_LOST, make_problem(*denied)]) as node, AsyncClient(node.url) as client:
        with pytest.raises(RaftkvError, match=denied[1]) as caught:
            await client.put("k", "v")
        assert caught.value.outcome == Outcome.UNKNOWN
