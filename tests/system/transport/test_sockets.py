"""What links between peers need of the system: sockets, their options, names, and uvloop."""

from __future__ import annotations

import asyncio
import gc
import socket
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import uvloop

from raftkv.consensus.messages import Propose
from raftkv.consensus.types import NodeId
from raftkv.errors import FatalNodeError
from raftkv.transport.wire.codec import encode_envelopes
from tests.support.transport.nodes import (
    NOWHERE,
    QUICK,
    Node,
    envelope,
    frame,
    greeted,
    listening,
    pair,
    raw_link,
    running,
    write,
)
from tests.support.waiting import DEADLINE_S, until

N1 = NodeId("n1")
N2 = NodeId("n2")


@asynccontextmanager
async def another_process(one: Node) -> AsyncIterator[asyncio.subprocess.Process]:
    """n2 in a process of its own, linked with ``one`` both ways."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", _OTHER, one.address, cwd=Path(__file__).parents[3], stdout=subprocess.PIPE
    )
    try:
        assert process.stdout is not None
        one.move_peer(N2, f"127.0.0.1:{int(await process.stdout.readline())}")
        await until(one.connected)
        yield process
    finally:
        with suppress(ProcessLookupError):  # the test may have killed it
            process.kill()
        await process.communicate()


_OTHER = """
import asyncio, sys
from tests.support.transport.nodes import Node
async def main():
    node = Node("n2", {"n1": sys.argv[1]})
    await node.network.start()
    print(node.port, flush=True)
    await asyncio.Event().wait()
asyncio.run(main())
"""


async def test_a_killed_process_is_noticed_at_once() -> None:
    """kill -9: the kernel closes its connections, and that is the news."""
    one = Node("n1", {"n2": NOWHERE}, limits=replace(QUICK, ping_interval_ms=3_600_000))
    async with running(one), another_process(one) as process:
        # On a busy machine, a slow first attempt to connect may have been given up.
        one.lost.clear()
        one.changes.clear()
        process.kill()
        await until(lambda: ("n2", "in", False) in one.changes and ("n2", "out", False) in one.changes)
        assert one.lost == [N2]


@pytest.mark.skipif(not hasattr(socket, "TCP_USER_TIMEOUT"), reason="Linux only")
async def test_sockets_send_at_once_and_give_up_on_a_peer_that_acknowledges_nothing() -> None:
    one, two = pair(limits=replace(QUICK, ping_interval_ms=1_234_000))
    async with running(one, two):
        await until(lambda: one.connected() and two.connected())
        session = one.network._outgoing_links[N2]._main_client
        assert session is not None
        response = session._upgrade_response
        assert response is not None
        assert response.connection is not None
        assert response.connection.transport is not None
        outgoing = response.connection.transport.get_extra_info("socket")
        incoming = one.network._listener._main_links[N2].socket.get_extra_info("socket")
        for end in (outgoing, incoming):
            assert end.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT) == 2_468_000
            assert end.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)


async def test_a_taken_port_is_a_start_error() -> None:
    one = Node("n1", {})
    async with running(one):
        other = Node("n2", {}, port=one.port)
        with pytest.raises(FatalNodeError, match=f"127.0.0.1:{one.port}") as caught:
            await other.network.start()
        assert caught.value.exit_code == 73
        assert "\n" not in str(caught.value)
        await other.network.close()


async def test_close_leaves_nothing_behind() -> None:
    before = asyncio.all_tasks()
    one, two = pair()
    async with running(one, two):
        await until(lambda: one.connected() and two.connected())
    await one.network.close()  # again: nothing happens
    assert asyncio.all_tasks() == before
    gc.collect()  # an unclosed connection would warn, and a warning is an error here


async def test_a_peer_is_looked_for_where_its_name_leads_now(monkeypatch: pytest.MonkeyPatch) -> None:
    """A restarted container has another address under the same name."""
    one = Node("n1", {})
    two = listening("n2")
    leads_to = ["127.0.0.2"]  # nobody listens there
    asked = []

    def look_up(host: str, port: int, *_: Any) -> list[Any]:
        asked.append(host)
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (leads_to[0], port))]

    async with running(one, two):
        monkeypatch.setattr(socket, "getaddrinfo", look_up)

        # If n2 connected to n1, n1 would learn its address without a lookup.
        two.network.set_peers({N1: NOWHERE})
        one.network.set_peers({N2: f"n2.example:{two.port}"})
        await until(lambda: asked.count("n2.example") >= 2)
        assert ("n2", "out", True) not in one.changes
        leads_to[0] = "127.0.0.1"
        await until(lambda: ("n2", "out", True) in one.changes)


def test_a_backlog_of_frames_does_not_block_uvloop() -> None:
    one = frame(encode_envelopes([envelope("n2", "n1", message=Propose((bytes(1_000),)))]))

    async def most_in_one_pass() -> int:
        node = Node("n1", {"n2": NOWHERE})
        most = 0
        count = 20_000
        async with running(node), raw_link(node) as socket, asyncio.timeout(DEADLINE_S):
            await greeted(socket)
            write(socket, one * count)
            while (before := len(node.frames)) < count:
                await asyncio.sleep(0)
                most = max(most, len(node.frames) - before)
        return most

    assert uvloop.run(most_in_one_pass()) * len(one) < 512 << 10
