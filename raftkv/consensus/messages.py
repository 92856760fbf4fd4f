"""The RPCs of the protocol: one struct each, and the envelope that carries them.

The names are the paper's. A request and its reply are two one-way messages. Nothing waits for a reply: every
message may be lost, repeated or late. The sender's term is in the envelope, so ``ConsensusNode.step`` applies
the term rule (section 5.1) once for all messages.

A node sends *messages* at once, and *promises* only when the disk has what they promise (``Ready``). Promises
are ``RequestVote``, a granted ``RequestVoteReply`` and ``AppendEntriesReply``.

The classes also define the format on the wire, and the checks of each field (``WireStruct``).
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Annotated

from msgspec import Meta

from raftkv.consensus.types import (
    ChangeStatus,
    Entry,
    Index,
    Membership,
    MembershipChange,
    NodeId,
    NonNegativeInt,
    SnapshotMeta,
    Term,
    WireStruct,
)

# This limits the entries or batches in a message, and the messages in a frame.
MAX_ARRAY_ITEMS = 1 << 16

BoundedEntries = Annotated[tuple[Entry, ...], Meta(max_length=MAX_ARRAY_ITEMS)]
BoundedText = Annotated[str, Meta(max_length=4096)]


class PreVote(WireStruct, frozen=True, tag=0):
    """Asks whether the receiver would vote for the sender in ``next_term``. Changes no term (thesis 9.6)."""

    next_term: Term
    last_log_index: Index
    last_log_term: Term


class PreVoteReply(WireStruct, frozen=True, tag=1):
    # This repeats the term of the request, so that replies to older requests don't count.
    next_term: Term

    granted: bool


class RequestVote(WireStruct, frozen=True, tag=2):
    """Asks for the receiver's vote (section 5.2). It is sent as a promise, because it describes a log that
    must be durable, and implies the candidate's own vote.

    ``transfer`` means that the leader asked for this election, so voters answer although they hear from the
    leader (thesis 4.2.3).
    """

    last_log_index: Index
    last_log_term: Term
    transfer: bool = False


class RequestVoteReply(WireStruct, frozen=True, tag=3):
    """Grants or denies a vote. A granted vote includes the latest cluster time that the voter knows, and the
    term of that time.
    """

    granted: bool
    time_term: Term = Term(0)
    time_ms: NonNegativeInt = 0


class PaxosPreVote(PreVote, frozen=True, tag=20):
    """The PreVote of a Paxos candidate. Asks whether the receiver would answer ``Prepare`` with
    ``Promise``.
    """

    commit_index: Index = Index(0)
    commit_term: Term = Term(0)


class Prepare(RequestVote, frozen=True, tag=21):
    """Asks for a vote, and for the entries that the candidate's log lacks (Paxos, phase 1a). ``commit_index``
    and ``commit_term`` identify the last entry that the candidate knows to be committed (paxos.py).
    """

    commit_index: Index = Index(0)
    commit_term: Term = Term(0)


class Promise(RequestVoteReply, frozen=True, tag=22):
    """A granted vote in Paxos (phase 1b). If the voter's log is more up to date than the candidate's,
    ``entries`` are all of its entries after a common entry. ``prev_log_index`` and ``prev_log_term`` identify
    that entry, as in ``AppendEntries``.
    """

    prev_log_index: Index = Index(0)
    prev_log_term: Term = Term(0)
    entries: BoundedEntries = ()


class AppendEntries(WireStruct, frozen=True, tag=4):
    """Carries the leader's entries to a follower (section 5.3). ``entries`` follow ``prev_log_index`` without
    a gap. A message without entries is a probe.
    """

    prev_log_index: Index
    prev_log_term: Term
    entries: BoundedEntries
    leader_commit: Index


class AppendEntriesReply(WireStruct, frozen=True, tag=5):
    """Promises that the follower's log is durable and equal to the leader's up to ``match_index``. That index
    is the last that the request covered, not the end of the follower's log.
    """

    match_index: Index


class AppendEntriesRejection(WireStruct, frozen=True, tag=6):
    """Says that the follower's log has no entry with ``prev_log_index`` and the requested term. The logs may
    match up to ``hint_index``, the highest index whose term (``hint_term``) isn't above the requested term.
    The leader uses the hint to skip whole terms.
    """

    prev_log_index: Index
    hint_index: Index
    hint_term: Term


@dataclass(frozen=True, slots=True)
class InstallSnapshot:
    """Announces a snapshot to a follower that needs entries which the leader's log no longer has (section 7).
    The data is sent separately, and the follower gets this message when it has the whole snapshot on disk.
    The reply is an ``AppendEntriesReply``.
    """

    meta: SnapshotMeta

    # The membership in force at the snapshot's last entry.
    membership: Membership


class Heartbeat(WireStruct, frozen=True, tag=7):
    """Shows that the leader is alive. It is separate from AppendEntries, so that the reply never waits for a
    disk.

    The follower's log is known to match the leader's up to ``match_index``. Its later entries may be another
    leader's, so it commits up to ``min(leader_commit, match_index)``. ``leader_commit`` also shows the
    follower how far behind it is. ``round`` numbers the confirmations that linearizable reads wait for
    (thesis 6.4), and only grows within a term. ``time_ms`` is the cluster time when the round began.
    """

    leader_commit: Index
    match_index: Index
    round: NonNegativeInt
    time_ms: NonNegativeInt = 0


class HeartbeatReply(WireStruct, frozen=True, tag=8):
    """Confirms that the sender still follows the leader of this term, as of ``round``. It promises nothing
    durable, so it is sent at once.

    ``unhealthy_reason`` says why the sender should not lead, or is "". ``is_slow`` says whether its disk is slow
    (health.py).
    """

    round: NonNegativeInt
    unhealthy_reason: BoundedText = ""
    is_slow: bool = False


class LeaseGrant(WireStruct, frozen=True, tag=17):
    """Says that the follower will neither vote nor stand for election for ``lease_ms``, unless the leader
    asks for it. The time counts by the follower's clock, from the arrival of the heartbeat of ``round``. A
    grant isn't durable: see ``lease.py``.
    """

    round: NonNegativeInt
    lease_ms: NonNegativeInt


class ReadIndex(WireStruct, frozen=True, tag=9):
    """Asks the leader which index the follower must apply before it answers the reads that have arrived so
    far.
    """

    # Identifies the request in the reply. It is unique over all runs of the sender.
    context: NonNegativeInt


class LeaseRead(WireStruct, frozen=True, tag=18):
    """Like ``ReadIndex``, but the leader may answer under its lease, without a round of heartbeats."""

    context: NonNegativeInt


class ReadIndexReply(WireStruct, frozen=True, tag=10):
    context: NonNegativeInt
    index: Index


class Propose(WireStruct, frozen=True, tag=11):
    """Batches of a follower's clients, forwarded to the leader as encoded bytes."""

    batches: Annotated[tuple[bytes, ...], Meta(max_length=MAX_ARRAY_ITEMS)]


class TransferLeadership(WireStruct, frozen=True, tag=12):
    """Asks the leader, for a follower's client, to transfer leadership to ``target``. None means the fittest
    member.
    """

    target: NodeId | None

    # Identifies the request in a ``TransferRejected``.
    context: NonNegativeInt = 0


class TransferRejected(WireStruct, frozen=True, tag=19):
    """The leader has not begun the transfer that ``TransferLeadership`` asked for; ``reason`` says why."""

    context: NonNegativeInt
    reason: BoundedText


class TimeoutNow(WireStruct, frozen=True, tag=13):
    """Tells the target of a leadership transfer, which has the leader's whole log, to start an election
    (thesis 3.10).
    """


class ChangeMembers(WireStruct, frozen=True, tag=15):
    """A follower's client asks the leader for a membership change. Repeating the request is harmless."""

    # Identifies the request in the reply. It is unique over all runs of the sender.
    context: NonNegativeInt

    change: MembershipChange

    # Whether to make the change even if too few of the new voters are reachable, or the learner lags.
    force: bool


class ChangeMembersReply(WireStruct, frozen=True, tag=16):
    """The leader's reply to ``ChangeMembers``. With ACCEPTED, ``index`` is the appended entry, whose term is
    that of the envelope. With DONE, it is an index at which the membership is already as requested. With BUSY
    and REJECTED, ``reason`` says why nothing was changed.
    """

    context: NonNegativeInt
    status: ChangeStatus
    index: Index
    reason: BoundedText


class AppliedIndexRequest(WireStruct, frozen=True, tag=23):
    """Asks another member to send an ``AppliedIndexReply`` whenever its applied index grows, from ``first`` until
    it has reached ``last``. Any member may ask. The request replaces the sender's previous request
    (``replica/confirmations.py``).
    """

    first: Index
    last: Index


class AppliedIndexReply(WireStruct, frozen=True, tag=24):
    """Says that the sender has applied the log up to ``index``, and has it on disk. This stays true in every
    term.
    """

    index: Index


LinkMessage = (
    PreVote
    | PreVoteReply
    | RequestVote
    | RequestVoteReply
    | PaxosPreVote
    | Prepare
    | Promise
    | AppendEntries
    | AppendEntriesReply
    | AppendEntriesRejection
    | Heartbeat
    | HeartbeatReply
    | LeaseGrant
    | ReadIndex
    | LeaseRead
    | ReadIndexReply
    | Propose
    | TransferLeadership
    | TransferRejected
    | TimeoutNow
    | ChangeMembers
    | ChangeMembersReply
    | AppliedIndexRequest
    | AppliedIndexReply
)
"""Messages that are sent over the links between peers."""

Message = LinkMessage | InstallSnapshot

MessageToLeader = (
    AppendEntriesReply
    | AppendEntriesRejection
    | HeartbeatReply
    | LeaseGrant
    | ReadIndex
    | LeaseRead
    | Propose
    | TransferLeadership
    | ChangeMembers
)
"""Messages that only a leader handles."""


@dataclass(slots=True)
class Envelope:
    """A message with its sender and receiver. ``term`` is the sender's current term when it was created.

    ``bulk`` means that the message is large, or follows a large message that it must not overtake. It is sent
    over a separate connection, so that heartbeats never wait behind it. The flag itself isn't sent.
    """

    sender: NodeId
    receiver: NodeId
    term: Term
    message: Message
    bulk: bool = field(default=False, compare=False)
