"""Tests for the bulk connection, which carries large messages independently of the main link."""

import asyncio

import pytest

from raftkv.consensus.messages import Envelope, Propose
from raftkv.consensus.types import NodeId, Term
from raftkv.transport.hello import AuxiliaryLink
from tests.support.logs import capture_logs
from tests.support.transport.nodes import (
    UNREACHABLE_ADDRESS,
    RecordingPeer,
    make_envelope,
    make_peer_pair,
    running_peers,
)
from tests.support.transport.relay import relayed
from tests.support.virtual_time import advance
from tools.harness.waiting import until

N1 = NodeId("n1")
N2 = NodeId("n2")
BULK_PATH = AuxiliaryLink.BULK.value


def bulk_envelope(size: int) -> Envelope:
    return Envelope(N1, N2, Term(1), Propose((b"x" * size,)), bulk=True)


def received_sizes(node: RecordingPeer) -> list[int]:
    """Return the sizes of the bulk messages that ``node`` has received."""
    return [
        len(delivered.message.batches[0])
        for delivered in node.envelopes
        if isinstance(delivered.message, Propose)
    ]


async def test_small_messages_are_not_blocked_by_stalled_large_message() -> None:
    sender = RecordingPeer("n1", {})
    receiver = RecordingPeer("n2", {"n1": UNREACHABLE_ADDRESS})
    async with running_peers(receiver, sender), relayed(receiver, BULK_PATH) as relay:
        sender.network.set_peers({N2: relay.address})
        await until(lambda: sender.bulk_up)
        sender.network.send([bulk_envelope(4 << 20)])
        for number in range(100):
            sender.network.send([make_envelope("n1", "n2", number)])
            await until(lambda number=number: number in receiver.numbers)  # type: ignore[misc]
        assert received_sizes(receiver) == []
        relay.is_open.set()
        await until(lambda: received_sizes(receiver) == [4 << 20])


async def test_idle_or_slow_connection_stays_open() -> None:
    sender = RecordingPeer("n1", {})
    receiver = RecordingPeer("n2", {"n1": UNREACHABLE_ADDRESS})
    async with running_peers(receiver, sender), relayed(receiver, BULK_PATH) as relay:
        relay.is_open.set()
        sender.network.set_peers({N2: relay.address})
        await until(lambda: sender.bulk_up)
        for _ in range(5):
            bytes_before = relay.received_bytes
            await advance(6_000)
            assert relay.received_bytes > bytes_before

        # One message takes more than a minute.
        relay.throttle = lambda: asyncio.sleep(0.25)
        sender.network.send([bulk_envelope(1 << 20)])
        await advance(60_000)
        assert received_sizes(receiver) == []
        await until(lambda: received_sizes(receiver) == [1 << 20])
        assert sender.bulk_up == [N2]


@pytest.mark.parametrize("drops_replies", [True, False])
async def test_connection_that_stalls_beyond_a_proxy_is_replaced(drops_replies: bool) -> None:
    sender = RecordingPeer("n1", {})
    receiver = RecordingPeer("n2", {"n1": UNREACHABLE_ADDRESS})
    async with running_peers(receiver, sender), relayed(receiver, BULK_PATH) as relay:
        relay.is_open.set()
        sender.network.set_peers({N2: relay.address})
        await until(lambda: sender.bulk_up)
        relay.black_holes.add(relay.upstream[0])
        if drops_replies:
            relay.black_holes.add(relay.downstream[0])
        with capture_logs() as lines:
            sender.network.send([bulk_envelope(300_000)])
            await advance(15_000)
        assert sender.bulk_up == [N2, N2]
        assert (sender.lost_peers, receiver.lost_peers) == ([], [])
        sender.network.send([bulk_envelope(100_000)])
        await until(lambda: received_sizes(receiver) == [100_000])
    warned_of = {line["peer"] for line in lines if line["event"] == "Bulk connection stalled, replacing it"}
    assert warned_of == ({N1, N2} if drops_replies else {N1})


async def test_large_messages_arrive_in_order() -> None:
    sender, receiver = make_peer_pair()
    async with running_peers(sender, receiver):
        await until(lambda: sender.bulk_up)
        sizes = [300_000 - number for number in range(20)]
        sender.network.send([bulk_envelope(size) for size in sizes])
        await until(lambda: len(received_sizes(receiver)) == len(sizes))
        assert received_sizes(receiver) == sizes


async def test_broken_connection_for_large_messages_reconnects_without_reporting_peer_lost() -> None:
    sender = RecordingPeer("n1", {})
    receiver = RecordingPeer("n2", {"n1": UNREACHABLE_ADDRESS})
    async with running_peers(receiver, sender), relayed(receiver, BULK_PATH) as relay:
        relay.is_open.set()
        sender.network.set_peers({N2: relay.address})
        await until(lambda: sender.bulk_up)
        relay.downstream[0].transport.abort()
        await until(lambda: len(sender.bulk_up) == 2)
        sender.network.send([bulk_envelope(100_000)])
        await until(lambda: received_sizes(receiver) == [100_000])
        assert (sender.lost_peers, receiver.lost_peers) == ([], [])


async def test_connection_for_large_messages_is_reopened_when_main_connection_breaks() -> None:
    """The receiver must also drop the old connection, because a dead peer never closes it."""
    sender, receiver = make_peer_pair()
    async with running_peers(sender, receiver):
        await until(lambda: sender.bulk_up and receiver.network._listener._auxiliary_links)
        link = receiver.network._listener._main_links[N1]
        assert link.request.transport is not None
        link.request.transport.abort()
        await until(lambda: len(sender.bulk_up) == 2)
        assert (N1, AuxiliaryLink.BULK) in receiver.network._listener._auxiliary_links
