"""Tests for hellos that are in flight while newer state of their sender arrives on other connections."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import aiohttp
import pytest

from raftkv.consensus.types import Incarnation, NodeId
from raftkv.transport.hello import CloseCode
from raftkv.transport.wire.control_frames import encode_hello
from tests.support.logs import capture_logs
from tests.support.transport.nodes import (
    UNREACHABLE_ADDRESS,
    RecordingPeer,
    make_hello,
    perform_handshake,
    raw_link,
    receive_close,
    running_peers,
)
from tools.harness.waiting import until

N2 = NodeId("n2")
INCARNATION: dict[str, Any] = {"directory_id": "d1", "incarnation_number": 7, "recent_incarnations": {7: "g"}}
NEXT_INCARNATION: dict[str, Any] = {
    "directory_id": "d1",
    "incarnation_number": 8,
    "recent_incarnations": {7: "g", 8: "h"},
}


@asynccontextmanager
async def leader() -> AsyncIterator[RecordingPeer]:
    """Run n1, with a link from n2, which has acknowledged entry 10."""
    one = RecordingPeer("n1", {})
    async with running_peers(one), raw_link(one) as link:
        one.network.set_peers({N2: UNREACHABLE_ADDRESS}, incarnations={N2: Incarnation("d1", 7, "g")})
        await perform_handshake(link, **INCARNATION)
        one.acknowledged_index = 10
        yield one


async def get_rejection_code(socket: aiohttp.ClientWebSocketResponse, **fields: Any) -> int:
    await socket.send_bytes(encode_hello(make_hello(**fields)))
    code, _ = await receive_close(socket)
    return code


async def test_handshake_is_accepted_when_overtaken_by_acknowledgement_of_later_log_entry() -> None:
    async with leader() as one, raw_link(one) as socket:
        one.acknowledged_index = 11
        await perform_handshake(socket, **INCARNATION, last_index=10)


async def test_busy_follower_connects_without_being_mistaken_for_stale_copy_of_its_data_directory() -> None:
    """The follower acknowledges an entry after each hello that it sends, in either direction."""
    one = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS})

    class Busy(RecordingPeer):
        def last_index(self) -> int:
            one.acknowledged_index += 1
            return one.acknowledged_index - 1

    two = Busy("n2", {"n1": UNREACHABLE_ADDRESS}, **INCARNATION)
    with capture_logs() as lines:
        async with running_peers(one, two):
            await until(lambda: one.bulk_up and two.bulk_up and one.is_connected() and two.is_connected())
    assert [line for line in lines if "older copy" in str(line)] == []


async def test_same_incarnation_with_rolled_back_log_is_rejected() -> None:
    """A virtual machine that is restored with its memory keeps its incarnation."""
    async with leader() as one, raw_link(one) as socket:
        assert await get_rejection_code(socket, **INCARNATION, last_index=9) == CloseCode.DATA_DIR_CONFLICT


async def test_new_incarnation_missing_acknowledged_entry_is_rejected() -> None:
    """The new incarnation has no other connection, so the acknowledgement came from its predecessor."""
    async with leader() as one, raw_link(one) as socket:
        one.acknowledged_index = 11
        assert (
            await get_rejection_code(socket, **NEXT_INCARNATION, last_index=10) == CloseCode.DATA_DIR_CONFLICT
        )


async def test_late_hello_from_old_incarnation_does_not_block_new_incarnation() -> None:
    async with leader() as one, raw_link(one) as late, raw_link(one) as link:
        await perform_handshake(link, **NEXT_INCARNATION, last_index=10)
        assert await get_rejection_code(late, **INCARNATION, last_index=10) == CloseCode.STOPPING
        async with raw_link(one) as again:
            await perform_handshake(again, **NEXT_INCARNATION, last_index=10)


@pytest.mark.parametrize("is_peer", [True, False])
async def test_close_code_for_old_incarnation_depends_on_whether_newer_one_was_already_known(
    is_peer: bool,
) -> None:
    async with leader() as one, raw_link(one) as late:
        one.network.set_peers(
            {N2: UNREACHABLE_ADDRESS} if is_peer else {}, incarnations={N2: Incarnation("d1", 8, "h")}
        )
        fields = {**INCARNATION, "last_index": 10, "peer_address": UNREACHABLE_ADDRESS}
        assert await get_rejection_code(late, **fields) == CloseCode.STOPPING
        async with raw_link(one) as again:
            assert await get_rejection_code(again, **fields) == CloseCode.DATA_DIR_CONFLICT
