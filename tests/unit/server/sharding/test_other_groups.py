"""The one way to other groups: which node is asked, and what counts as its answer."""

from __future__ import annotations

import asyncio
import json
import ssl
from collections.abc import AsyncIterator
from contextlib import closing
from dataclasses import dataclass, field
from math import inf
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

import pytest

from raftkv.base.cluster_id import FORWARDED
from raftkv.cli.admin.certificates import TrialCa
from raftkv.database.sharding.sharding import Answer, Forwarded
from raftkv.errors import NoQuorum, Outcome, Overloaded, RaftkvError, TimedOut, Unauthenticated
from raftkv.kv.machine.sharding.owners import GroupIdentity
from raftkv.launcher import free_ports
from raftkv.server.os_environment import max_connections, max_forwarded
from raftkv.server.sharding import other_groups
from raftkv.server.sharding.group_connections import Connections, Response
from raftkv.server.sharding.other_groups import HttpGroups

OWN, THEIRS = GroupIdentity("store", "one", "first"), GroupIdentity("store", "two", "second")
OF_USER = {FORWARDED: "10.0.0.7", "Authorization": "Bearer of-a-user"}
PUT = Forwarded("PUT", "/v1/kv/a", OF_USER, b"1")
GET = Forwarded("GET", "/v1/kv/a", OF_USER, b"", is_repeatable=True)
REPEATABLE = PUT._replace(is_repeatable=True)
ROOT_TOKEN = "of-the-node"
_CODES = {401: "unauthenticated", 503: "no_quorum"}


@dataclass
class Node:
    """It answers in the name of ``identity``; None: as any web server. ``status`` 0: it hangs up."""

    identity: GroupIdentity | None = THEIRS
    status: int = 200
    outcome: Outcome = Outcome.NOT_APPLIED  # of an error
    hangs: bool = False
    url: str = ""
    asked: list[str] = field(default_factory=list)  # the heads of requests, without health checks
    writers: list[asyncio.StreamWriter] = field(default_factory=list)

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self.writers.append(writer)
        while head := await _head_from(reader):
            is_check = "/livez" in head
            self.asked += [] if is_check else [head]
            if not (self.status or is_check):
                break
            if not self.hangs:
                writer.write(self._response(200 if is_check else self.status, is_stream="/watch" in head))
        writer.close()

    def _response(self, status: int, *, is_stream: bool) -> bytes:
        head = f"HTTP/1.1 {status} X\r\n" + (f"Raftkv-Sender: {self.identity}\r\n" if self.identity else "")
        if is_stream:
            return f"{head}Transfer-Encoding: chunked\r\n\r\n".encode()
        body = "\x07"
        if status != 200:
            head += "Content-Type: application/problem+json\r\n"
            body = json.dumps({"code": _CODES.get(status, "other"), "outcome": self.outcome})
        return f"{head}Content-Length: {len(body)}\r\n\r\n{body}".encode()


async def _head_from(reader: asyncio.StreamReader) -> str:
    try:
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        await reader.readexactly(int(head.partition("Content-Length: ")[2].partition("\r")[0] or 0))
    except (asyncio.IncompleteReadError, ConnectionError):
        return ""
    return head


@dataclass
class Group:
    """Two nodes, and the connections of another group's node to them."""

    first: Node
    second: Node
    others: HttpGroups

    @property
    def urls(self) -> list[str]:
        return [self.first.url, self.second.url]

    async def send(self, request: Forwarded, timeout_s: float = 60) -> Answer:
        return await self.others.send(self.urls, THEIRS, request, now() + timeout_s)

    async def status_of(self, request: Forwarded, timeout_s: float = 60) -> int:
        answer = await self.send(request, timeout_s)
        await answer.read(now() + 60)
        return answer.status


def now() -> float:
    return asyncio.get_running_loop().time()


@pytest.fixture
async def group(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Group]:
    """Whatever the load of the machine: nodes are checked once, in their order."""
    monkeypatch.setattr(other_groups, "_ALIVE_S", 1e6)
    monkeypatch.setattr(other_groups, "_NEXT_CHECK_S", inf)
    nodes, others = (Node(), Node()), HttpGroups(None, lambda: [ROOT_TOKEN, "the-next-one"], 4)
    others.own_identity = lambda: OWN
    servers = [await asyncio.start_server(node.serve, "127.0.0.1", 0) for node in nodes]
    for node, server in zip(nodes, servers, strict=True):
        node.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    yield Group(*nodes, others)
    await others.close()
    for node, server in zip(nodes, servers, strict=True):
        for writer in node.writers:
            writer.close()
        server.close()
        await server.wait_closed()


async def test_requests_name_both_groups_and_only_calls_have_the_rights_of_the_node(group: Group) -> None:
    assert await group.status_of(PUT) == 200
    assert await group.others.connect(group.urls, THEIRS).call("state", deadline=now() + 60) == 7
    of_user, call = group.first.asked
    for head in (of_user, call):
        assert "Raftkv-Sender: store/one/first\r\nRaftkv-Receiver: store/two/second\r\n" in head
    assert "Authorization: Bearer of-a-user\r\n" in of_user
    assert f"Authorization: Bearer {ROOT_TOKEN}\r\n" in call
    assert await group.status_of(PUT._replace(headers={FORWARDED: ""})) == 200
    assert "Authorization" not in group.first.asked[-1]


async def test_a_node_tries_all_its_tokens_while_they_are_replaced(group: Group) -> None:
    assert await group.status_of(PUT) == 200
    assert f"Raftkv-Node-Token: {ROOT_TOKEN} the-next-one\r\n" in group.first.asked[0]
    group.first.status = 401
    with pytest.raises(Unauthenticated):
        await group.others.connect(group.urls, THEIRS).call("state", deadline=now() + 60)
    assert any("Authorization: Bearer the-next-one" in head for head in group.first.asked)


@pytest.mark.parametrize("stranger", [None, THEIRS._replace(incarnation="a-restored-copy")])
async def test_a_stranger_gets_no_requests(group: Group, stranger: GroupIdentity | None) -> None:
    group.first.identity = stranger
    assert await group.status_of(PUT) == 200
    assert await group.others.connect(group.urls, THEIRS).call("state", deadline=now() + 60) == 7
    assert (len(group.first.asked), len(group.second.asked)) == (0, 2)


@pytest.mark.parametrize("stranger", [None, THEIRS._replace(incarnation="a-restored-copy")])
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
    group.first.identity, group.first.status = THEIRS._replace(incarnation="new"), 421
    assert await group.status_of(PUT) == 200


async def test_without_an_identity_any_cluster_may_answer_but_no_web_server(group: Group) -> None:
    group.first.identity, group.second.identity = None, GroupIdentity("", "", "new")
    assert await group.others.connect(group.urls, None).call("state", deadline=now() + 60) == 7
    assert not group.first.asked


async def test_without_an_incarnation_only_that_group_of_that_store_is_asked(group: Group) -> None:
    group.first.identity = THEIRS._replace(store="a-copy")
    any_incarnation = group.others.connect(group.urls, THEIRS._replace(incarnation=""))
    assert await any_incarnation.call("state", deadline=now() + 60) == 7
    assert (len(group.first.asked), len(group.second.asked)) == (0, 1)


async def test_a_node_that_hangs_costs_one_write(group: Group) -> None:
    assert await group.status_of(PUT) == 200
    group.first.hangs = True
    with pytest.raises(TimedOut) as failed:
        await group.send(PUT, 0.05)
    assert failed.value.outcome is Outcome.UNKNOWN
    assert not group.second.asked, "it may have been applied"
    assert [await group.status_of(PUT) for _ in range(3)] == [200] * 3
    assert len(group.first.asked) == 2


async def test_a_node_that_has_hung_for_a_while_costs_nothing(
    group: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(other_groups, "_NEXT_CHECK_S", 0.01)
    group.first.hangs = True
    assert await group.status_of(PUT) == 200
    assert not group.first.asked


async def test_a_request_that_waits_leaves_a_node_that_hangs(
    group: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    """... with what is left of its time."""
    assert await group.status_of(GET) == 200
    monkeypatch.setattr(other_groups, "_ALIVE_S", 0.2)
    next(iter(group.others._nodes.values())).answered_s = now()
    group.first.hangs = True
    assert await group.status_of(GET._replace(wait_until=now() + 3600), 3630) == 200
    query = parse_qs(urlsplit(group.second.asked[0].split()[1]).query)
    timeout_ms, wait_ms = (int(query[name][0].removesuffix("ms")) for name in ("timeout", "wait"))
    assert 29_000 < timeout_ms <= 30_001
    assert 3_000_000 < wait_ms < 3_600_000


@pytest.mark.parametrize(
    ("sent", "outcome", "status"),
    [(PUT, Outcome.NOT_APPLIED, 200), (REPEATABLE, Outcome.UNKNOWN, 200), (PUT, Outcome.UNKNOWN, None)],
)
async def test_a_node_without_a_quorum_is_left(
    group: Group, sent: Forwarded, outcome: Outcome, status: int | None
) -> None:
    group.first.status, group.first.outcome = 503, outcome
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
    group.first.status, group.second.status = 0, later
    with pytest.raises(TimedOut) as failed:
        await group.send(REPEATABLE)
    assert (failed.value.outcome, len(group.second.asked)) == (Outcome.UNKNOWN, 1)


async def test_a_lack_of_connections_does_not_deny_an_earlier_attempt(
    group: Group, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def open_one(connections: Connections, url: str, request: Forwarded, timeout_s: float) -> Response:
        if url == group.second.url and request.method == "PUT":
            raise Overloaded("no connection is free")
        return await original(connections, url, request, timeout_s)

    original, group.first.status = Connections.open, 0
    monkeypatch.setattr(Connections, "open", open_one)
    with pytest.raises(RaftkvError) as failed:
        await group.send(REPEATABLE)
    assert failed.value.outcome is Outcome.UNKNOWN


@pytest.mark.parametrize("method", ["PUT", "DELETE"])
async def test_a_write_whose_connection_breaks_is_sent_once(group: Group, method: str) -> None:
    """By itself, aiohttp would repeat it."""
    group.first.status = 0
    with pytest.raises(TimedOut) as failed:
        await group.send(PUT._replace(method=method))
    assert (failed.value.outcome, len(group.first.asked), group.second.asked) == (Outcome.UNKNOWN, 1, [])


async def test_only_repeatable_requests_reuse_connections(group: Group) -> None:
    with_room = Connections(None, 4)
    for request, connections in ((GET, 1), (REPEATABLE, 1), (PUT, 2), (PUT, 3), (GET, 3)):
        with closing(await with_room.open(group.first.url, request, 60)) as response:
            await response.read()
        assert len(group.first.writers) == connections
    await with_room.close()


async def test_idle_connections_count_towards_the_limit(group: Group) -> None:
    four = Connections(None, 4)
    with closing(await four.open(group.first.url, GET, 60)) as response:
        await response.read()
    watches = [await four.open(group.second.url, GET._replace(path="/v1/watch"), 60) for _ in range(3)]
    with pytest.raises(Overloaded):
        await four.open(group.second.url, GET, 0)
    for watch in watches:
        watch.close()
    await four.close()


async def test_a_response_that_is_dropped_frees_its_connection(group: Group) -> None:
    one = Connections(None, 1)
    for _ in range(2):
        assert (await one.open(group.first.url, GET._replace(path="/v1/watch"), 60)).status == 200
    await one.close()


async def test_a_group_that_is_down_has_applied_nothing(group: Group) -> None:
    nobody = [f"http://127.0.0.1:{free_ports(1)[0]}"]
    with pytest.raises(NoQuorum, match="connection refused") as refused:
        await group.others.send(nobody, THEIRS, PUT, now() + 60)
    assert refused.value.outcome is Outcome.NOT_APPLIED
    with pytest.raises(NoQuorum):
        await group.others.connect(nobody, None).call("state", deadline=now())


async def test_connections_are_limited(group: Group) -> None:
    """Forwarded requests must leave file descriptors for the log, and connections for the moves of shards."""
    watches = [await group.send(GET._replace(path="/v1/watch")) for _ in range(group.others.max_waiting)]
    unread = await group.send(GET)
    with pytest.raises(Overloaded, match="ulimit -n"):
        await group.send(GET, 0)
    assert await group.others.connect(group.urls, THEIRS).call("state", deadline=now() + 60) == 7
    leaving, waiting = (asyncio.create_task(group.send(GET)) for _ in range(2))
    await asyncio.sleep(0)
    assert [piece async for piece in unread.pieces] == [b"\x07"]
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
    assert max_forwarded(0) == forwarded
    assert max_connections(0) + forwarded <= open_files - 256


async def test_connections_use_tls(tmp_path: Path) -> None:
    issued = TrialCa(tmp_path).issue_node(["127.0.0.1"])
    incoming = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    incoming.load_cert_chain(issued.certificate, issued.key)
    outgoing = ssl.create_default_context(cafile=issued.ca)
    node = Node()
    others = HttpGroups(lambda: outgoing, lambda: [ROOT_TOKEN], 4)
    others.own_identity = lambda: OWN
    async with await asyncio.start_server(node.serve, "127.0.0.1", 0, ssl=incoming) as server:
        url = f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        answer = await others.send([url], THEIRS, GET, now() + 60)
        body = await answer.read(now() + 60)
        for writer in node.writers:
            writer.transport.abort()
        await others.close()
    assert (answer.status, body) == (200, b"\x07")
