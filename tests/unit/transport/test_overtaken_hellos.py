"""A hello is on its way, while newer facts about its sender arrive on other connections."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import aiohttp
import pytest

from raftkv.consensus.types import Incarnation, NodeId
from raftkv.transport.hello import CloseCode
from raftkv.transport.wire.control_frames import encode_hello
from tests.support.logs import capture_logs
from tests.support.transport.nodes import NOWHERE, Node, close_of, greeted, hello, raw_link, running
from tests.support.waiting import until

N2 = NodeId("n2")
RUN: dict[str, Any] = {"directory_id": "d1", "incarnation_number": 7, "recent_incarnations": {7: "g"}}
NEXT_RUN: dict[str, Any] = {
    "directory_id": "d1",
    "incarnation_number": 8,
    "recent_incarnations": {7: "g", 8: "h"},
}


@asynccontextmanager
async def leader() -> AsyncIterator[Node]:
    """n1, to which n2 is connected, and has acknowledged entry 10."""
    one = Node("n1", {})
    async with running(one), raw_link(one) as link:
        one.network.set_peers({N2: NOWHERE}, incarnations={N2: Incarnation("d1", 7, "g")})
        await greeted(link, **RUN)
        one.acknowledged = 10
        yield one


async def rejection_of(socket: aiohttp.ClientWebSocketResponse, **fields: Any) -> int:
    await socket.send_bytes(encode_hello(hello(**fields)))
    code, _ = await close_of(socket)
    return code


async def test_an_acknowledgement_may_overtake_a_hello() -> None:
    async with leader() as one, raw_link(one) as socket:
        one.acknowledged = 11
        await greeted(socket, **RUN, last_index=10)


async def test_a_busy_follower_gets_all_its_connections() -> None:
    """It acknowledges an entry after each hello that it writes, be it the first word or the answer."""
    one = Node("n1", {"n2": NOWHERE})

    class Busy(Node):
        def last_index(self) -> int:
            one.acknowledged += 1
            return one.acknowledged - 1

    two = Busy("n2", {"n1": NOWHERE}, **RUN)
    with capture_logs() as lines:
        async with running(one, two):
            await until(lambda: one.bulk_up and two.bulk_up and one.connected() and two.connected())
    assert [line for line in lines if "older copy" in str(line)] == []


async def test_a_process_that_was_set_back_is_rejected() -> None:
    """A virtual machine that is restored with its memory continues the same run."""
    async with leader() as one, raw_link(one) as socket:
        assert await rejection_of(socket, **RUN, last_index=9) == CloseCode.DATA_DIR_CONFLICT


async def test_a_new_run_must_have_all_that_is_acknowledged() -> None:
    """It has no other connection, so the acknowledgement is that of the run before it."""
    async with leader() as one, raw_link(one) as socket:
        one.acknowledged = 11
        assert await rejection_of(socket, **NEXT_RUN, last_index=10) == CloseCode.DATA_DIR_CONFLICT


async def test_the_last_hello_of_a_run_does_not_make_the_next_run_a_copy() -> None:
    async with leader() as one, raw_link(one) as late, raw_link(one) as link:
        await greeted(link, **NEXT_RUN, last_index=10)
        assert await rejection_of(late, **RUN, last_index=10) == CloseCode.STOPPING
        async with raw_link(one) as again:
            await greeted(again, **NEXT_RUN, last_index=10)


@pytest.mark.parametrize("is_peer", [True, False])
async def test_a_run_is_an_older_copy_only_if_it_connects_after_the_next_is_known(is_peer: bool) -> None:
    async with leader() as one, raw_link(one) as late:
        one.network.set_peers({N2: NOWHERE} if is_peer else {}, incarnations={N2: Incarnation("d1", 8, "h")})
        fields = {**RUN, "last_index": 10, "peer_address": NOWHERE}
        assert await rejection_of(late, **fields) == CloseCode.STOPPING
        async with raw_link(one) as again:
            assert await rejection_of(again, **fields) == CloseCode.DATA_DIR_CONFLICT
