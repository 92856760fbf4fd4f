"""The one way to other groups: which node is asked, and what counts as its answer."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import closing
from dataclasses import dataclass, replace
from urllib.parse import parse_qs, urlsplit

import pytest

from raftkv.base.cluster_id import FORWARDED_HEADER
from raftkv.client.http.transport import NoResponse, RequestNotSent, StreamingResponse
from raftkv.database.sharding.locator import ForwardedRequest, GroupHttpResponse
from raftkv.errors import NoQuorum, Outcome, Overloaded, RaftkvError, TimedOut, Unauthenticated
from raftkv.server.os_environment import max_client_connections, max_group_connections
from raftkv.server.sharding.group_connections import GroupConnectionPool
from raftkv.server.sharding.group_transport import HttpGroupTransport
from raftkv.state_machine.engine.sharding.owners import GroupIdentity
from tests.support.server.other_group import GET, OWN, PUT, REPEATABLE, THEIRS, Node
from tests.support.virtual_time import MemoryLoop

ROOT_TOKEN = "of-the-node"


@dataclass
class Group:
    """Two nodes, and the connections of another group's node to them."""

    first: Node
    second: Node
    others: HttpGroupTransport

    @property
    def urls(self) -> list[str]:
        return [self.first.url, self.second.url]

    async def send(self, request: ForwardedRequest, timeout_s: float = 60) -> GroupHttpResponse:
        return await self.others.send(self.urls, THEIRS, request, now() + timeout_s)

    async def status_of(self, request: ForwardedRequest, timeout_s: float = 60) -> int:
        answer = await self.send(request, timeout_s)
        await answer.read(now() + 60)
        return answer.status


def now() -> float:
    return asyncio.get_running_loop().time()


@pytest.fixture
async def group() -> AsyncIterator[Group]:
    others = HttpGroupTransport(None, lambda: [ROOT_TOKEN, "the-next-one"], 4)
    others.get_local_identity = lambda: OWN
    async with Node().listening() as first, Node().listening() as second:
        yield Group(first, second, others)
        await others.close()


async def test_requests_name_both_groups_and_only_calls_have_the_rights_of_the_node(group: Group) -> None:
    assert await group.status_of(PUT) == 200
    assert await group.others.connect(group.urls, THEIRS).call("state", deadline=now() + 60) == 7
    of_user, call = group.first.asked
    for head in (of_user, call):
        assert "Raftkv-Sender: store/one/first\r\nRaftkv-Receiver: store/two/second\r\n" in head
    assert "Authorization: Bearer of-a-user\r\n" in of_user
    assert f"Authorization: Bearer {ROOT_TOKEN}\r\n" in call
    assert await group.status_of(PUT._replace(headers={FORWARDED_HEADER: ""})) == 200
    assert "Authorization" not in group.first.asked[-1]


async def test_a_key_that_was_released_after_a_lost_attempt_leaves_the_outcome_unknown(group: Group) -> None:
    """Otherwise the client would make the write anew."""
    group.first.status = 0
    group.second.status = 409
    with pytest.raises(TimedOut) as failed:
        await group.send(REPEATABLE)
    assert failed.value.outcome is Outcome.UNKNOWN
    assert await group.status_of(REPEATABLE) == 409


async def test_a_health_check_counts_even_if_its_result_is_seen_late(group: Group) -> None:
    group.first.last_byte_delay_s = 2
    assert await group.others.connect([group.first.url], THEIRS).call("state", deadline=now() + 60) == 7


async def test_a_node_tries_all_its_tokens_while_they_are_replaced(group: Group) -> None:
    assert await group.status_of(PUT) == 200
    assert f"Raftkv-Node-Token: {ROOT_TOKEN} the-next-one\r\n" in group.first.asked[0]
    group.first.status = 401
    with pytest.raises(Unauthenticated):
        await group.others.connect(group.urls, THEIRS).call("state", deadline=now() + 60)
    assert any("Authorization: Bearer the-next-one" in head for head in group.first.asked)


@pytest.mark.parametrize("stranger", [None, THEIRS._replace(cluster_id="a-restored-copy")])
async def test_a_stranger_gets_no_requests(group: Group, stranger: GroupIdentity | None) -> None:
    group.first.identity = stranger
    assert await group.status_of(PUT) == 200
    assert await group.others.connect(group.urls, THEIRS).call("state", deadline=now() + 60) == 7
    assert (len(group.first.asked), len(group.second.asked)) == (0, 2)


@pytest.mark.parametrize("stranger", [None, THEIRS._replace(cluster_id="a-restored-copy")])
async def test_the_200_of_a_stranger_is_no_acknowledgement(
    group: Group, stranger: GroupIdentity | None
) -> None:
    """It has taken the address of a node since that has answered."""
    assert await group.status_of(GET) == 200
    group.first.identity = stranger
    with pytest.raises(TimedOut) as failed:
        await group.send(PUT)
    assert failed.value.outcome is Outcome.UNKNOWN
    assert await group.status_of(PUT) == 200
    group.second.identity = stranger
    with pytest.raises(NoQuorum):
        await group.send(GET)


async def test_a_write_that_another_cluster_has_refused_goes_to_the_next_node(group: Group) -> None:
    assert await group.status_of(GET) == 200
    group.first.identity = THEIRS._replace(cluster_id="new")
    group.first.status = 421
    assert await group.status_of(PUT) == 200


async def test_without_an_identity_any_cluster_may_answer_but_no_web_server(group: Group) -> None:
    group.first.identity, group.second.identity = None, GroupIdentity("", "", "new")
    assert await group.others.connect(group.urls, None).call("state", deadline=now() + 60) == 7
    assert not group.first.asked


async def test_without_an_incarnation_only_that_group_of_that_store_is_asked(group: Group) -> None:
    group.first.identity = THEIRS._replace(store_id="a-copy")
    any_incarnation = group.others.connect(group.urls, THEIRS._replace(cluster_id=""))
    assert await any_incarnation.call("state", deadline=now() + 60) == 7
    assert (len(group.first.asked), len(group.second.asked)) == (0, 1)


async def test_a_write_on_a_closed_idle_connection_may_have_been_applied(group: Group) -> None:
    """The node is asked again, but its refusal says nothing about the first copy."""
    keeping = replace(group, others=HttpGroupTransport(None, lambda: [ROOT_TOKEN], 16))
    keeping.others.get_local_identity = lambda: OWN
    assert await keeping.status_of(REPEATABLE) == 200
    group.first.status = group.second.status = 503
    group.first.requests_to_drop = 1
    with pytest.raises(TimedOut) as failed:
        await keeping.send(REPEATABLE)
    await keeping.others.close()
    assert (failed.value.outcome, len(group.first.asked)) == (Outcome.UNKNOWN, 3)


async def test_a_node_that_hangs_costs_one_write(group: Group) -> None:
    assert await group.status_of(PUT) == 200
    group.first.hangs = True
    with pytest.raises(TimedOut) as failed:
        await group.send(PUT, 0.05)
    assert failed.value.outcome is Outcome.UNKNOWN
    assert not group.second.asked, "it may have been applied"
    assert [await group.status_of(PUT) for _ in range(3)] == [200] * 3
    assert len(group.first.asked) == 2


async def test_a_node_that_has_hung_for_a_while_costs_nothing(group: Group) -> None:
    group.first.hangs = True
    assert await group.status_of(PUT) == 200
    assert not group.first.asked


async def test_a_request_that_waits_leaves_a_node_that_hangs(group: Group) -> None:
    """... with what is left of its time."""
    assert await group.status_of(GET) == 200
    group.first.hangs = True
    assert await group.status_of(GET._replace(wait_until=now() + 3600), 3630) == 200
    query = parse_qs(urlsplit(group.second.asked[0].split()[1]).query)
    timeout_ms, wait_ms = (int(query[name][0].removesuffix("ms")) for name in ("timeout", "wait"))
    assert 29_000 < timeout_ms <= 30_001
    assert 3_595_000 < wait_ms < 3_600_000


@pytest.mark.parametrize(
    ("sent", "outcome", "status"),
    [(PUT, Outcome.NOT_APPLIED, 200), (REPEATABLE, Outcome.UNKNOWN, 200), (PUT, Outcome.UNKNOWN, None)],
)
async def test_a_node_without_a_quorum_is_left(
    group: Group, sent: ForwardedRequest, outcome: Outcome, status: int | None
) -> None:
    group.first.status = 503
    group.first.outcome = outcome
    if status is None:
        with pytest.raises(NoQuorum):
            await group.send(sent)
        assert not group.second.asked
    else:
        assert await group.status_of(sent) == status
    assert await group.status_of(PUT) == 200
    assert len(group.first.asked) == 1


@pytest.mark.parametrize("later", [401, 503, 507])
async def test_a_later_refusal_does_not_deny_an_earlier_attempt(group: Group, later: int) -> None:
    group.first.status = 0
    group.second.status = later
    with pytest.raises(TimedOut) as failed:
        await group.send(REPEATABLE)
    assert (failed.value.outcome, len(group.second.asked)) == (Outcome.UNKNOWN, 1)


async def test_a_lack_of_connections_does_not_deny_an_earlier_attempt(
    group: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def open_one(
        connections: GroupConnectionPool, url: str, request: ForwardedRequest, timeout_s: float
    ) -> StreamingResponse:
        if url == group.second.url and request.method == "PUT":
            raise Overloaded("no connection is free")
        return await original(connections, url, request, timeout_s)

    original = GroupConnectionPool.send_request
    group.first.status = 0
    monkeypatch.setattr(GroupConnectionPool, "send_request", open_one)
    with pytest.raises(RaftkvError) as failed:
        await group.send(REPEATABLE)
    assert failed.value.outcome is Outcome.UNKNOWN


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
async def test_a_write_whose_connection_breaks_is_sent_once(group: Group, method: str) -> None:
    group.first.status = 0
    with pytest.raises(TimedOut) as failed:
        await group.send(PUT._replace(method=method))
    assert (failed.value.outcome, len(group.first.asked), group.second.asked) == (Outcome.UNKNOWN, 1, [])


async def test_only_repeatable_requests_reuse_connections(group: Group) -> None:
    with_room = GroupConnectionPool(None, 4)
    for request, connections in ((GET, 1), (REPEATABLE, 1), (PUT, 2), (PUT, 3), (GET, 3)):
        with closing(await with_room.send_request(group.first.url, request, 60)) as response:
            await response.read()
        assert len(group.first.writers) == connections
    await with_room.close()


async def test_idle_connections_count_towards_the_limit(group: Group) -> None:
    four = GroupConnectionPool(None, 4)
    with closing(await four.send_request(group.first.url, GET, 60)) as response:
        await response.read()
    watches = [
        await four.send_request(group.second.url, GET._replace(path="/v1/watch"), 60) for _ in range(3)
    ]
    with pytest.raises(Overloaded):
        await four.send_request(group.second.url, GET, 0)
    for watch in watches:
        watch.close()
    await four.close()


async def test_a_connection_that_was_closed_as_idle_is_free_again(group: Group) -> None:
    four = GroupConnectionPool(None, 4)
    with closing(await four.send_request(group.first.url, GET, 60)) as response:
        await response.read()
    await asyncio.sleep(60)
    watches = [
        await four.send_request(group.second.url, GET._replace(path="/v1/watch"), 60) for _ in range(4)
    ]
    assert [watch.status for watch in watches] == [200] * 4
    await four.close()


async def test_only_a_quarter_of_the_connections_are_kept_alive(group: Group) -> None:
    eight = GroupConnectionPool(None, 8)
    for response in [await eight.send_request(group.first.url, GET, 60) for _ in range(8)]:
        with closing(response):
            await response.read()
    await asyncio.sleep(1)
    assert sum(not writer.is_closing() for writer in group.first.writers) == 2
    await eight.close()


async def test_a_write_that_is_cut_off_by_a_stop_has_an_unknown_outcome(group: Group) -> None:
    """Its connection was reused, so the transport would try another one."""
    four = GroupConnectionPool(None, 4)
    with closing(await four.send_request(group.first.url, GET, 60)) as response:
        await response.read()
    group.first.hangs = True
    writing = asyncio.create_task(four.send_request(group.first.url, REPEATABLE, 60))
    await asyncio.sleep(1)
    await four.close()
    with pytest.raises(NoResponse, match="stopping"):
        await writing
    with pytest.raises(RequestNotSent, match="stopping"):
        await four.send_request(group.first.url, PUT, 60)


async def test_a_write_has_an_unknown_outcome_only_once_it_has_a_connection(
    group: Group, loop: MemoryLoop
) -> None:
    four = GroupConnectionPool(None, 4)
    loop.sockets.partition_counts[str(urlsplit(group.first.url).port)] += 1
    group.second.hangs = True
    for url, failure in (
        (group.first.url, RequestNotSent),
        ("http://[", RequestNotSent),
        (group.second.url, NoResponse),
    ):
        with pytest.raises(failure):
            await four.send_request(url, PUT, 5)
    await four.close()


async def test_a_stream_that_stalls_fails(group: Group) -> None:
    watch = await group.send(GET._replace(path="/v1/watch"))
    with pytest.raises(TimedOut, match="sent nothing for 60 s"):
        await watch.read(now() + 3600)


async def test_a_response_that_is_dropped_frees_its_connection(group: Group) -> None:
    one = GroupConnectionPool(None, 1)
    for _ in range(2):
        assert (await one.send_request(group.first.url, GET._replace(path="/v1/watch"), 60)).status == 200
    await one.close()


async def test_a_group_that_is_down_has_applied_nothing(group: Group) -> None:
    nobody = ["http://127.0.0.1:1"]
    with pytest.raises(NoQuorum, match="connection refused") as refused:
        await group.others.send(nobody, THEIRS, PUT, now() + 60)
    assert refused.value.outcome is Outcome.NOT_APPLIED
    with pytest.raises(NoQuorum):
        await group.others.connect(nobody, None).call("state", deadline=now())


async def test_connections_are_limited(group: Group) -> None:
    """Forwarded requests must leave file descriptors for the log, and connections for the moves of shards."""
    watches = [
        await group.send(GET._replace(path="/v1/watch"))
        for _ in range(group.others.max_long_running_requests)
    ]
    unread = await group.send(GET)
    with pytest.raises(Overloaded, match="ulimit -n"):
        await group.send(GET, 0)
    assert await group.others.connect(group.urls, THEIRS).call("state", deadline=now() + 60) == 7
    leaving, waiting = (asyncio.create_task(group.send(GET)) for _ in range(2))
    await asyncio.sleep(0)
    assert [piece async for piece in unread.chunks] == [b"\x07"]
    unread.close()
    leaving.cancel()  # just after it was offered the connection
    assert (await waiting).status == 200
    watches.pop().close()
    assert (await group.send(GET)).status == 200


@pytest.mark.parametrize(("open_files", "forwarded"), [(1024, 192), (65_536, 35_280)])
def test_clients_and_other_groups_share_the_open_files(
    monkeypatch: pytest.MonkeyPatch, open_files: int, forwarded: int
) -> None:
    monkeypatch.setattr("resource.getrlimit", lambda _: (open_files, open_files))
    assert max_group_connections(0) == forwarded
    assert max_client_connections(0) + forwarded <= open_files - 256
