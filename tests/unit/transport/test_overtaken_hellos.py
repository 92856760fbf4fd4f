"""Tests for hellos that are in flight while newer state of their sender arrives on other connections."""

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
    """Run n1, with a link from n2, which has acknowledged entry 10."""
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


async def test_hello_overtaken_by_acknowledgement_is_accepted() -> None:
    async with leader() as one, raw_link(one) as socket:
        one.acknowledged = 11
        await greeted(socket, **RUN, last_index=10)


async def test_busy_follower_connects_without_being_mistaken_for_older_copy() -> None:
    """The follower acknowledges an entry after each hello that it sends, in either direction."""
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


async def test_same_incarnation_with_rolled_back_log_is_rejected() -> None:
    """A virtual machine that is restored with its memory keeps its incarnation."""
    async with leader() as one, raw_link(one) as socket:
        assert await rejection_of(socket, **RUN, last_index=9) == CloseCode.DATA_DIR_CONFLICT


async def test_new_incarnation_missing_acknowledged_entry_is_rejected() -> None:
    """The new incarnation has no other connection, so the acknowledgement came from its predecessor."""
    async with leader() as one, raw_link(one) as socket:
        one.acknowledged = 11
        assert await rejection_of(socket, **NEXT_RUN, last_index=10) == CloseCode.DATA_DIR_CONFLICT


async def test_late_hello_from_old_incarnation_does_not_block_new_incarnation() -> None:
    async with leader() as one, raw_link(one) as late, raw_link(one) as link:
        await greeted(link, **NEXT_RUN, last_index=10)
        assert await rejection_of(late, **RUN, last_index=10) == CloseCode.STOPPING
        async with raw_link(one) as again:
            await greeted(again, **NEXT_RUN, last_index=10)


@pytest.mark.parametrize("is_peer", [True, False])
async def test_old_incarnation_conflicts_only_if_connecting_after_successor_is_known(is_peer: bool) -> None:
    async with leader() as one, raw_link(one) as late:
        one.network.set_peers({N2: NOWHERE} if is_peer else {}, incarnations={N2: Incarnation("d1", 8, "h")})
        fields = {**RUN, "last_index": 10, "peer_address": NOWHERE}
        assert await rejection_of(late, **fields) == CloseCode.STOPPING
        async with raw_link(one) as again:
            assert await rejection_of(again, **fields) == CloseCode.DATA_DIR_CONFLICT
