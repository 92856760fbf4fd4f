"""Connections to the nodes of other groups."""

from __future__ import annotations

import asyncio

import pytest

from raftkv.api.logins import ACTING_USER
from raftkv.client.http1 import NotSent
from raftkv.client.requests import Request
from raftkv.database.sharding import Forwarded
from raftkv.errors import NoQuorum, Outcome, Overloaded, TimedOut
from raftkv.server.other_groups import HttpGroups
from raftkv.server.real import max_connections, max_forwarded
from raftkv.testing.launcher import free_ports
from tests.certificates import certificates

PUT = Forwarded("PUT", "/v1/kv/a", {}, b"1")


async def test_errors_say_that_the_group_is_unavailable() -> None:
    """... not that this node has failed; and whether the write may have been applied."""

    async def hang_up(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        nonlocal asked
        await reader.readuntil(b"\r\n\r\n")
        asked += 1
        writer.close()

    asked = 0
    groups, deadline = HttpGroups(None, tuple, 64), asyncio.get_running_loop().time() + 10
    nobody = f"http://127.0.0.1:{free_ports(1)[0]}"
    with pytest.raises(NoQuorum) as refused:
        await groups.send(nobody, PUT, deadline)
    assert refused.value.outcome is Outcome.NOT_APPLIED
    with pytest.raises(NoQuorum):
        await groups.connect([nobody], "").call("state", deadline=asyncio.get_running_loop().time())
    server = await asyncio.start_server(hang_up, "127.0.0.1", 0)
    async with server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        with pytest.raises(TimedOut) as unanswered:
            await groups.send(url, PUT, deadline)
        with pytest.raises(NoQuorum) as unknown:  # a batch isn't sent twice: it may have no idempotency key
            await groups.connect([url], "").call("batch", [], deadline=deadline)
    assert unanswered.value.outcome is unknown.value.outcome is Outcome.UNKNOWN
    assert asked == 2
    await groups.close()


async def test_a_new_cluster_may_have_the_urls_of_a_removed_one() -> None:
    groups = HttpGroups(None, tuple, 64)
    first = groups.connect(["http://a"], "")
    first.caller.cluster.hear("the removed one")  # type: ignore[attr-defined]
    assert groups.connect(["http://a"], "").caller.cluster.id == ""  # type: ignore[attr-defined]
    await groups.close()


async def test_a_node_without_a_user_is_no_administrator(monkeypatch: pytest.MonkeyPatch) -> None:
    """Clients may need no credentials in its group, but in the other one."""
    groups, sent = HttpGroups(lambda: certificates().current.outgoing, tuple, 64), []

    async def note(request: Request, *_: object, **__: object) -> None:
        sent.append(request.headers)
        raise NotSent("")

    monkeypatch.setattr(groups._connections, "open", note)
    for user in ("", "ann"):
        with pytest.raises(NoQuorum):
            await groups.send("https://a", PUT._replace(user=user), 0)
    assert sent == [{ACTING_USER: ""}, {ACTING_USER: "ann"}]
    await groups.close()


async def test_connections_are_limited() -> None:
    """Forwarded requests must leave file descriptors for the log, and connections for the moves of shards."""
    writers: list[asyncio.StreamWriter] = []

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writers.append(writer)
        is_watch = b"/watch" in await reader.readuntil(b"\r\n\r\n")
        rest = b"Transfer-Encoding: chunked\r\n\r\n" if is_watch else b"Content-Length: 1\r\n\r\n\x07"
        writer.write(b"HTTP/1.1 200 OK\r\n" + rest)

    now = asyncio.get_running_loop().time
    groups, deadline = HttpGroups(None, tuple, 4), now() + 60
    watch, get = (Forwarded("GET", path, {}, b"") for path in ("/v1/watch", "/v1/kv/a"))
    async with await asyncio.start_server(respond, "127.0.0.1", 0) as server:
        url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
        watches = [await groups.send(url, watch, deadline) for _ in range(2)]
        with pytest.raises(Overloaded, match="ulimit -n"):  # streams leave room for other requests
            await groups.send(url, watch, deadline)
        unread = await groups.send(url, get, deadline)
        with pytest.raises(Overloaded, match="ulimit -n"):
            await groups.send(url, get, now())
        assert await groups.connect([url], "").call("state", deadline=deadline) == 7
        leaving, waiting = (asyncio.create_task(groups.send(url, get, deadline)) for _ in range(2))
        await asyncio.sleep(0)
        assert [piece async for piece in unread.pieces] == [b"\x07"]
        unread.close()
        leaving.cancel()  # just after it was offered the connection
        assert (await waiting).status == 200
        watches.pop().close()
        assert (await groups.send(url, watch, deadline)).status == 200
        await groups.close()
        for writer in writers:
            writer.close()


@pytest.mark.parametrize(("open_files", "forwarded"), [(1024, 192), (65_536, 35_280)])
def test_clients_and_other_groups_share_the_open_files(
    monkeypatch: pytest.MonkeyPatch, open_files: int, forwarded: int
) -> None:
    monkeypatch.setattr("resource.getrlimit", lambda _: (open_files, open_files))
    assert max_forwarded(0) == forwarded
    assert max_connections(0) + forwarded <= open_files - 256
