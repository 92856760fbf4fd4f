"""Tests for PeerNetwork: message delivery, peer status, loss detection and reconnection."""

import asyncio

import aiohttp
import pytest
from aiohttp import web

from raftkv.consensus.messages import AppendEntries
from raftkv.consensus.types import Entry, EntryKind, Index, NodeId, Term
from raftkv.replica.interfaces import Transport
from raftkv.transport.limits import LinkLimits
from tests.support.logs import capture_logs
from tests.support.transport.nodes import (
    FAST_RETRY_LIMITS,
    UNREACHABLE_ADDRESS,
    RecordingPeer,
    make_envelope,
    make_peer_pair,
    perform_handshake,
    raw_link,
    receive_message,
    running_peers,
    silent_server,
)
from tests.support.virtual_time import MemoryLoop, advance
from tools.harness.waiting import until

N1 = NodeId("n1")
N2 = NodeId("n2")


async def test_messages_are_delivered_in_order_in_both_directions() -> None:
    one, two = make_peer_pair()
    async with running_peers(one, two):
        await until(lambda: one.is_connected() and two.is_connected())
        for number in range(1000):
            one.network.send([make_envelope("n1", "n2", number)])
            two.network.send([make_envelope("n2", "n1", 1000 + number)])
            if number % 7 == 0:
                await asyncio.sleep(0)
        await until(lambda: len(one.numbers) == len(two.numbers) == 1000)
        assert two.numbers == list(range(1000))
        assert one.numbers == list(range(1000, 2000))
        assert one.network.count_dropped_messages() == {N2: 0}


async def test_messages_sent_together_share_one_frame() -> None:
    one, two = make_peer_pair()
    async with running_peers(one, two):
        await until(one.is_connected)
        one.network.send([make_envelope("n1", "n2", number) for number in (1, 2, 3)])
        await until(lambda: two.numbers == [1, 2, 3])
        assert len(two.frames) == 1


async def test_large_messages_arrive_intact_in_separate_frames() -> None:
    limits = LinkLimits(target_frame_bytes=1 << 20, backoff_min_ms=5)
    one, two = make_peer_pair(limits=limits)
    entries = [Entry(Index(1), Term(1), EntryKind.BATCH, 0, bytes([fill]) * 700_000) for fill in range(6)]
    sent = [
        make_envelope("n1", "n2", message=AppendEntries(Index(0), Term(0), (entry,), Index(0)))
        for entry in entries
    ]
    async with running_peers(one, two):
        await until(one.is_connected)
        one.network.send(sent)
        await until(lambda: len(two.envelopes) == 6)
        assert two.envelopes == sent
        assert len(two.frames) == 6


async def test_messages_are_routed_to_their_addressed_peers() -> None:
    names = ("n1", "n2", "n3")
    nodes = [
        RecordingPeer(name, {other: UNREACHABLE_ADDRESS for other in names if other != name})
        for name in names
    ]
    async with running_peers(*nodes):
        await until(lambda: all(node.is_connected() for node in nodes))
        nodes[0].network.send([make_envelope("n1", "n3", 3), make_envelope("n1", "n2", 2)])
        await until(lambda: nodes[1].numbers == [2] and nodes[2].numbers == [3])
        assert [view.node for view in nodes[1].network.get_peer_views()] == ["n1", "n3"]


async def test_peer_view_shows_addresses_and_latest_published_status() -> None:
    one, two = make_peer_pair()
    async with running_peers(one, two):
        before = one.network.get_peer_views()[0]
        assert (before.connected, before.client_url, before.status, before.status_age_ms) == (
            False,
            None,
            None,
            None,
        )
        two.network.publish_status({"role": "follower"})
        await until(lambda: one.is_connected() and one.network.get_peer_views()[0].status is not None)
        view = one.network.get_peer_views()[0]
        assert (view.node, view.address, view.client_url) == ("n2", two.address, "http://n2:8001")
        assert view.status == {"role": "follower"}
        assert view.status_age_ms is not None
        assert view.status_age_ms >= 0
        two.network.publish_status({"role": "candidate"})
        two.network.publish_status({"role": "leader", "peers": [1, None]})
        await until(lambda: one.network.get_peer_views()[0].status == {"role": "leader", "peers": [1, None]})


async def test_latest_status_is_resent_to_restarted_peer() -> None:
    one, two = make_peer_pair()
    async with running_peers(one, two):
        one.network.publish_status({"run": 1})
        await until(lambda: two.network.get_peer_views()[0].status == {"run": 1})
        await two.network.close()
        restarted = RecordingPeer("n2", {"n1": one.address}, port=two.port, incarnation_number=2)
        async with running_peers(restarted):
            await until(lambda: restarted.network.get_peer_views()[0].status == {"run": 1})


async def test_stopped_peer_is_reported_lost_once_per_stop_and_reconnects_after_restart() -> None:
    one, two = make_peer_pair()
    async with running_peers(one, two):
        await until(lambda: one.is_connected() and two.is_connected())
        one.link_changes.clear()
        await two.network.close()
        await until(
            lambda: ("n2", "in", False) in one.link_changes and ("n2", "out", False) in one.link_changes
        )
        assert one.lost_peers == [N2]
        assert two.lost_peers == []  # a local shutdown isn't a lost peer
        one.network.send([make_envelope("n1", "n2", 1)])  # dropped, not queued
        assert one.network.count_dropped_messages() == {N2: 1}
        restarted = RecordingPeer("n2", {"n1": one.address}, port=two.port, incarnation_number=2)
        async with running_peers(restarted):
            await until(lambda: one.is_connected() and restarted.is_connected())
            one.network.send([make_envelope("n1", "n2", 2)])
            await until(lambda: restarted.numbers == [2])
            assert one.lost_peers == [N2]
        await until(lambda: one.lost_peers == [N2, N2])
        links = [("n2", "out", False), ("n2", "out", True), ("n2", "out", False)]
        await until(lambda: [change for change in one.link_changes if change[1] == "out"] == links)


async def test_failing_connection_attempts_are_logged_once_and_report_no_lost_peer(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with capture_logs() as lines:
        one = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS})
        async with running_peers(one):
            link = one.network._outgoing_links[N2]
            attempts: list[float] = []
            next_s = link._backoff.next_delay_s

            def record_attempt() -> float:
                attempts.append(next_s())
                return 0.0

            monkeypatch.setattr(link._backoff, "next_delay_s", record_attempt)
            await until(lambda: len(attempts) >= 10)
    assert one.lost_peers == []
    assert one.link_changes == []
    assert [line["event"] for line in lines] == ["Connection to peer failed, retrying"]
    assert attempts[0] <= 0.005 < attempts[-1] <= 0.040


async def test_incoming_link_interrupts_reconnect_backoff() -> None:
    """An incoming link shows that the peer has restarted."""
    patient = LinkLimits(backoff_min_ms=3_600_000, backoff_max_ms=3_600_000)
    one = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS}, limits=patient)
    with capture_logs() as lines:
        async with running_peers(one):
            await until(lambda: lines)  # the first attempt has failed
            two = RecordingPeer("n2", {"n1": one.address})
            async with running_peers(two):
                one.network._registry._peers[N2].address = two.address
                await until(one.is_connected)


async def test_incoming_link_restarts_hanging_connection_attempt() -> None:
    """An incoming link shows that the partition has healed."""
    async with silent_server() as address:
        patient = LinkLimits(connect_timeout_ms=3_600_000)
        one = RecordingPeer("n1", {"n2": address}, limits=patient)
        async with running_peers(one):
            link = one.network._outgoing_links[N2]
            await until(lambda: link._connect_timeout is not None)
            await advance(1000)
            two = RecordingPeer("n2", {"n1": one.address})
            async with running_peers(two):
                one.network._registry._peers[N2].address = two.address
                await until(one.is_connected)


async def test_peer_is_reported_lost_when_pings_go_unanswered(loop: MemoryLoop) -> None:
    """As after SIGSTOP, its connections stay open, but nothing answers the pings."""
    limits = LinkLimits()
    one, two = make_peer_pair(limits=limits)
    async with running_peers(one, two):
        await until(lambda: one.is_connected() and two.is_connected())
        await advance(60_000)
        assert one.lost_peers == []
        ports = [str(one.port), str(two.port)]
        loop.sockets.partition_counts.update(ports)
        await advance(1.5 * limits.ping_interval_ms + 10)
        assert {("n2", "in", False), ("n2", "out", False)} <= set(one.link_changes)
        assert one.lost_peers == [N2]
        for port in ports:
            loop.sockets.heal_partition(port)
        await until(one.is_connected)


async def test_close_succeeds_before_start_and_while_connecting() -> None:
    never = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS})
    await never.network.close()
    async with silent_server() as address:
        one = RecordingPeer("n1", {"n2": address})
        async with running_peers(one):
            await until(lambda: one.network._outgoing_links[N2]._connect_timeout is not None)


async def test_message_handler_exception_is_reported_and_closes_link(monkeypatch: pytest.MonkeyPatch) -> None:
    reported: list[object] = []
    asyncio.get_running_loop().set_exception_handler(
        lambda loop, context: reported.append(context["exception"])
    )
    one, two = make_peer_pair()
    fault = RuntimeError("invariant broken")

    def fail(envelopes: object) -> None:
        raise fault

    monkeypatch.setattr(one.network._listener, "_on_envelopes", fail)
    async with running_peers(one, two):
        await until(lambda: one.is_connected() and two.is_connected())
        two.network.send([make_envelope("n2", "n1")])
        await until(lambda: reported)
        assert reported == [fault]
        await until(lambda: two.lost_peers == [N1])
        await until(two.is_connected)  # the node keeps serving


async def test_failure_to_send_pong_is_treated_as_lost_connection(monkeypatch: pytest.MonkeyPatch) -> None:
    """aiohttp responds to pings automatically, and raises if the connection is closing."""
    reported: list[object] = []
    asyncio.get_running_loop().set_exception_handler(lambda loop, context: reported.append(context))

    async def pong(self: web.WebSocketResponse, message: bytes = b"") -> None:
        raise aiohttp.ClientConnectionResetError("Cannot write to closing transport")

    monkeypatch.setattr(web.WebSocketResponse, "pong", pong)
    one = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS})
    with capture_logs() as logs:
        async with running_peers(one), raw_link(one) as socket:
            await perform_handshake(socket)
            await socket.ping()
            await until(lambda: one.lost_peers == [N2])
    assert [log["reason"] for log in logs if log["event"] == "Peer disconnected"] == ["connection lost"]
    assert reported == []


async def test_new_link_replaces_old_link_without_reporting_lost_peer() -> None:
    one = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS})
    async with running_peers(one), raw_link(one) as first, raw_link(one) as second:
        await perform_handshake(first)
        await perform_handshake(second)
        message = await receive_message(first)
        assert message.type.name in {"CLOSED", "ERROR"}
        assert one.lost_peers == []
        assert one.link_changes == [("n2", "in", True)]


async def test_link_from_new_incarnation_reports_peer_as_lost() -> None:
    """After a power failure, the old connection is never closed."""
    one = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS})
    async with running_peers(one), raw_link(one) as first, raw_link(one) as second:
        await perform_handshake(first)
        await perform_handshake(second, incarnation_number=2)
        await until(lambda: len(one.link_changes) == 3)
        assert one.lost_peers == [N2]
        assert one.link_changes == [("n2", "in", True), ("n2", "in", False), ("n2", "in", True)]


async def test_wiped_peer_with_same_incarnation_number_is_reported_as_lost() -> None:
    node = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS})
    async with running_peers(node), raw_link(node) as first, raw_link(node) as second:
        await perform_handshake(first, directory_id="original")
        await perform_handshake(second, directory_id="emptied")
        await until(lambda: len(node.link_changes) == 3)
        assert node.lost_peers == [N2]


async def test_constructor_rejects_local_node_as_peer() -> None:
    # mypy checks that PeerNetwork implements Transport.
    transport: Transport = RecordingPeer("n1", {}).network
    assert transport
    with pytest.raises(ValueError, match="own peer"):
        RecordingPeer("n1", {"n1": UNREACHABLE_ADDRESS}, limits=FAST_RETRY_LIMITS)
