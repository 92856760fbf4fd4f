"""The roles as data. State that belongs to a role lives in its object, so that it can't become stale: a
follower has no replication progress, and a leader that steps down drops its pending reads.
"""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field

from raftkv.consensus.clock import LeaderClock
from raftkv.consensus.progress import Pace, Progress
from raftkv.consensus.types import Index, NodeId, Timing


@dataclass(slots=True)
class Follower:
    leader: NodeId | None  # None until it sends a message, or after the connection to it broke
    election_due_ms: float
    lease_until_ms: float = float("-inf")  # until then it refuses to vote (thesis 4.2.3)
    awaited_candidate: NodeId | None = None  # the candidate that it voted for, until it knows a leader
    answered_round: int = 0  # the highest heartbeat round answered in this term


@dataclass(slots=True)
class PreCandidate:
    election_due_ms: float  # when to ask again
    votes: dict[NodeId, bool]


@dataclass(slots=True)
class Candidate:
    election_due_ms: float
    votes: dict[NodeId, bool]  # its own is added only when it is durable
    since_ms: float  # when it became a candidate
    gives_up_ms: float = float("-inf")  # until then, it asks again when ``election_due_ms`` has come


@dataclass(slots=True)
class ReadRequest:
    """Reads that wait until leadership is confirmed: this node's (``requester`` is None) or a follower's."""

    requester: NodeId | None
    read_id: int
    by_lease: bool = False  # may be granted by lease


@dataclass(slots=True)
class ReadRound:
    """A round of heartbeats that confirms all of ``requests``. They must see the log up to ``index``."""

    round: int
    index: Index
    requests: list[ReadRequest]


@dataclass(slots=True)
class Transfer:
    """A leadership transfer to ``target`` in progress."""

    target: NodeId
    deadline_ms: float  # then the transfer has failed, and we continue to lead
    ask_due_ms: float = float("-inf")  # when TimeoutNow is sent (again), once the target has all of our log


@dataclass(slots=True)
class CatchUp:
    """A learner's catch-up rounds (thesis 4.2.1): each ends when it has the log as of the round's start."""

    target: Index
    since_ms: float
    was_quick: bool = False  # whether the last complete round took at most an election timeout


@dataclass(slots=True)
class RemovedPeer:
    """A removed member that must still learn, for a limited time, that its removal is committed."""

    until_ms: float
    told_round: int | None = None  # a reply to this round, or a later one, confirms that it knows


@dataclass(slots=True)
class Leader:
    progress: dict[NodeId, Progress]  # the other members, and removed ones that must still be told; sorted
    term_start: Index  # the index of this term's no-op, which must be committed first
    heartbeat_due_ms: float
    since_ms: float
    clock: LeaderClock
    durable_index: Index = Index(0)  # the end of what our own disk has; how the leader counts itself
    released_index: Index = Index(0)  # committed, and on our own disk
    pending_bytes: int = 0  # entry data after ``released_index``, from the no-op on
    notice_due_ms: float = float("inf")  # when idle followers are told a new commit index
    paced_due_ms: float = float("inf")  # when a message that waits for its ``Pace`` may be sent
    round: int = 0  # heartbeat rounds so far in this term
    rounds: deque[tuple[int, float]] = field(default_factory=deque)  # (round, when), not yet confirmed
    confirmed_ms: float = float("-inf")  # when the latest confirmed round began
    reads_waiting: list[ReadRequest] = field(default_factory=list)
    reads_open: ReadRound | None = None
    backlog: deque[tuple[NodeId, bytes]] = field(default_factory=deque)  # (sender, batch), not yet appended
    forwarded: deque[tuple[Index, NodeId]] = field(default_factory=deque)  # (entry, who waits for its commit)
    transfer: Transfer | None = None  # nothing is appended during a transfer
    sent_timeout_now: bool = False  # a ``TimeoutNow`` was sent: no lease from then on
    catch_ups: dict[NodeId, CatchUp] = field(default_factory=dict)  # every learner's
    # from the commit of the removal on
    removed_peers: dict[NodeId, RemovedPeer] = field(default_factory=dict)
    resign_due_ms: float | None = None  # this leader was removed, and steps down by then
    unfit_since_ms: float = float("inf")  # see resignation.py, for these three
    resigning: bool = False  # a transfer was begun because we are unfit
    resignation_due_ms: float = float("-inf")

    def cluster_time_ms(self, now_ms: float) -> int:
        """The time stamp of an entry appended at ``now_ms``."""
        return self.clock.at(now_ms)

    def may_send(self, pace: Pace, now_ms: float, timing: Timing) -> bool:
        """Whether ``pace`` allows a message now. If not, this leader will have a turn when it is time."""
        if pace.is_needed or now_ms >= pace.next_ms:
            pace.next_ms = now_ms + timing.pace_ms
            return True
        self.paced_due_ms = min(self.paced_due_ms, pace.next_ms)
        return False


Role = Follower | PreCandidate | Candidate | Leader
