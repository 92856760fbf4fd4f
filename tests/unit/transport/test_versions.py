"""Tests for links between nodes with different protocol versions."""

from __future__ import annotations

from raftkv.consensus.messages import (
    AckEpoch,
    FollowerInfo,
    LeaderInfo,
    Notification,
    RequestVote,
    RequestVoteReply,
    Vote,
)
from raftkv.consensus.types import Index, NodeId, Term
from raftkv.transport.limits import LinkLimits
from raftkv.transport.queue import SendQueue
from tests.support.transport.nodes import UNREACHABLE_ADDRESS, RecordingPeer, make_envelope, running_peers
from tools.harness.waiting import until

ZAB_MESSAGES = [
    Notification(1, Vote(Term(1), Index(1), NodeId("n1"))),
    FollowerInfo(1, Term(1)),
    LeaderInfo(Index(1), Term(1), transfer=False),
    AckEpoch(granted=True, last_log_index=Index(1), last_log_term=Term(1)),
]
RAFT_MESSAGES = [RequestVote(Index(1), Term(1), transfer=False), RequestVoteReply(granted=True)]


async def test_zab_messages_are_sent_only_while_peer_supports_version_8() -> None:
    one = RecordingPeer("n1", {"n2": UNREACHABLE_ADDRESS}, version=7, max_version=8)
    messages = ZAB_MESSAGES + RAFT_MESSAGES

    async def send_to_restarted_peer(max_version: int) -> list[object]:
        two = RecordingPeer("n2", {"n1": one.address}, version=7, max_version=max_version)
        async with running_peers(two):
            one.move_peer("n2", two.address)
            await until(one.is_connected)
            one.network.send([make_envelope("n1", "n2", message=message) for message in messages])
            await until(lambda: bool(two.envelopes))
        await until(lambda: not one.is_connected())
        return [envelope.message for envelope in two.envelopes]

    async with running_peers(one):
        assert await send_to_restarted_peer(8) == messages
        assert await send_to_restarted_peer(7) == RAFT_MESSAGES
        assert await send_to_restarted_peer(8) == messages


def test_queued_zab_message_does_not_reach_downgraded_peer() -> None:
    queue = SendQueue(NodeId("n2"), LinkLimits())
    queue.open(8)
    queue.push(make_envelope("n1", "n2", message=ZAB_MESSAGES[0]))
    queue.close()
    queue.push(make_envelope("n1", "n2", message=ZAB_MESSAGES[1]))
    queue.open(7)
    assert queue.pop_frame() is None
