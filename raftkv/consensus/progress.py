"""The leader's view of each follower.

``Progress`` holds the paper's ``nextIndex`` and ``matchIndex`` (Figure 2). Each addition to the paper keeps
its state in an object of its own, defined below or in ``flow_control.py``.
"""

from collections import deque
from dataclasses import InitVar, dataclass, field
from enum import Enum

from raftkv.consensus.flow_control import Pacing, SendWindow
from raftkv.consensus.types import Index, RaftTiming

_ROUND_TRIP_SAMPLES = 8


class ReplicationMode(Enum):
    """How the leader currently sends entries to a follower."""

    # The leader doesn't know where the logs match. It sends one AppendEntries at a time and waits for the
    # reply. If none arrives, it sends an empty AppendEntries with a heartbeat.
    PROBE = "probe"

    # The logs match up to ``match_index``. The leader pipelines entries without waiting for replies, within a
    # window that is limited in messages and bytes (thesis 10.2.1).
    REPLICATE = "replicate"

    # The follower needs entries that the leader has compacted. No entries are sent during the snapshot
    # transfer, or while waiting for the next heartbeat to start another.
    SNAPSHOT = "snapshot"


@dataclass(slots=True)
class Progress:
    """The leader's view of one follower.

    Invariants: ``match_index`` never decreases within a term, and ``next_index > match_index``.
    """

    # The index of the next entry to send.
    next_index: Index

    # The index up to which the follower's log is known to be durable and to match the leader's.
    match_index: Index = Index(0)

    mode: ReplicationMode = ReplicationMode.PROBE
    is_probe_inflight: bool = False
    is_sending_snapshot: bool = False

    # The additions to the paper.
    window: SendWindow = field(init=False)
    pacing: Pacing = field(init=False)
    heartbeats: HeartbeatProgress = field(init=False)
    round_trips: RoundTripTimer = field(init=False)
    commit_notices: CommitNoticeProgress = field(init=False)
    health: FollowerHealth = field(init=False)

    now_ms: InitVar[float] = field(kw_only=True)

    def __post_init__(self, now_ms: float) -> None:
        self.window = SendWindow()
        self.pacing = Pacing()
        self.heartbeats = HeartbeatProgress()
        self.round_trips = RoundTripTimer()
        self.commit_notices = CommitNoticeProgress()
        self.health = FollowerHealth(last_contact_at_ms=now_ms)

    def record_ack(self, match_index: Index) -> bool:
        """Record an acknowledgement up to ``match_index``, and return whether the match index advanced."""
        self.window.release_through(match_index)
        has_advanced = match_index > self.match_index
        self.match_index = max(self.match_index, match_index)
        if self.mode is not ReplicationMode.REPLICATE and (
            has_advanced or match_index == self.next_index - 1
        ):
            # The probe or snapshot succeeded: the follower has new entries, or confirms that its log matches
            # up to the next entry to send. Pipelining can start.
            self.mode = ReplicationMode.REPLICATE
            self.is_probe_inflight = False
            self.next_index = Index(self.match_index + 1)
        self.next_index = max(self.next_index, Index(self.match_index + 1))
        return has_advanced

    def enter_probe_mode(self, next_index: Index) -> None:
        self.mode = ReplicationMode.PROBE
        self.is_probe_inflight = False
        self.next_index = max(next_index, Index(self.match_index + 1))
        self.window.reset()

    def restart_probing(self) -> None:
        """Probe again, because messages may have been lost."""
        # A probe keeps its place: ``match_index`` is 0 until the follower's first acknowledgement in this
        # term, so going back to it would resend the whole log, or send a snapshot that isn't needed.
        is_probing = self.mode is ReplicationMode.PROBE
        self.enter_probe_mode(self.next_index if is_probing else Index(self.match_index + 1))

    def enter_snapshot_mode(self) -> None:
        self.mode = ReplicationMode.SNAPSHOT
        self.is_sending_snapshot = True
        self.is_probe_inflight = False
        self.window.reset()

    def has_window_capacity(self, max_messages: int, max_bytes: int) -> bool:
        """Return whether flow control allows another AppendEntries in the current mode."""
        if self.mode is ReplicationMode.REPLICATE:
            return len(self.window.inflight) < max_messages and self.window.inflight_bytes < max_bytes
        return self.mode is ReplicationMode.PROBE and not self.is_probe_inflight

    def detect_stall_on_heartbeat(self) -> bool:
        """Return whether entries or a probe are in flight with no progress since the last heartbeat.

        Call this exactly once per heartbeat, because it also records the baseline for the next check.
        """
        has_advanced = self.match_index > self.heartbeats.last_match_index
        self.heartbeats.last_match_index = self.match_index
        is_awaiting_reply = self.is_probe_inflight or bool(self.window.inflight)
        return is_awaiting_reply and not has_advanced

    def wake_from_idle(self, now_ms: float, commit_index: Index) -> None:
        """Record that an operation is waiting for this follower.

        If the follower was idle, the deferred entries and commit index are sent without further delay.
        """
        self.pacing.last_woken_at_ms = now_ms
        if self.pacing.is_idle:
            self.pacing.is_idle = False
            # Treat the follower as part of the quorum, which exempts it from pacing.
            self.pacing.entries.is_needed_for_quorum = True
            self.pacing.heartbeats.is_needed_for_quorum = True
            self.commit_notices.awaited_index = max(self.commit_notices.awaited_index, commit_index)

    def prune_forwarded_indexes(self, last_compacted_index: Index) -> None:
        """Stop tracking forwarded entries that the follower knows to be committed, or that are compacted."""
        follower_commit_index = min(self.match_index, self.commit_notices.sent_index)
        prune_through = max(follower_commit_index, last_compacted_index)
        forwarded_indexes = self.commit_notices.forwarded_indexes
        while forwarded_indexes and forwarded_indexes[0] <= prune_through:
            forwarded_indexes.popleft()


@dataclass(slots=True)
class HeartbeatProgress:
    """The heartbeats that a follower was sent and has acknowledged (``heartbeats.py``)."""

    # The round of the last heartbeat sent to the follower. Rounds are heartbeat sequence numbers.
    sent_round: int = 0

    # The highest heartbeat round that the follower has acknowledged.
    acked_round: int = 0

    # The leader's round when the connection last broke. Replies up to this round may predate a restart of the
    # follower.
    round_at_disconnect: int = 0

    # When the follower's guarantee not to vote for another leader expires, by the leader's clock (lease.py).
    vote_lease_expires_at_ms: float = float("-inf")

    # The follower's ``match_index`` at the last periodic heartbeat.
    last_match_index: Index = Index(0)


@dataclass(slots=True)
class RoundTripTimer:
    """Measures how fast a follower replies to periodic heartbeats, one heartbeat at a time."""

    # The round that is being timed, or None, and when its heartbeat was sent.
    _round: int | None = None
    _sent_at_ms: float = 0.0

    _samples_ms: deque[float] = field(default_factory=lambda: deque(maxlen=_ROUND_TRIP_SAMPLES))

    @property
    def min_ms(self) -> float:
        """The shortest recent round trip, which a passing delay doesn't affect. Infinite without a sample."""
        return min(self._samples_ms, default=float("inf"))

    def on_heartbeat_sent(self, round_number: int, now_ms: float) -> None:
        if self._round is None:
            self._round = round_number
            self._sent_at_ms = now_ms

    def on_reply(self, round_number: int, now_ms: float) -> None:
        if self._round is not None and round_number >= self._round:
            self._samples_ms.append(now_ms - self._sent_at_ms)
            self._round = None


@dataclass(slots=True)
class CommitNoticeProgress:
    """What a follower knows of the commit index. A *commit notice* is an extra heartbeat that reports it."""

    # The commit index that the follower is assumed to know from the messages sent so far.
    sent_index: Index = Index(0)

    # The index whose commit the follower is waiting for. The leader reports that commit without delay.
    awaited_index: Index = Index(0)

    # The indexes of the entries that the follower forwarded, and may not know to be committed yet.
    forwarded_indexes: deque[Index] = field(default_factory=deque)


@dataclass(slots=True)
class FollowerHealth:
    """Whether a follower is reachable, and fit to become the leader."""

    # When the follower's last message in this term arrived. A leader without recent contact with a majority
    # steps down (CheckQuorum).
    last_contact_at_ms: float

    # Whether any message in this term has arrived since the connection last broke.
    has_responded: bool = False

    # Whether the connection broke, and no message has arrived since. Unlike ``not has_responded``, this is
    # False at the start of a term.
    is_link_lost: bool = False

    # The follower's reported reason why it should not lead, or "" if it may (health.py).
    unhealthy_reason: str = ""

    is_disk_slow: bool = False

    # The end of the backoff after a failed leadership transfer to this follower.
    transfer_backoff_until_ms: float = float("-inf")

    def record_contact(self, now_ms: float) -> None:
        self.last_contact_at_ms = now_ms
        self.has_responded = True
        self.is_link_lost = False

    def record_disconnect(self) -> None:
        """Record a broken connection.

        Until its next message, the follower counts as unreachable, and membership changes don't rely on it.
        """
        self.has_responded = False
        self.is_link_lost = True

    def is_reachable(self, now_ms: float, timing: RaftTiming) -> bool:
        """Return whether the follower sent a message within an election timeout and is still connected."""
        return not self.is_link_lost and now_ms - self.last_contact_at_ms <= timing.election_timeout_min_ms

    def is_working(self, now_ms: float, timing: RaftTiming) -> bool:
        """Return whether the follower is reachable, and its disk can persist votes and entries in time."""
        return self.is_reachable(now_ms, timing) and not self.is_disk_slow
