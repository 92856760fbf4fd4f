"""A harness for a driver with a real replica, ``n1``.

The test completes the disk writes, inspects the outgoing messages, and supplies the peers' messages.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from raftkv.base.metrics import NodeMetrics
from raftkv.consensus import ConsensusNode, Log
from raftkv.consensus.election import RaftElection
from raftkv.consensus.messages import (
    AppendEntries,
    AppendEntriesReply,
    Envelope,
    HeartbeatReply,
    Message,
    PreVoteReply,
    RequestVoteReply,
)
from raftkv.consensus.messages import Heartbeat as HeartbeatMessage
from raftkv.consensus.ready import Ready
from raftkv.consensus.types import Entry, EntryKind, Index, Membership, NodeId, RaftLimits, StorageWrite, Term
from raftkv.replica.replica import Replica
from raftkv.server.driver import Driver
from raftkv.state_machine.engine.machine import KvMachine
from tests.support.virtual_time import advance, deadline_after, settle
from tools.harness.encoded import encode_put

N1 = NodeId("n1")
Heartbeat = HeartbeatMessage


class CountingReplica(Replica):
    turns = 0

    def take_ready(self) -> Ready:
        self.turns += 1
        return super().take_ready()


class DriverHarness:
    """A driver with fake storage and transport.

    ``events`` records the driver's I/O in order: "write" for a disk write, or the message that it sent.
    """

    def __init__(
        self, *voters: str, limits: RaftLimits = RaftLimits(), election: type[RaftElection] = RaftElection
    ) -> None:
        loop = asyncio.get_running_loop()
        self.events: list[Any] = []
        self.fatal_errors: list[BaseException] = []
        self.pending_writes: deque[tuple[StorageWrite, Callable[[], None]]] = deque()
        self.machine = KvMachine()
        node = ConsensusNode(
            N1,
            Membership.from_voters(*voters),
            uniform=lambda low, _: low,
            now_ms=loop.time() * 1000,
            log=Log(),
            limits=limits,
            election=election,
        )
        self.replica = CountingReplica(node, self.machine, incarnation=1)
        self.metrics = NodeMetrics()
        self.driver = Driver(
            self.replica, self, self, on_fatal=self.fatal_errors.append, metrics=self.metrics
        )
        self.driver.start()

    # -- ports.Storage and ports.Transport -------------------------------------------------------------------

    def write(self, write: StorageWrite, on_durable: Callable[[], None]) -> None:
        self.events.append("write")
        self.pending_writes.append((write, on_durable))

    def send(self, envelopes: Sequence[Envelope]) -> None:
        self.events += (envelope.message for envelope in envelopes)

    # -- Actions ---------------------------------------------------------------------------------------------

    async def complete_writes(self, writes: int = 1) -> None:
        """Report the oldest ``writes`` pending writes as durable."""
        for _ in range(writes):
            self.pending_writes.popleft()[1]()
        await settle()

    async def receive(self, sender: str, *messages: Message, term: int = 1) -> None:
        envelopes = [Envelope(NodeId(sender), N1, Term(term), message) for message in messages]
        self.driver.on_envelopes(envelopes)
        await settle()

    async def become_leader(self) -> None:
        """Become the leader of three nodes in term 1, with all writes durable and the no-op committed."""
        await advance(301)
        await self.receive("n2", PreVoteReply(Term(1), granted=True), term=0)
        await self.complete_writes()
        await self.receive("n2", RequestVoteReply(granted=True))
        await self.complete_writes()
        for follower in ("n2", "n3"):
            await self.receive(follower, AppendEntriesReply(Index(1)), HeartbeatReply(1))
        assert self.is_leader
        self.events.clear()

    @property
    def is_leader(self) -> bool:
        return self.replica.node.leader == N1

    def put(self, key: bytes = b"k", timeout_ms: float = 5000) -> asyncio.Future[Any]:
        return self.driver.propose(encode_put(key, b"v"), deadline_after(timeout_ms))

    # -- Inspection ------------------------------------------------------------------------------------------

    def get_sent_messages(self, *kinds: type[Message]) -> list[Message]:
        return [event for event in self.events if isinstance(event, kinds)]


def make_entry(index: int, term: int = 1) -> Entry:
    return Entry(Index(index), Term(term), EntryKind.NOOP, 0, b"")


def make_append_entries(first: int, last: int, *, commit: int = 0) -> AppendEntries:
    """Build a message with entries ``first`` through ``last``, for a log whose entries all have term 1."""
    entries = tuple(make_entry(index) for index in range(first, last + 1))
    return AppendEntries(Index(first - 1), Term(int(first > 1)), entries, Index(commit))


def get_outcome(ticket: asyncio.Future[Any]) -> Any:
    """Return the result or exception of ``ticket``, or None if it is pending."""
    if not ticket.done():
        return None
    return ticket.exception() or ticket.result()
