"""Tests for added, removed and moved peers, non-member links, and data directory conflicts."""

from __future__ import annotations

import asyncio
from typing import Any

import aiohttp
import pytest

from raftkv.consensus.types import Incarnation, NodeId
from raftkv.transport.hello import CloseCode
from raftkv.transport.link import OutgoingLink
from raftkv.transport.peers import MAX_NON_MEMBERS
from raftkv.transport.wire.control_frames import encode_hello
from tests.support.logs import capture_logs
from tests.support.transport.nodes import (
    NOWHERE,
    Node,
    close_of,
    envelope,
    greeted,
    hello,
    listening,
    raw_link,
    running,
)
from tests.support.waiting import DEADLINE_S, until

N1 = NodeId("n1")
N2 = NodeId("n2")
N3 = NodeId("n3")


def names(node: Node) -> list[str]:
    return [view.node for view in node.network.get_peer_views()]


async def test_added_peer_connects_and_receives_messages_and_status() -> None:
    one = Node("n1", {})
    two = Node("n2", {})
    async with running(one, two):
        one.network.publish_status({"of": "n1"})
        one.set_peers(two)
        two.set_peers(one)
        await until(lambda: one.connected() and two.connected())
        assert (names(one), names(two)) == ([N2], [N1])
        one.network.send([envelope("n1", "n2", 7)])
        await until(lambda: two.rounds == [7])
        await until(lambda: two.network.get_peer_views()[0].status == {"of": "n1"})


async def test_peers_set_before_startup_are_connected() -> None:
    one = Node("n1", {})
    two = listening("n2", {"n1": NOWHERE})
    one.network.set_peers({N2: two.network._registry.local_hello.peer_address})
    async with running(two), running(one):
        await until(lambda: ("n2", "out", True) in one.changes)


async def test_removed_peer_is_disconnected_and_reconnects_when_added_again() -> None:
    one = Node("n1", {})
    two = Node("n2", {"n1": NOWHERE})
    async with running(two), running(one):
        one.set_peers(two)
        await until(lambda: ("n2", "out", True) in one.changes and two.changes)
        one.set_peers()
        await until(lambda: ("n1", "in", False) in two.changes)
        assert one.changes == [("n2", "out", True), ("n2", "out", False)]
        assert (names(one), one.network.count_dropped_messages(), one.lost) == ([], {}, [])
        one.network.send([envelope("n1", "n2", 1)])  # the core may still send to it
        one.set_peers(two)
        await until(lambda: one.changes[2:] == [("n2", "out", True)])


async def test_link_stops_cleanly_when_peer_is_removed_during_retry_or_handshake() -> None:
    """The removal happens in the same event loop iteration as the retry or the hello response."""
    loop_errors: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: loop_errors.append(context))
    one = Node("n1", {})
    two = Node("n2", {"n1": NOWHERE})
    async with running(two), running(one):
        one.network.set_peers({N2: NOWHERE})
        link = one.network._outgoing_links[N2]
        await until(lambda: link._last_failures)
        link.reconnect_now()
        one.set_peers()
        assert link._task is not None
        await until(link._task.done)
        assert loop_errors == []
        exchange_hellos = OutgoingLink._exchange_hellos

        async def exchange_then_remove_peer(self: OutgoingLink, *arguments: Any) -> Any:
            result = await exchange_hellos(self, *arguments)
            asyncio.get_running_loop().call_soon(one.set_peers)
            await asyncio.sleep(0)
            return result

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(OutgoingLink, "_exchange_hellos", exchange_then_remove_peer)
            one.set_peers(two)
            link = one.network._outgoing_links[N2]
            assert link._task is not None
            await until(link._task.done)
        assert (one.changes, loop_errors) == ([], [])
        assert N2 not in one.network._registry


async def test_removed_peer_exchanges_messages_while_its_incoming_link_is_open() -> None:
    """A removed leader leads until its removal is committed, but its followers no longer list it."""
    one = Node("n1", {})
    two = Node("n2", {})
    async with running(one, two):
        one.set_peers(two)
        two.set_peers(one)
        await until(lambda: one.connected() and two.connected())
        one.set_peers()
        assert names(one) == []
        two.network.send([envelope("n2", "n1", 1)])
        await until(lambda: one.rounds == [1])
        one.network.send([envelope("n1", "n2", 2)])
        await until(lambda: two.rounds == [2])
        assert one.network.client_url(N2) == "http://n2:8001"
        assert (one.lost, two.lost) == ([], [])
        await two.network.close()
        await until(lambda: ("n2", "out", False) in one.changes)
        assert one.network.client_url(N2) is None
        assert one.lost == [N2]


async def test_non_member_of_same_cluster_can_exchange_messages() -> None:
    """The non-member may be a leader that this node's outdated membership lacks (thesis 4.1)."""
    one = listening("n1")
    two = listening("n2")
    async with running(one, two):
        two.set_peers(one)
        await until(two.connected)
        two.network.send([envelope("n2", "n1", 1)])
        await until(lambda: one.rounds == [1])
        one.network.send([envelope("n1", "n2", 2)])
        await until(lambda: two.rounds == [2])
        assert names(one) == []
        one.set_peers(two)
        assert names(one) == [N2]
        assert one.connected()
        assert one.lost == []


async def test_non_member_is_rejected_without_address_or_above_limit() -> None:
    one = Node("n1", {"n2": NOWHERE})
    async with running(one):
        async with raw_link(one) as socket:
            await socket.send_bytes(encode_hello(hello("n99")))
            assert (await close_of(socket))[0] == CloseCode.UNKNOWN_NODE
        links = [raw_link(one) for _ in range(MAX_NON_MEMBERS + 1)]
        sockets = [await link.__aenter__() for link in links]
        for number, non_member in enumerate(sockets[:-1]):
            await greeted(non_member, node=f"x{number}", peer_address=NOWHERE)
        await until(lambda: len(one.network._outgoing_links) == 1 + MAX_NON_MEMBERS)
        await sockets[-1].send_bytes(encode_hello(hello("x99", peer_address=NOWHERE)))
        assert (await close_of(sockets[-1]))[0] == CloseCode.UNKNOWN_NODE
        async with raw_link(one) as peer:  # the limit doesn't apply to members
            await greeted(peer)
        for link in links:
            await link.__aexit__(None, None, None)
        await until(lambda: len(one.network._outgoing_links) == 1)


async def test_peer_is_connected_at_updated_address() -> None:
    one = Node("n1", {"n2": NOWHERE})
    two = Node("n2", {})
    async with running(one, two):
        one.network.set_peers({N2: NOWHERE})
        one.set_peers(two)
        two.set_peers(one)
        await until(lambda: one.connected() and two.connected())
        assert one.network.get_peer_views()[0].address == two.address
        one.network.set_peers({N2: NOWHERE})
        assert one.connected()  # an established link stays open
        assert one.network.get_peer_views()[0].address == NOWHERE


async def test_moved_peer_is_connected_at_its_advertised_address() -> None:
    """Both restarted elsewhere: n1 knows n2's old address only, n2 has been told n1's new one."""
    one = Node("n1", {"n2": NOWHERE})
    two = listening("n2", {"n1": NOWHERE}, hints={})
    async with running(one, two):
        two.network.set_peers({N1: one.address}, own_address=NOWHERE)
        one.network.set_peers({N2: NOWHERE})
        await until(lambda: one.connected() and two.connected())
        # the view shows the configured address
        assert one.network.get_peer_views()[0].address == NOWHERE


async def test_advertised_address_is_ignored_if_peer_has_not_moved() -> None:
    """Each node has its own address list, because there may be a proxy between the nodes."""
    one = Node("n1", {"n2": NOWHERE})
    two = listening("n2", {"n1": NOWHERE})
    async with running(one, two):
        one.network.set_peers({N2: NOWHERE})
        two.network.set_peers({N1: one.address}, own_address=two.address)
        await until(lambda: ("n2", "in", True) in one.changes)
        assert one.network._registry.get_candidate_addresses(N2) == (NOWHERE,)


async def test_address_hint_is_used_to_connect_to_peer() -> None:
    two = listening("n2", {"n1": NOWHERE})
    one = Node("n1", {"n2": NOWHERE}, hints={"n2": two.network._registry.local_hello.peer_address})
    async with running(two), running(one):
        await until(lambda: ("n2", "out", True) in one.changes)


def test_set_peers_rejects_local_node() -> None:
    one = Node("n1", {})
    with pytest.raises(ValueError, match="its own peer"):
        one.network.set_peers({N1: NOWHERE})


# -- data directory conflicts --

DISK = {"directory_id": "d1", "incarnation_number": 7, "recent_incarnations": {6: "f", 7: "g"}}
REGISTERED = Incarnation("d1", 7, "g")


async def says(node: Node, **fields: Any) -> CloseCode | None:
    """Send a hello from n2, and return the rejection's close code, or None if it is accepted."""
    async with raw_link(node) as socket:
        await socket.send_bytes(encode_hello(hello(**fields)))
        async with asyncio.timeout(DEADLINE_S):
            response = await socket.receive()
        return CloseCode(response.data) if response.type is aiohttp.WSMsgType.CLOSE else None


@pytest.mark.parametrize(
    ("fields", "is_rejected"),
    [
        (DISK, False),
        ({**DISK, "incarnation_number": 8, "recent_incarnations": {7: "g", 8: "h"}}, False),
        ({**DISK, "directory_id": "d2"}, True),
        ({**DISK, "incarnation_number": 6, "recent_incarnations": {6: "f"}}, True),
        ({**DISK, "recent_incarnations": {6: "f", 7: "x"}}, True),
        ({**DISK, "incarnation_number": 8, "recent_incarnations": {7: "x", 8: "h"}}, True),
    ],
)
async def test_hello_is_accepted_only_from_registered_data_directory(
    fields: dict[str, Any], is_rejected: bool
) -> None:
    """No earlier connection is needed, because the incarnation is registered in the log."""
    one = Node("n1", {"n2": NOWHERE})
    one.network.set_peers({N2: NOWHERE}, incarnations={N2: REGISTERED})
    async with running(one):
        assert await says(one, **fields) == (CloseCode.DATA_DIR_CONFLICT if is_rejected else None)


async def test_incarnation_learned_from_link_is_enforced_until_log_overrides_it() -> None:
    one = Node("n1", {"n2": NOWHERE})
    one.network.set_peers({N2: NOWHERE}, incarnations={N2: Incarnation("d1", 5, "e")})
    async with running(one):
        assert await says(one, **DISK) is None
        await until(lambda: one.lost == [N2])
        assert (
            await says(one, directory_id="d1", incarnation_number=6, recent_incarnations={6: "f"})
            is CloseCode.DATA_DIR_CONFLICT
        )
        assert (
            await says(one, **{**DISK, "recent_incarnations": {6: "f", 7: "other"}})
            is CloseCode.DATA_DIR_CONFLICT
        )
        # The log says that the other of two copies is the member.
        one.network.set_peers({N2: NOWHERE}, incarnations={N2: Incarnation("d1", 7, "other")})
        assert await says(one, **{**DISK, "recent_incarnations": {6: "f", 7: "other"}}) is None


async def test_clone_of_running_member_is_rejected_once_original_reconnects() -> None:
    """A clone of a running member has the next incarnation number, and may be short-lived."""
    one = Node("n1", {"n2": NOWHERE})
    one.network.set_peers({N2: NOWHERE}, incarnations={N2: REGISTERED})
    copy = {"directory_id": "d1", "incarnation_number": 8, "recent_incarnations": {7: "g", 8: "copy"}}
    async with running(one):
        assert await says(one, **DISK) is None
        assert await says(one, **copy) is None, "as after a restart"
        await until(
            lambda: (
                one.network._registry.get_known_peer_state(N2).last_connected_incarnation
                == Incarnation("d1", 8, "copy")
            )
        )
        assert await says(one, **DISK) is None, "it lives"
        await until(
            lambda: one.network._registry.get_known_peer_state(N2).last_connected_incarnation == REGISTERED
        )
        assert await says(one, **copy) is CloseCode.DATA_DIR_CONFLICT
        again = {
            "directory_id": "d1",
            "incarnation_number": 9,
            "recent_incarnations": {7: "g", 8: "copy", 9: "i"},
        }
        assert await says(one, **again) is CloseCode.DATA_DIR_CONFLICT
        assert (
            await says(one, directory_id="d1", incarnation_number=8, recent_incarnations={7: "g", 8: "h"})
            is None
        )
        one.network.set_peers({N2: NOWHERE}, incarnations={N2: Incarnation("d1", 8, "copy")})
        assert await says(one, **copy) is None, "the log decides"


async def test_peer_missing_acknowledged_entries_is_rejected() -> None:
    """A copy of a running node has all its incarnations, so only the log reveals it."""
    one = Node("n1", {"n2": NOWHERE})
    async with running(one):
        assert await says(one, **DISK, last_index=120) is None
        await until(lambda: one.lost == [N2])
        one.acknowledged = 110
        later = {"directory_id": "d1", "incarnation_number": 8, "recent_incarnations": {7: "g", 8: "h"}}
        assert await says(one, **later, last_index=109) is CloseCode.DATA_DIR_CONFLICT
        assert await says(one, **later, last_index=110) is None


async def test_connected_clone_is_rejected_once_other_incarnation_is_registered() -> None:
    one = Node("n1", {})
    two = Node("n2", {"n1": NOWHERE}, directory_id="d1", incarnation_number=7, recent_incarnations={7: "x"})
    async with running(two), running(one):
        one.set_peers(two)
        two.set_peers(one)
        await until(lambda: one.connected() and two.connected())
        one.network.set_peers({N2: two.address}, incarnations={N2: REGISTERED})
        await until(lambda: N1 in two.network.get_rejections())
        code, reason = two.network.get_rejections()[N1]
        assert code is CloseCode.DATA_DIR_CONFLICT
        assert "started from a copy" in reason
        one.network.set_peers({N2: two.address}, incarnations={N2: Incarnation("d1", 7, "x")})
        await until(lambda: not two.network.get_rejections())


async def test_rejected_node_does_not_log_repeated_connections_from_peer() -> None:
    """A rejected node may run for days, and its peers retry every second."""
    one = Node("n1", {})
    two = Node("n2", {"n1": NOWHERE}, directory_id="d1", incarnation_number=7, recent_incarnations={7: "x"})
    async with running(two), running(one):
        one.network.set_peers({N2: two.address}, incarnations={N2: REGISTERED})
        two.set_peers(one)
        await until(lambda: N1 in two.network.get_rejections())
        change_count = len(two.changes)
        with capture_logs() as lines:
            await until(lambda: len(two.changes) >= change_count + 10)
        assert [
            line for line in lines if line.get("peer") == "n1" and line["event"].startswith("Peer ")
        ] == []
