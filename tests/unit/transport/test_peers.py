"""Tests for added, removed and moved peers, non-member links, and data directory conflicts."""

import asyncio
from typing import Any

import aiohttp
import pytest

from raftkv.consensus.types import Incarnation, NodeId
from raftkv.transport.hello import CloseCode
from raftkv.transport.limits import LinkLimits
from raftkv.transport.link import OutgoingLink
from raftkv.transport.peers import MAX_NON_MEMBERS, PeerRoute
from raftkv.transport.wire.control_frames import encode_hello
from tests.support.logs import capture_logs
from tests.support.transport.nodes import (
    UNREACHABLE_ADDRESS,
    RecordingPeer,
    make_advertising_peer,
    make_envelope,
    make_hello,
    perform_handshake,
    raw_link,
    receive_close,
    running_peers,
)
from tests.support.virtual_time import MemoryLoop
from tools.harness.waiting import DEADLINE_S, until

N1 = NodeId("n1")
N2 = NodeId("n2")
N3 = NodeId("n3")


def peer_ids(node: RecordingPeer) -> list[str]:
    return [view.node for view in node.network.get_peer_views()]


async def test_added_peer_connects_and_receives_messages_and_status() -> None:
    one = RecordingPeer("n1", {})
    two = RecordingPeer("n2", {})
    async with running_peers(one, two):
        one.network.publish_status({"of": "n1"})
        one.set_peers(two)
        two.set_peers(one)
        await until(lambda: one.is_connected() and two.is_connected())
        assert (peer_ids(one), peer_ids(two)) == ([N2], [N1])
        one.network.send([make_envelope("n1", "n2", 7)])
        await until(lambda: two.numbers == [7])
        await until(lambda: two.network.get_peer_views()[0].status == {"of": "n1"})


async def test_peers_set_before_startup_are_connected() -> None:
    one = RecordingPeer("n1", {})
    two = make_advertising_peer("n2", {"n1": UNREACHABLE_ADDRESS})
    one.network.set_peers({N2: two.network._registry.local_hello.peer_address})
    async with running_peers(two), running_peers(one):
        await until(lambda: ("n2", "out", True) in one.link_changes)


async def test_removed_peer_is_disconnected_and_reconnects_when_added_again() -> None:
    one = RecordingPeer("n1", {})
    two = RecordingPeer("n2", {"n1": UNREACHABLE_ADDRESS})
    async with running_peers(two), running_peers(one):
        one.set_peers(two)
        await until(lambda: ("n2", "out", True) in one.link_changes and two.link_changes)
        one.set_peers()
        await until(lambda: ("n1", "in", False) in two.link_changes)
        assert one.link_changes == [("n2", "out", True), ("n2", "out", False)]
        assert (peer_ids(one), one.network.count_dropped_messages(), one.lost_peers) == ([], {}, [])
        one.network.send([make_envelope("n1", "n2", 1)])  # the core may still send to it
        one.set_peers(two)
        await until(lambda: one.link_changes[2:] == [("n2", "out", True)])


async def test_link_stops_cleanly_when_peer_is_removed_during_retry_or_handshake() -> None:
    """The removal happens in the same event loop iteration as the retry or the hello response."""
    loop_errors: list[dict[str, Any]] = []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: loop_errors.append(context))
    one = RecordingPeer("n1", {})
    two = RecordingPeer("n2", {"n1": UNREACHABLE_ADDRESS})
    async with running_peers(two), running_peers(one):
        one.network.set_peers({N2: UNREACHABLE_ADDRESS})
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
        assert (one.link_changes, loop_errors) == ([], [])
        assert N2 not in one.network._registry


async def test_removed_peer_exchanges_messages_while_its_incoming_link_is_open() -> None:
    """A removed leader leads until its removal is committed, but its followers no longer list it."""
    one = RecordingPeer("n1", {})
    two = RecordingPeer("n2", {})
    async with running_peers(one, two):
        one.set_peers(two)
        two.set_peers(one)
        await until(lambda: one.is_connected() and two.is_connected())
        assert one.network.has_link_to_member(N2)
        one.set_peers()
        assert peer_ids(one) == []
        assert not one.network.has_link_to_member(N2)
        two.network.send([make_envelope("n2", "n1", 1)])
        await until(lambda: one.numbers == [1])
        one.network.send([make_envelope("n1", "n2", 2)])
        await until(lambda: two.numbers == [2])
        assert one.network.client_url(N2) == "http://n2:8001"
        assert (one.lost_peers, two.lost_peers) == ([], [])
        await two.network.close()
        await until(lambda: ("n2", "out", False) in one.link_changes)
        assert one.network.client_url(N2) is None
        assert one.lost_peers == [N2]


async def test_non_member_of_same_cluster_can_exchange_messages() -> None:
    """The non-member may be a leader that this node's outdated membership lacks (thesis 4.1)."""
    one = make_advertising_peer("n1")
    two = make_advertising_peer("n2")
    async with running_peers(one, two):
        two.set_peers(one)
        await until(two.is_connected)
        two.network.send([make_envelope("n2", "n1", 1)])
        await until(lambda: one.numbers == [1])
        one.network.send([make_envelope("n1", "n2", 2)])
        await until(lambda: two.numbers == [2])
        assert peer_ids(one) == []
        one.set_peers(two)
        assert peer_ids(one) == [N2]
        assert one.is_connected()
        assert one.lost_peers == []


async def test_non_member_is_rejected_without_address_or_if_too_many_non_members_are_connected() -> None:
    one = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS})
    async with running_peers(one):
        async with raw_link(one) as socket:
            await socket.send_bytes(encode_hello(make_hello("n99")))
            assert (await receive_close(socket))[0] == CloseCode.UNKNOWN_NODE
        links = [raw_link(one) for _ in range(MAX_NON_MEMBERS + 1)]
        sockets = [await link.__aenter__() for link in links]
        for number, non_member in enumerate(sockets[:-1]):
            await perform_handshake(non_member, node=f"x{number}", peer_address=UNREACHABLE_ADDRESS)
        await until(lambda: len(one.network._outgoing_links) == 1 + MAX_NON_MEMBERS)
        await sockets[-1].send_bytes(encode_hello(make_hello("x99", peer_address=UNREACHABLE_ADDRESS)))
        assert (await receive_close(sockets[-1]))[0] == CloseCode.UNKNOWN_NODE
        async with raw_link(one) as peer:  # the limit doesn't apply to members
            await perform_handshake(peer)
        for link in links:
            await link.__aexit__(None, None, None)
        await until(lambda: len(one.network._outgoing_links) == 1)


async def test_peer_is_connected_at_updated_address() -> None:
    one = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS})
    two = RecordingPeer("n2", {})
    async with running_peers(one, two):
        one.network.set_peers({N2: UNREACHABLE_ADDRESS})
        one.set_peers(two)
        two.set_peers(one)
        await until(lambda: one.is_connected() and two.is_connected())
        assert one.network.get_peer_views()[0].address == two.address
        one.network.set_peers({N2: UNREACHABLE_ADDRESS})
        assert one.is_connected()  # an established link stays open
        assert one.network.get_peer_views()[0].address == UNREACHABLE_ADDRESS


async def test_moved_peer_is_connected_at_its_advertised_address() -> None:
    """Both restarted elsewhere: n1 knows n2's old address only, n2 has been told n1's new one."""
    one = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS})
    two = make_advertising_peer("n2", {"n1": UNREACHABLE_ADDRESS}, hints={})
    async with running_peers(one, two):
        two.network.set_peers({N1: one.address})
        one.network.set_peers({N2: UNREACHABLE_ADDRESS})
        await until(lambda: one.is_connected() and two.is_connected())
        # the view shows the configured address
        assert one.network.get_peer_views()[0].address == UNREACHABLE_ADDRESS


async def test_announced_address_is_tried_after_the_listed_one() -> None:
    """n2's own membership has its address. n1's is outdated, or lists a proxy between the nodes."""
    one = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS})
    two = make_advertising_peer("n2", {"n1": UNREACHABLE_ADDRESS})
    async with running_peers(one, two):
        one.network.set_peers({N2: UNREACHABLE_ADDRESS})
        two.network.set_peers({N1: one.address})
        await until(lambda: one.is_connected() and two.is_connected())
        assert one.network._registry.get_candidate_addresses(N2) == (UNREACHABLE_ADDRESS, two.address)


@pytest.mark.parametrize("is_recovered", [False, True])
@pytest.mark.parametrize("source", ["membership", "hint", "announcement"])
async def test_rejection_counts_by_the_source_of_the_address(source: str, is_recovered: bool) -> None:
    stranger = RecordingPeer("n2", {}, cluster="c2")
    stranger.recovered_from = "c1" if is_recovered else ""
    async with running_peers(stranger):
        one = RecordingPeer(
            "n1",
            {"n2": stranger.address if source == "membership" else UNREACHABLE_ADDRESS},
            hints={"n2": stranger.address} if source == "hint" else {},
        )
        async with running_peers(one):
            if source == "announcement":
                async with raw_link(one) as socket:
                    await perform_handshake(socket, peer_address=stranger.address)
            await until(lambda: PeerRoute(stranger.address) in one.network._outgoing_links[N2]._last_failures)
            assert bool(one.replaced_at) == (is_recovered and source == "membership")
            counts = source == "membership" or (source == "hint" and not is_recovered)
            assert bool(one.network.get_rejections()) == counts


async def test_refusal_at_the_announced_address_does_not_count(loop: MemoryLoop) -> None:
    proxy = await loop.create_server(asyncio.Protocol, "127.0.0.1", 0)
    one = RecordingPeer("n1", {"n2": f"127.0.0.1:{proxy.sockets[0].getsockname()[1]}"}, limits=LinkLimits())
    async with running_peers(one), raw_link(one) as socket:
        await perform_handshake(socket, peer_address=UNREACHABLE_ADDRESS)
        link = one.network._outgoing_links[N2]
        await until(lambda: PeerRoute(UNREACHABLE_ADDRESS) in link._last_failures)
        assert not one.network.get_peer_views()[0].is_connection_refused
    proxy.close()


async def test_address_hint_is_used_to_connect_to_peer() -> None:
    two = make_advertising_peer("n2", {"n1": UNREACHABLE_ADDRESS})
    one = RecordingPeer(
        "n1", {"n2": UNREACHABLE_ADDRESS}, hints={"n2": two.network._registry.local_hello.peer_address}
    )
    async with running_peers(two), running_peers(one):
        await until(lambda: ("n2", "out", True) in one.link_changes)


def test_set_peers_rejects_local_node() -> None:
    one = RecordingPeer("n1", {})
    with pytest.raises(ValueError, match="its own peer"):
        one.network.set_peers({N1: UNREACHABLE_ADDRESS})


# -- data directory conflicts --

DIRECTORY_FIELDS = {"directory_id": "d1", "incarnation_number": 7, "recent_incarnations": {6: "f", 7: "g"}}
REGISTERED = Incarnation("d1", 7, "g")


async def try_hello(node: RecordingPeer, **fields: Any) -> CloseCode | None:
    """Send a hello from n2, and return the rejection's close code, or None if it is accepted."""
    async with raw_link(node) as socket:
        await socket.send_bytes(encode_hello(make_hello(**fields)))
        async with asyncio.timeout(DEADLINE_S):
            response = await socket.receive()
        return CloseCode(response.data) if response.type is aiohttp.WSMsgType.CLOSE else None


@pytest.mark.parametrize(
    ("fields", "is_rejected"),
    [
        (DIRECTORY_FIELDS, False),
        ({**DIRECTORY_FIELDS, "incarnation_number": 8, "recent_incarnations": {7: "g", 8: "h"}}, False),
        ({**DIRECTORY_FIELDS, "directory_id": "d2"}, True),
        ({**DIRECTORY_FIELDS, "incarnation_number": 6, "recent_incarnations": {6: "f"}}, True),
        ({**DIRECTORY_FIELDS, "recent_incarnations": {6: "f", 7: "x"}}, True),
        ({**DIRECTORY_FIELDS, "incarnation_number": 8, "recent_incarnations": {7: "x", 8: "h"}}, True),
    ],
)
async def test_hello_is_accepted_only_from_registered_incarnation_or_its_successor(
    fields: dict[str, Any], is_rejected: bool
) -> None:
    """No earlier connection is needed, because the incarnation is registered in the log."""
    one = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS})
    one.network.set_peers({N2: UNREACHABLE_ADDRESS}, incarnations={N2: REGISTERED})
    async with running_peers(one):
        assert await try_hello(one, **fields) == (CloseCode.DATA_DIR_CONFLICT if is_rejected else None)


async def test_incarnation_learned_from_link_is_enforced_until_log_overrides_it() -> None:
    one = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS})
    one.network.set_peers({N2: UNREACHABLE_ADDRESS}, incarnations={N2: Incarnation("d1", 5, "e")})
    async with running_peers(one):
        assert await try_hello(one, **DIRECTORY_FIELDS) is None
        await until(lambda: one.lost_peers == [N2])
        assert (
            await try_hello(one, directory_id="d1", incarnation_number=6, recent_incarnations={6: "f"})
            is CloseCode.DATA_DIR_CONFLICT
        )
        assert (
            await try_hello(one, **{**DIRECTORY_FIELDS, "recent_incarnations": {6: "f", 7: "other"}})
            is CloseCode.DATA_DIR_CONFLICT
        )
        # The log says that the other of two copies is the member.
        one.network.set_peers({N2: UNREACHABLE_ADDRESS}, incarnations={N2: Incarnation("d1", 7, "other")})
        assert (
            await try_hello(one, **{**DIRECTORY_FIELDS, "recent_incarnations": {6: "f", 7: "other"}}) is None
        )


async def test_clone_of_running_member_is_rejected_once_original_reconnects() -> None:
    """A clone of a running member has the next incarnation number, and may be short-lived."""
    one = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS})
    one.network.set_peers({N2: UNREACHABLE_ADDRESS}, incarnations={N2: REGISTERED})
    copy = {"directory_id": "d1", "incarnation_number": 8, "recent_incarnations": {7: "g", 8: "copy"}}
    async with running_peers(one):
        assert await try_hello(one, **DIRECTORY_FIELDS) is None
        assert await try_hello(one, **copy) is None, "as after a restart"
        await until(
            lambda: (
                one.network._registry.get_known_peer_state(N2).last_connected_incarnation
                == Incarnation("d1", 8, "copy")
            )
        )
        assert await try_hello(one, **DIRECTORY_FIELDS) is None, "it lives"
        await until(
            lambda: one.network._registry.get_known_peer_state(N2).last_connected_incarnation == REGISTERED
        )
        assert await try_hello(one, **copy) is CloseCode.DATA_DIR_CONFLICT
        again = {
            "directory_id": "d1",
            "incarnation_number": 9,
            "recent_incarnations": {7: "g", 8: "copy", 9: "i"},
        }
        assert await try_hello(one, **again) is CloseCode.DATA_DIR_CONFLICT
        assert (
            await try_hello(
                one, directory_id="d1", incarnation_number=8, recent_incarnations={7: "g", 8: "h"}
            )
            is None
        )
        one.network.set_peers({N2: UNREACHABLE_ADDRESS}, incarnations={N2: Incarnation("d1", 8, "copy")})
        assert await try_hello(one, **copy) is None, "the log decides"


async def test_peer_missing_acknowledged_entries_is_rejected() -> None:
    """A copy of a running node has all its incarnations, so only the log reveals it."""
    one = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS})
    async with running_peers(one):
        assert await try_hello(one, **DIRECTORY_FIELDS, last_index=120) is None
        await until(lambda: one.lost_peers == [N2])
        one.acknowledged_index = 110
        later = {"directory_id": "d1", "incarnation_number": 8, "recent_incarnations": {7: "g", 8: "h"}}
        assert await try_hello(one, **later, last_index=109) is CloseCode.DATA_DIR_CONFLICT
        assert await try_hello(one, **later, last_index=110) is None


async def test_clone_does_not_displace_a_process_that_is_not_registered_yet() -> None:
    one = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS})
    clone = {"directory_id": "d1", "incarnation_number": 8, "recent_incarnations": {7: "g", 8: "h"}}
    older_copy = {"directory_id": "d1", "incarnation_number": 7, "recent_incarnations": {7: "x"}}
    async with running_peers(one):
        assert await try_hello(one, **DIRECTORY_FIELDS) is None
        assert await try_hello(one, **clone) is None, "it looks like a restart"
        assert await try_hello(one, **older_copy) is CloseCode.DATA_DIR_CONFLICT
        assert await try_hello(one, **DIRECTORY_FIELDS) is None
        assert await try_hello(one, **clone) is CloseCode.DATA_DIR_CONFLICT


async def test_connected_clone_is_rejected_once_other_incarnation_is_registered() -> None:
    one = RecordingPeer("n1", {})
    two = RecordingPeer(
        "n2",
        {"n1": UNREACHABLE_ADDRESS},
        directory_id="d1",
        incarnation_number=7,
        recent_incarnations={7: "x"},
    )
    async with running_peers(two), running_peers(one):
        one.set_peers(two)
        two.set_peers(one)
        await until(lambda: one.is_connected() and two.is_connected())
        one.network.set_peers({N2: two.address}, incarnations={N2: REGISTERED})
        await until(lambda: N1 in two.network.get_rejections())
        code, reason = two.network.get_rejections()[N1]
        assert code is CloseCode.DATA_DIR_CONFLICT
        assert "started from a copy" in reason
        one.network.set_peers({N2: two.address}, incarnations={N2: Incarnation("d1", 7, "x")})
        await until(lambda: not two.network.get_rejections())


async def test_rejected_node_does_not_log_repeated_connections_from_peer() -> None:
    """A rejected node may run for days, and its peers retry every second."""
    one = RecordingPeer("n1", {})
    two = RecordingPeer(
        "n2",
        {"n1": UNREACHABLE_ADDRESS},
        directory_id="d1",
        incarnation_number=7,
        recent_incarnations={7: "x"},
    )
    async with running_peers(two), running_peers(one):
        one.network.set_peers({N2: two.address}, incarnations={N2: REGISTERED})
        two.set_peers(one)
        await until(lambda: N1 in two.network.get_rejections())
        change_count = len(two.link_changes)
        with capture_logs() as lines:
            await until(lambda: len(two.link_changes) >= change_count + 10)
        assert [
            line for line in lines if line.get("peer") == "n1" and line["event"].startswith("Peer ")
        ] == []
