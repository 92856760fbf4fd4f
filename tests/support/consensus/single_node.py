"""A harness for one consensus node, in which the test acts as the peers, the clock and the disk."""

from collections.abc import Sequence

from raftkv.consensus import ConsensusNode, Envelope, Log, Ready
from raftkv.consensus.messages import (
    AppendEntries,
    AppendEntriesReply,
    HeartbeatReply,
    Message,
    PreVoteReply,
    RequestVoteReply,
)
from raftkv.consensus.roles import Candidate, Leader, PreCandidate
from raftkv.consensus.types import (
    DurableCommit,
    Entry,
    HardState,
    Index,
    Membership,
    NodeId,
    RaftLimits,
    RaftTiming,
    Term,
)
from tests.support.consensus.harness import entries

LOCAL_ID = NodeId("n1")


class NodeHarness:
    """Node ``n1`` in a cluster of ``size`` nodes. ``log`` lists the terms of its entries, from index 1.

    Each input method returns the messages that the node sent as a result. ``ready`` is the latest ``Ready``.
    """

    def __init__(
        self,
        size: int = 3,
        *,
        term: int = 0,
        vote: str | None = None,
        log: Sequence[int] = (),
        limits: RaftLimits = RaftLimits(),
        timing: RaftTiming = RaftTiming(),
        instant_disk: bool = True,
        avoids_leadership: bool = False,
        stored_commit: DurableCommit | None = None,
    ) -> None:
        self.names = [f"n{i}" for i in range(1, size + 1)]
        self.peers = self.names[1:]
        self.instant_disk = instant_disk
        self.pending_writes: list[Ready] = []
        self.applied: list[Entry] = []
        self.node = ConsensusNode(
            LOCAL_ID,
            Membership.from_voters(*self.names),
            uniform=lambda low, high: low,
            now_ms=0.0,
            hard_state=HardState(Term(max([term, *log])), NodeId(vote) if vote else None),
            log=Log(entries(*log)),
            timing=timing,
            limits=limits,
            avoids_leadership=avoids_leadership,
            stored_commit=stored_commit,
        )
        self.now_ms = 0.0
        self.ready = self.node.take_ready()

    def end_turn(self) -> list[Envelope]:
        ready = self.ready = self.node.take_ready()
        self.applied += ready.committed
        sent = list(ready.messages)
        if self.instant_disk:
            sent += ready.messages_after_persist
            if ready.write is not None:
                self.node.on_persisted(ready.write_id)
                sent += self.end_turn()
                self.ready = ready
        elif ready.write is not None or self.pending_writes:
            self.pending_writes.append(ready)
        else:
            sent += ready.messages_after_persist
        return sent

    def complete_write(self) -> list[Envelope]:
        """Complete the oldest pending write, or release the oldest messages that were queued behind one."""
        ready = self.pending_writes.pop(0)
        if ready.write is not None:
            self.node.on_persisted(ready.write_id)
        return [*ready.messages_after_persist, *self.end_turn()]

    def receive(self, sender: str, message: Message, term: int | None = None) -> list[Envelope]:
        message_term = self.node.current_term if term is None else Term(term)
        self.node.step(Envelope(NodeId(sender), LOCAL_ID, message_term, message))
        return self.end_turn()

    def wait(self, ms: float) -> list[Envelope]:
        self.now_ms += ms
        self.node.tick(self.now_ms)
        return self.end_turn()

    def time_out(self) -> list[Envelope]:
        """Advance time to the election timeout."""
        self.now_ms = max(self.now_ms, self.node.tick_due_at_ms)
        return self.wait(0)

    def become_candidate(self) -> list[Envelope]:
        """Make the node a candidate in the next term, by granting it a majority of pre-votes."""
        if self.peers:
            self.time_out()
            assert isinstance(self.node.role, PreCandidate)
        for peer in self.peers[: len(self.names) // 2 - 1]:
            self.grant_pre_vote(peer)
        sent = self.grant_pre_vote(self.peers[-1]) if self.peers else self.time_out()
        assert isinstance(self.node.role, Candidate | Leader)
        return sent

    def grant_pre_vote(self, peer: str) -> list[Envelope]:
        return self.receive(peer, PreVoteReply(Term(self.node.current_term + 1), granted=True))

    def become_leader(self) -> list[Envelope]:
        """Make the node leader in the next term. Return the messages sent after the deciding vote."""
        sent = self.become_candidate()
        for peer in self.peers[: len(self.names) // 2]:
            sent = self.receive(peer, RequestVoteReply(granted=True))
        assert isinstance(self.node.role, Leader)
        return sent

    def acknowledge(self, peer: str, match: int) -> list[Envelope]:
        return self.receive(peer, AppendEntriesReply(Index(match)))

    def receive_heartbeat_replies(self) -> None:
        """Deliver a heartbeat reply from every peer."""
        assert isinstance(self.node.role, Leader)
        for peer in self.peers:
            self.receive(peer, HeartbeatReply(0))

    @property
    def leader_role(self) -> Leader:
        assert isinstance(self.node.role, Leader)
        return self.node.role

    @property
    def terms(self) -> list[int]:
        return [entry.term for entry in self.node.log.slice(Index(1))]


def make_append_entries(
    prev: int, prev_term: int, new: Sequence[Entry] = (), commit: int = 0
) -> AppendEntries:
    return AppendEntries(Index(prev), Term(prev_term), tuple(new), Index(commit))


def filter_messages(sent: list[Envelope], kind: type[Message] | type, to: str | None = None) -> list[Message]:
    return [
        envelope.message
        for envelope in sent
        if isinstance(envelope.message, kind) and to in (None, envelope.receiver)
    ]


def extract_votes(sent: list[Envelope], to: str | None = None) -> list[bool]:
    """Return ``granted`` for each vote reply in ``sent``."""
    return [
        reply.granted
        for reply in filter_messages(sent, RequestVoteReply, to)
        if isinstance(reply, RequestVoteReply)
    ]
