"""Tests for requests to other groups: identity checks, failover, write outcomes and the connection pool."""

import asyncio
import ssl
from collections.abc import AsyncIterator
from contextlib import closing
from dataclasses import dataclass, replace
from unittest.mock import AsyncMock
from urllib.parse import parse_qs, urlsplit

import pytest

from raftkv.client.http.transport import NoResponse, RequestNotSent, StreamingResponse, TlsHandshakeFailed
from raftkv.database.sharding.locator import ForwardedRequest, GroupHttpResponse
from raftkv.errors import (
    NoQuorum,
    Outcome,
    Overloaded,
    RaftkvError,
    TimedOut,
    Unauthenticated,
)
from raftkv.protocol.cluster_id import FORWARDED_HEADER
from raftkv.server.os_environment import max_client_connections, max_group_connections
from raftkv.server.sharding.group_connections import GroupConnectionPool
from raftkv.server.sharding.group_transport import HttpGroupTransport
from raftkv.state_machine.engine.sharding.owners import GroupIdentity
from tests.support.server.other_group import (
    GET,
    IDEMPOTENT_PUT,
    LOCAL_GROUP,
    PUT,
    REMOTE_GROUP,
    FakeGroupNode,
)
from tests.support.virtual_time import MemoryLoop

ROOT_TOKEN = "of-the-node"


@dataclass
class Group:
    """Two fake nodes of a group, and the transport through which another group reaches them."""

    first: FakeGroupNode
    second: FakeGroupNode
    others: HttpGroupTransport

    @property
    def urls(self) -> list[str]:
        return [self.first.url, self.second.url]

    async def send(self, request: ForwardedRequest, timeout_s: float = 60) -> GroupHttpResponse:
        return await self.others.send(self.urls, REMOTE_GROUP, request, now() + timeout_s)

    async def status_of(self, request: ForwardedRequest, timeout_s: float = 60) -> int:
        response = await self.send(request, timeout_s)
        await response.read(now() + 60)
        return response.status


def now() -> float:
    return asyncio.get_running_loop().time()


@pytest.fixture
async def group() -> AsyncIterator[Group]:
    others = HttpGroupTransport(None, lambda: [ROOT_TOKEN, "the-next-one"], 4)
    others.get_local_identity = lambda: LOCAL_GROUP
    async with FakeGroupNode().listening() as first, FakeGroupNode().listening() as second:
        yield Group(first, second, others)
        await others.close()


async def test_requests_name_both_groups_and_only_internal_calls_use_root_token_as_bearer(
    group: Group,
) -> None:
    assert await group.status_of(PUT) == 200
    assert await group.others.connect(group.urls, REMOTE_GROUP).call("state", deadline=now() + 60) == 7
    forwarded, call = group.first.received_requests
    for head in (forwarded, call):
        assert "Raftkv-Sender: store/one/first\r\nRaftkv-Receiver: store/two/second\r\n" in head
    assert "Authorization: Bearer of-a-user\r\n" in forwarded
    assert f"Authorization: Bearer {ROOT_TOKEN}\r\n" in call
    assert await group.status_of(PUT._replace(headers={FORWARDED_HEADER: ""})) == 200
    assert "Authorization" not in group.first.received_requests[-1]


async def test_conflict_response_after_lost_attempt_has_unknown_outcome(group: Group) -> None:
    """The 409 says that the idempotency key was released, so the client would otherwise repeat the write."""
    group.first.status = 0
    group.second.status = 409
    with pytest.raises(TimedOut) as failed:
        await group.send(IDEMPOTENT_PUT)
    assert failed.value.outcome is Outcome.UNKNOWN
    assert await group.status_of(IDEMPOTENT_PUT) == 409


async def test_internal_call_succeeds_when_health_check_response_is_slow(group: Group) -> None:
    group.first.last_byte_delay_s = 2
    assert await group.others.connect([group.first.url], REMOTE_GROUP).call("state", deadline=now() + 60) == 7


async def test_stalled_upload_fails_over_to_next_node(group: Group) -> None:
    channel = group.others.connect(group.urls, REMOTE_GROUP)
    await channel.call("state", deadline=now() + 5)
    group.first.hangs = True
    assert await channel.call("steps", bytes(100_000), deadline=now() + 5) == 7
    assert len(group.second.received_requests) == 1


async def test_transport_sends_all_node_tokens_and_tries_next_token_after_401(group: Group) -> None:
    assert await group.status_of(PUT) == 200
    assert f"Raftkv-Node-Token: {ROOT_TOKEN} the-next-one\r\n" in group.first.received_requests[0]
    group.first.status = 401
    with pytest.raises(Unauthenticated):
        await group.others.connect(group.urls, REMOTE_GROUP).call("state", deadline=now() + 60)
    assert any("Authorization: Bearer the-next-one" in head for head in group.first.received_requests)


@pytest.mark.parametrize("stranger", [None, REMOTE_GROUP._replace(cluster_id="a-restored-copy")])
async def test_node_with_wrong_or_missing_identity_is_skipped(
    group: Group, stranger: GroupIdentity | None
) -> None:
    group.first.identity = stranger
    assert await group.status_of(PUT) == 200
    assert await group.others.connect(group.urls, REMOTE_GROUP).call("state", deadline=now() + 60) == 7
    assert (len(group.first.received_requests), len(group.second.received_requests)) == (0, 2)


@pytest.mark.parametrize("stranger", [None, REMOTE_GROUP._replace(cluster_id="a-restored-copy")])
async def test_200_with_wrong_or_missing_identity_is_not_treated_as_success(
    group: Group, stranger: GroupIdentity | None
) -> None:
    """Another server has taken over the node's address since the node last responded."""
    assert await group.status_of(GET) == 200
    group.first.identity = stranger
    with pytest.raises(TimedOut) as failed:
        await group.send(PUT)
    assert failed.value.outcome is Outcome.UNKNOWN
    assert await group.status_of(PUT) == 200
    group.second.identity = stranger
    with pytest.raises(NoQuorum):
        await group.send(GET)


async def test_write_rejected_with_421_by_other_cluster_is_retried_on_next_node(group: Group) -> None:
    assert await group.status_of(GET) == 200
    group.first.identity = REMOTE_GROUP._replace(cluster_id="new")
    group.first.status = 421
    assert await group.status_of(PUT) == 200


async def test_call_without_expected_identity_accepts_any_cluster_but_skips_non_nodes(group: Group) -> None:
    group.first.identity = None
    group.second.identity = GroupIdentity("", "", "new")
    assert await group.others.connect(group.urls, None).call("state", deadline=now() + 60) == 7
    assert not group.first.received_requests


async def test_call_without_expected_cluster_id_still_skips_node_of_other_store(group: Group) -> None:
    group.first.identity = REMOTE_GROUP._replace(store_id="a-copy")
    any_incarnation = group.others.connect(group.urls, REMOTE_GROUP._replace(cluster_id=""))
    assert await any_incarnation.call("state", deadline=now() + 60) == 7
    assert (len(group.first.received_requests), len(group.second.received_requests)) == (0, 1)


async def test_write_dropped_on_reused_connection_then_rejected_has_unknown_outcome(group: Group) -> None:
    """The write is resent to the same node, whose rejection says nothing about the first attempt."""
    pooled = replace(group, others=HttpGroupTransport(None, lambda: [ROOT_TOKEN], 16))
    pooled.others.get_local_identity = lambda: LOCAL_GROUP
    assert await pooled.status_of(IDEMPOTENT_PUT) == 200
    group.first.status = group.second.status = 503
    group.first.requests_to_drop = 1
    with pytest.raises(TimedOut) as failed:
        await pooled.send(IDEMPOTENT_PUT)
    await pooled.others.close()
    assert (failed.value.outcome, len(group.first.received_requests)) == (Outcome.UNKNOWN, 3)


async def test_write_to_hung_node_times_out_and_later_writes_avoid_that_node(group: Group) -> None:
    assert await group.status_of(PUT) == 200
    group.first.hangs = True
    with pytest.raises(TimedOut) as failed:
        await group.send(PUT, 0.05)
    assert failed.value.outcome is Outcome.UNKNOWN
    assert not group.second.received_requests, "it may have been applied"
    assert [await group.status_of(PUT) for _ in range(3)] == [200] * 3
    assert len(group.first.received_requests) == 2


async def test_write_skips_node_that_hung_before_first_request(group: Group) -> None:
    group.first.hangs = True
    assert await group.status_of(PUT) == 200
    assert not group.first.received_requests


async def test_long_poll_fails_over_from_hung_node_with_remaining_wait_time(group: Group) -> None:
    assert await group.status_of(GET) == 200
    group.first.hangs = True
    assert await group.status_of(GET._replace(wait_until=now() + 3600), 3630) == 200
    query = parse_qs(urlsplit(group.second.received_requests[0].split()[1]).query)
    timeout_ms, wait_ms = (int(query[name][0].removesuffix("ms")) for name in ("timeout", "wait"))
    assert 29_000 < timeout_ms <= 30_001
    assert 3_595_000 < wait_ms < 3_600_000


@pytest.mark.parametrize(
    ("sent", "outcome", "status"),
    [(PUT, Outcome.NOT_APPLIED, 200), (IDEMPOTENT_PUT, Outcome.UNKNOWN, 200), (PUT, Outcome.UNKNOWN, None)],
)
async def test_write_fails_over_from_node_without_quorum_only_if_safe_to_retry(
    group: Group, sent: ForwardedRequest, outcome: Outcome, status: int | None
) -> None:
    group.first.status = 503
    group.first.outcome = outcome
    if status is None:
        with pytest.raises(NoQuorum):
            await group.send(sent)
        assert not group.second.received_requests
    else:
        assert await group.status_of(sent) == status
    assert await group.status_of(PUT) == 200
    assert len(group.first.received_requests) == 1


@pytest.mark.parametrize("later", [401, 503, 507])
async def test_rejection_after_lost_attempt_has_unknown_outcome(group: Group, later: int) -> None:
    group.first.status = 0
    group.second.status = later
    with pytest.raises(TimedOut) as failed:
        await group.send(IDEMPOTENT_PUT)
    assert (failed.value.outcome, len(group.second.received_requests)) == (Outcome.UNKNOWN, 1)


async def test_pool_exhaustion_after_lost_attempt_has_unknown_outcome(
    group: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def send_or_overload(
        connections: GroupConnectionPool, url: str, request: ForwardedRequest, timeout_s: float
    ) -> StreamingResponse:
        if url == group.second.url and request.method == "PUT":
            raise Overloaded("no connection is free")
        return await original(connections, url, request, timeout_s)

    original = GroupConnectionPool.send_request
    group.first.status = 0
    monkeypatch.setattr(GroupConnectionPool, "send_request", send_or_overload)
    with pytest.raises(RaftkvError) as failed:
        await group.send(IDEMPOTENT_PUT)
    assert failed.value.outcome is Outcome.UNKNOWN


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
async def test_non_idempotent_write_is_not_resent_after_connection_breaks(group: Group, method: str) -> None:
    group.first.status = 0
    with pytest.raises(TimedOut) as failed:
        await group.send(PUT._replace(method=method))
    assert (failed.value.outcome, len(group.first.received_requests), group.second.received_requests) == (
        Outcome.UNKNOWN,
        1,
        [],
    )


@pytest.mark.parametrize(
    ("sent", "pause_s", "connections"),
    [(GET, 10, 1), (IDEMPOTENT_PUT, 10, 1), (PUT, 0.15, 1), (PUT, 0.24, 3)],
)
async def test_write_without_idempotency_key_only_reuses_recent_connections(
    group: Group, sent: ForwardedRequest, pause_s: float, connections: int
) -> None:
    """A stopping node closes idle connections after 0.25 s."""
    pool = GroupConnectionPool(None, 4)
    for _ in range(3):
        with closing(await pool.send_request(group.first.url, sent, 60)) as response:
            await response.read()
        await asyncio.sleep(pause_s)
    assert len(group.first.writers) == connections
    await pool.close()


async def test_write_without_idempotency_key_is_not_resent_after_reused_connection_breaks(
    group: Group,
) -> None:
    transport = HttpGroupTransport(None, lambda: [ROOT_TOKEN], 16)
    transport.get_local_identity = lambda: LOCAL_GROUP
    group = replace(group, others=transport)
    assert await group.status_of(PUT) == 200
    connections = len(group.first.writers)
    group.first.status = 0
    with pytest.raises(TimedOut) as failed:
        await group.send(PUT)
    assert failed.value.outcome is Outcome.UNKNOWN
    assert len(group.first.writers) == connections
    assert (len(group.first.received_requests), group.second.received_requests) == (2, [])
    await transport.close()


@pytest.mark.parametrize("sent", [GET, PUT])
async def test_idle_connections_count_toward_pool_limit(group: Group, sent: ForwardedRequest) -> None:
    pool = GroupConnectionPool(None, 4)
    with closing(await pool.send_request(group.first.url, sent, 60)) as response:
        await response.read()
    watches = [
        await pool.send_request(group.second.url, GET._replace(path="/v1/watch"), 60) for _ in range(3)
    ]
    with pytest.raises(Overloaded):
        await pool.send_request(group.second.url, GET, 0)
    for watch in watches:
        watch.close()
    await pool.close()


@pytest.mark.parametrize(("sent", "idle_s"), [(GET, 60), (PUT, 1)])
async def test_expired_idle_connection_frees_its_pool_slot(
    group: Group, sent: ForwardedRequest, idle_s: float
) -> None:
    pool = GroupConnectionPool(None, 4)
    with closing(await pool.send_request(group.first.url, sent, 60)) as response:
        await response.read()
    await asyncio.sleep(idle_s)
    watches = [
        await pool.send_request(group.second.url, GET._replace(path="/v1/watch"), 60) for _ in range(4)
    ]
    assert [watch.status for watch in watches] == [200] * 4
    await pool.close()


async def test_pool_keeps_only_quarter_of_its_connections_alive(group: Group) -> None:
    pool = GroupConnectionPool(None, 8)
    for response in [await pool.send_request(group.first.url, GET, 60) for _ in range(8)]:
        with closing(response):
            await response.read()
    await asyncio.sleep(1)
    assert sum(not writer.is_closing() for writer in group.first.writers) == 2
    await pool.close()


async def test_pool_close_fails_pending_write_as_unanswered_and_new_write_as_unsent(group: Group) -> None:
    """The pending write is on a reused connection, so the pool would normally retry it on a new one."""
    pool = GroupConnectionPool(None, 4)
    with closing(await pool.send_request(group.first.url, GET, 60)) as response:
        await response.read()
    group.first.hangs = True
    writing = asyncio.create_task(pool.send_request(group.first.url, IDEMPOTENT_PUT, 60))
    await asyncio.sleep(1)
    await pool.close()
    with pytest.raises(NoResponse, match="stopping"):
        await writing
    with pytest.raises(RequestNotSent, match="stopping"):
        await pool.send_request(group.first.url, PUT, 60)


async def test_failed_write_is_reported_as_unsent_only_if_connecting_failed(
    group: Group, loop: MemoryLoop
) -> None:
    pool = GroupConnectionPool(None, 4)
    loop.sockets.partition_counts[str(urlsplit(group.first.url).port)] += 1
    group.second.hangs = True
    for url, failure in (
        (group.first.url, RequestNotSent),
        ("http://[", RequestNotSent),
        (group.second.url, NoResponse),
    ):
        with pytest.raises(failure):
            await pool.send_request(url, PUT, 5)
    await pool.close()


async def test_stalled_response_stream_times_out_after_60_seconds(group: Group) -> None:
    watch = await group.send(GET._replace(path="/v1/watch"))
    with pytest.raises(TimedOut, match="sent nothing for 60 s"):
        await watch.read(now() + 3600)


async def test_garbage_collected_response_frees_its_connection(group: Group) -> None:
    pool = GroupConnectionPool(None, 1)
    for _ in range(2):
        assert (await pool.send_request(group.first.url, GET._replace(path="/v1/watch"), 60)).status == 200
    await pool.close()


async def test_write_to_unreachable_group_raises_no_quorum_as_not_applied(group: Group) -> None:
    unreachable_urls = ["http://127.0.0.1:1"]
    with pytest.raises(NoQuorum, match="connection refused") as refused:
        await group.others.send(unreachable_urls, REMOTE_GROUP, PUT, now() + 60)
    assert refused.value.outcome is Outcome.NOT_APPLIED
    with pytest.raises(NoQuorum):
        await group.others.connect(unreachable_urls, None).call("state", deadline=now())


async def test_connection_limit_blocks_forwarded_requests_but_not_internal_calls(group: Group) -> None:
    """Forwarded requests must leave file descriptors for the log, and connections for shard moves."""
    watches = [
        await group.send(GET._replace(path="/v1/watch"))
        for _ in range(group.others.max_long_running_requests)
    ]
    unread = await group.send(GET)
    with pytest.raises(Overloaded, match="ulimit -n"):
        await group.send(GET, 0)
    assert await group.others.connect(group.urls, REMOTE_GROUP).call("state", deadline=now() + 60) == 7
    leaving, waiting = (asyncio.create_task(group.send(GET)) for _ in range(2))
    await asyncio.sleep(0)
    assert [chunk async for chunk in unread.chunks] == [b"\x07"]
    unread.close()
    leaving.cancel()  # just after it was offered the connection
    assert (await waiting).status == 200
    watches.pop().close()
    assert (await group.send(GET)).status == 200


@pytest.mark.parametrize(("open_files", "forwarded"), [(1024, 192), (65_536, 35_280)])
def test_client_and_group_connection_limits_fit_within_open_file_limit(
    monkeypatch: pytest.MonkeyPatch, open_files: int, forwarded: int
) -> None:
    monkeypatch.setattr("resource.getrlimit", lambda _: (open_files, open_files))
    assert max_group_connections(0) == forwarded
    assert max_client_connections(0) + forwarded <= open_files - 256


async def test_node_with_tls_sends_nothing_to_http_urls(group: Group) -> None:
    secure = HttpGroupTransport(ssl.create_default_context, lambda: [ROOT_TOKEN], 4)
    secure.get_local_identity = lambda: LOCAL_GROUP
    with pytest.raises(NoQuorum, match="must begin with https://"):
        await secure.connect(group.urls, None).call("state", deadline=now() + 60)
    await secure.close()
    assert (group.first.writers, group.second.writers) == ([], [])


async def test_earlier_certificate_error_is_not_blamed_for_later_silence(
    group: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        GroupConnectionPool, "send_request", AsyncMock(side_effect=TlsHandshakeFailed("bad name."))
    )
    with pytest.raises(NoQuorum, match="bad name;") as rejected:
        await group.send(GET)
    assert rejected.value.extra["tls_failed"]

    await asyncio.sleep(1)
    monkeypatch.setattr(GroupConnectionPool, "send_request", lambda *_: asyncio.sleep(60))
    with pytest.raises(NoQuorum, match="no response in time") as timed_out:
        await group.send(GET, timeout_s=2)
    assert "bad name" not in timed_out.value.detail
    assert "tls_failed" not in timed_out.value.extra
