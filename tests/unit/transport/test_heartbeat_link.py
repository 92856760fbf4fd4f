"""Tests for the heartbeat link, which carries copies of heartbeats and their replies."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass

import pytest

from raftkv.consensus.messages import AppendEntries, Heartbeat, HeartbeatReply, LeaseGrant, Message, Propose
from raftkv.consensus.types import Index, NodeId, Term
from raftkv.transport.heartbeat_copies import MIN_COPY_INTERVAL_MS
from raftkv.transport.hello import LINK_PATH, AuxiliaryLink
from raftkv.transport.limits import LinkLimits
from raftkv.transport.wire.codec import encode_envelopes
from tests.support.transport.nodes import (
    UNREACHABLE_ADDRESS,
    RecordingPeer,
    make_envelope,
    make_peer_pair,
    perform_handshake,
    raw_link,
    running_peers,
)
from tests.support.transport.relay import Relay, relayed
from tests.support.virtual_time import advance
from tools.harness.waiting import until

N1 = NodeId("n1")
N2 = NodeId("n2")
HEARTBEAT_PATH = AuxiliaryLink.HEARTBEAT.value
HEARTBEAT = Heartbeat(Index(0), Index(0), round=1)
PROBE = AppendEntries(Index(1), Term(1), (), Index(0))
WRITE = Propose((bytes(60_000),))


@dataclass
class RelayedPair:
    sender: RecordingPeer
    receiver: RecordingPeer
    relay: Relay

    async def send(self, *messages: Message, wait_ms: float = 50) -> list[Message]:
        """Send ``messages`` in one turn, and return all messages that arrive within ``wait_ms``."""
        self.receiver.frames.clear()
        self.sender.network.send([make_envelope("n1", "n2", message=message) for message in messages])
        await advance(wait_ms)
        return [envelope.message for envelope in self.receiver.envelopes]


@asynccontextmanager
async def relayed_pair(path: str) -> AsyncIterator[RelayedPair]:
    """Connect two peers with the default timeouts, through a relay that disturbs the link at ``path``."""
    limits = LinkLimits()
    sender = RecordingPeer("n1", {}, limits=limits)
    receiver = RecordingPeer("n2", {"n1": UNREACHABLE_ADDRESS}, limits=limits)
    async with running_peers(receiver, sender), relayed(receiver, path) as relay:
        sender.network.set_peers({N2: relay.address})
        await advance(100)
        yield RelayedPair(sender, receiver, relay)


@pytest.mark.parametrize("copied", [[HEARTBEAT], [LeaseGrant(1, 200), HeartbeatReply(1)]])
async def test_only_copies_overtake_stalled_entries(copied: list[Message]) -> None:
    async with relayed_pair(LINK_PATH) as pair:
        assert await pair.send(WRITE, *copied, PROBE) == copied
        pair.relay.is_open.set()
        assert await pair.send() == [WRITE, *copied, PROBE]


async def test_frequent_heartbeats_are_copied_once_per_interval() -> None:
    async with relayed_pair(LINK_PATH) as pair:
        counts = [len(await pair.send(HEARTBEAT, wait_ms=0.4 * MIN_COPY_INTERVAL_MS)) for _ in range(6)]
        assert counts == [2, 1, 1, 2, 1, 1]


async def test_stalled_heartbeat_link_loses_no_heartbeat_and_is_replaced() -> None:
    async with relayed_pair(HEARTBEAT_PATH) as pair:
        pair.relay.black_holes.update(pair.relay.upstream, pair.relay.downstream)
        assert await pair.send(HEARTBEAT, wait_ms=15_000) == [HEARTBEAT]
        assert await pair.send(HEARTBEAT) == [HEARTBEAT, HEARTBEAT]
        assert pair.sender.lost_peers == pair.receiver.lost_peers == []
        assert pair.sender.bulk_up == [N2]


@pytest.mark.parametrize("drops_replies", [False, True])
async def test_stalled_main_link_is_replaced_although_heartbeats_arrive(drops_replies: bool) -> None:
    async with relayed_pair(LINK_PATH) as pair:
        pair.relay.black_holes.update(pair.relay.upstream)
        if drops_replies:
            pair.relay.black_holes.update(pair.relay.downstream)
        assert await pair.send(HEARTBEAT, PROBE) == [HEARTBEAT]
        for _ in range(20):
            await pair.send(HEARTBEAT, wait_ms=200)
        assert pair.sender.lost_peers == [N2]
        assert await pair.send(PROBE) == [PROBE]


async def test_copies_end_in_time_for_election_before_stalled_main_link_is_replaced() -> None:
    async with relayed_pair(LINK_PATH) as pair:
        await advance(5_000)
        await pair.send(PROBE)
        await pair.send(WRITE, wait_ms=1_800)
        assert await pair.send(HEARTBEAT, wait_ms=300) == [HEARTBEAT]
        assert await pair.send(HEARTBEAT, wait_ms=600) == []
        assert pair.receiver.lost_peers == []


async def test_copies_do_not_hide_main_link_that_stalls_again() -> None:
    """Otherwise, followers whose links time out at different moments would never replace the leader."""
    async with relayed_pair(LINK_PATH) as pair:
        assert await pair.send(WRITE, HEARTBEAT, wait_ms=4_000) == [HEARTBEAT]
        assert await pair.send(PROBE) == [PROBE]
        assert await pair.send(WRITE, HEARTBEAT, wait_ms=2_000) == []
        assert await pair.send(HEARTBEAT) == []

        pair.relay.is_open.set()
        await advance(5_000)
        assert await pair.send(HEARTBEAT) == [HEARTBEAT, HEARTBEAT]


async def test_slow_entries_do_not_break_main_link() -> None:
    """A ping would wait behind the entries for longer than its timeout."""
    async with relayed_pair(LINK_PATH) as pair:
        pair.relay.throttle = lambda: asyncio.sleep(0.3)
        pair.relay.is_open.set()
        assert await pair.send(WRITE, wait_ms=6_000) == [WRITE]
        assert pair.sender.lost_peers == pair.receiver.lost_peers == []


async def test_copy_is_dropped_once_peer_is_reported_lost() -> None:
    """The connections of a killed leader close in any order. Here, the follower's own link is first."""
    leader, follower = make_peer_pair()
    async with running_peers(leader, follower):
        await advance(100)
        await follower.network._outgoing_links[N1].close()
        assert follower.lost_peers == [N1]
        sender = leader.network._outgoing_links[N2]._heartbeat_sender
        sender.queue.push(make_envelope("n1", "n2", message=HEARTBEAT))
        sender.flush()
        await advance(100)
        assert sender.queue.dropped_messages == 0
        assert follower.envelopes == []


async def test_copy_from_replaced_process_is_dropped() -> None:
    node = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS})
    frame = encode_envelopes([make_envelope("n2", "n1", message=HEARTBEAT)])
    async with (
        running_peers(node),
        raw_link(node) as old_main,
        raw_link(node, HEARTBEAT_PATH) as copies,
        raw_link(node) as new_main,
    ):
        await perform_handshake(old_main)
        await perform_handshake(copies)
        await copies.send_bytes(frame)
        await until(lambda: node.envelopes)
        await perform_handshake(new_main, incarnation_number=2)
        await copies.send_bytes(frame)
        await advance(100)
        assert len(node.envelopes) == 1
