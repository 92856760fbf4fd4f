"""Invariant checks for cluster time and leader leases.

Three kinds of time occur here. *World time* is the simulation's true time. Each node has its own *clock*,
which drifts from world time. The third is cluster time.

The invariants of cluster time are explained in ``consensus/clock.py``:

- Between two commits, cluster time never advances more than a real clock, even if the leader changes.
- It advances by at most one election timeout until the leader next proves that it can commit: by committing
  an entry or, if it is idle, by having a quorum confirm a heartbeat.
- A new leader continues from the latest cluster time known to itself or to a node that voted for it.

A *vote lease* keeps a voter from electing another leader for a while. Vote leases from a majority form the
*leader lease*, during which the leader serves reads without contacting the voters.

The main invariant of leader leases is that no node leads a later term while another node holds a lease. A
violation shows only if an election happens at exactly the wrong time, so the preconditions are checked too:

- Each voter, by its own clock, honors its vote lease for as long as the leader relies on it.
- A leader that has sent a ``TimeoutNow`` holds no lease.
- A leader that holds a lease has committed every entry that any node has committed.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import NamedTuple, NoReturn, Protocol

from raftkv.consensus.messages import Envelope, Heartbeat, RequestVoteReply
from raftkv.consensus.node import ConsensusNode
from raftkv.consensus.roles import Candidate, Leader
from raftkv.consensus.types import Index, InvariantViolation, NodeId, Term
from raftkv.sim.checks.safety_checks import SafetyChecker

# Cluster times are rounded to whole milliseconds.
CLUSTER_TIME_TOLERANCE_MS = 2.0
# Tolerance for floating-point errors in conversions between clocks.
ROUNDING_TOLERANCE_MS = 1e-6


class _ClusterTimestamp(NamedTuple):
    """A cluster time from a heartbeat or a log entry. In comparisons, the time from the newer term wins."""

    term: Term
    cluster_time_ms: int


_NO_HEARTBEAT = _ClusterTimestamp(Term(0), cluster_time_ms=0)


class ServerClockView(Protocol):
    """The part of ``SimServer`` that these checks need."""

    name: NodeId
    consensus: ConsensusNode | None

    @property
    def servers(self) -> Mapping[NodeId, ServerClockView]: ...

    @property
    def is_leader(self) -> bool: ...

    @property
    def monotonic_ms(self) -> float: ...

    def to_world_ms(self, clock_ms: float) -> float: ...


@dataclass(slots=True)
class _LeaderObservation:
    """A leader's clock, cluster time and log position at one instant."""

    term: Term
    clock_ms: float  # by the leader's own clock
    cluster_time_ms: int
    commit_index: Index
    last_index: Index
    # When the latest heartbeat round that a quorum has confirmed started, by the leader's clock.
    confirmed_round_started_at_ms: float


class ClusterTimeChecker:
    """A checker for the cluster time invariants listed in the module docstring."""

    def __init__(self, clock_drift: float) -> None:
        self._max_clock_rate = 1 + clock_drift

        # The latest heartbeat that each node has received since it started.
        self._last_heartbeats: dict[NodeId, _ClusterTimestamp] = {}

        # For each node, the latest time of any node that has voted for it since it started. A node
        # remembers that time even if it loses the election. A denied vote carries no time.
        self._last_voter_times: dict[NodeId, _ClusterTimestamp] = {}

        # Each leader as observed at its election, or when it last proved that it is able to commit.
        self._leader_baselines: dict[NodeId, _LeaderObservation] = {}
        self._last_commit_term = Term(0)

        # The lowest value of (cluster time - fastest possible clock) at any commit so far.
        self._min_clock_offset_ms = float("inf")

    def on_node_started(self, name: NodeId) -> None:
        self._last_heartbeats.pop(name, None)
        self._last_voter_times.pop(name, None)
        self._leader_baselines.pop(name, None)

    def on_message_received(self, node: ConsensusNode, envelope: Envelope) -> None:
        """Record the cluster time that a message conveys. Must be called before ``node`` handles it."""
        message = envelope.message
        if isinstance(message, Heartbeat) and envelope.term >= node.current_term:
            name = node.node_id
            heartbeat = _ClusterTimestamp(envelope.term, message.time_ms)
            self._last_heartbeats[name] = max(self._last_heartbeats.get(name, _NO_HEARTBEAT), heartbeat)
        elif isinstance(message, RequestVoteReply) and message.granted and isinstance(node.role, Candidate):
            voter_time = self._last_heartbeats.get(envelope.sender, _NO_HEARTBEAT)
            # A voter also knows times from its log, its own leadership and its own candidacies. Those of a
            # later term take precedence over its heartbeats (``consensus/clock.py``, rule 3).
            if message.time_term > voter_time.term:
                voter_time = _ClusterTimestamp(message.time_term, message.time_ms)
            if envelope.term == node.current_term and voter_time.term < envelope.term:
                name = node.node_id
                self._last_voter_times[name] = max(
                    self._last_voter_times.get(name, _NO_HEARTBEAT), voter_time
                )

    def check_and_record_leader_time(
        self, leader: ServerClockView, node: ConsensusNode, role: Leader
    ) -> None:
        """Check that the leader's cluster time hasn't advanced too far since its baseline was recorded.

        ``node`` and ``role`` are the leader's consensus state. Must be called whenever the leader may have
        committed an entry or had a heartbeat confirmed.
        """
        cluster_time_ms = node.cluster_time_ms
        clock_ms = leader.monotonic_ms
        assert cluster_time_ms is not None
        current = _LeaderObservation(
            node.current_term,
            clock_ms,
            cluster_time_ms,
            node.commit_index,
            node.log.last_index,
            role.confirmed_round_started_at_ms,
        )
        baseline = self._leader_baselines.get(node.node_id)
        if baseline is None or baseline.term != current.term:
            self._check_time_at_term_start(node, role, cluster_time_ms)
            self._leader_baselines[node.node_id] = current
            return

        elapsed_ms = clock_ms - baseline.clock_ms
        max_advance_ms = min(elapsed_ms, node.timing.election_timeout_min_ms)
        if cluster_time_ms > baseline.cluster_time_ms + max_advance_ms + CLUSTER_TIME_TOLERANCE_MS:
            raise InvariantViolation(f"cluster time: {node.node_id} advances it from {baseline} to {current}")

        has_committed = current.commit_index > baseline.commit_index
        if has_committed:
            fastest_clock_ms = leader.to_world_ms(clock_ms) * self._max_clock_rate
            self._check_time_rate_and_record_offset(node, offset_ms=cluster_time_ms - fastest_clock_ms)

        # An idle leader has nothing to commit, but a confirmation by a quorum proves that it could.
        was_idle = baseline.commit_index == baseline.last_index
        is_newly_confirmed = current.confirmed_round_started_at_ms > baseline.confirmed_round_started_at_ms
        if has_committed or (was_idle and is_newly_confirmed):
            self._leader_baselines[node.node_id] = current

    def _check_time_at_term_start(self, node: ConsensusNode, role: Leader, time_ms: int) -> None:
        """Check that a new leader continues from the latest cluster time known to it or its voters."""
        # The term and time of the last entry before this term, which may be the last entry of a snapshot.
        previous_entry = node.log.snapshot_meta_at(Index(role.term_start_index - 1))
        name = node.node_id
        heartbeats = (
            self._last_heartbeats.get(name, _NO_HEARTBEAT),
            self._last_voter_times.get(name, _NO_HEARTBEAT),
        )
        entry_timestamp = _ClusterTimestamp(previous_entry.term, previous_entry.time_ms)
        latest_ms = max(*heartbeats, entry_timestamp).cluster_time_ms
        if time_ms < latest_ms:
            raise InvariantViolation(f"cluster time: {name} begins at {time_ms} ms, before {latest_ms} ms")

    def _check_time_rate_and_record_offset(self, node: ConsensusNode, offset_ms: float) -> None:
        """Check, at a commit, that cluster time hasn't run faster than a real clock.

        ``offset_ms`` is cluster time minus the fastest possible clock, so it must never grow. For example, if
        it was -500 at an earlier commit and is -490 now, cluster time has gained 10 ms on that clock.

        Older terms are skipped, because a deposed leader may learn of a commit late.
        """
        if node.current_term < self._last_commit_term:
            return
        self._last_commit_term = node.current_term
        if offset_ms > self._min_clock_offset_ms + CLUSTER_TIME_TOLERANCE_MS:
            excess_ms = offset_ms - self._min_clock_offset_ms
            raise InvariantViolation(f"cluster time: {excess_ms:.0f} ms too fast when {node.node_id} commits")
        self._min_clock_offset_ms = min(self._min_clock_offset_ms, offset_ms)


def check_leader_lease(
    leader: ServerClockView, node: ConsensusNode, role: Leader, safety_checker: SafetyChecker
) -> None:
    """Check the leader lease. Called when ``leader`` may have received a vote lease or may confirm a read."""
    servers = leader.servers
    clock_ms = leader.monotonic_ms
    for peer, progress in role.progress.items():
        if progress.heartbeats.vote_lease_expires_at_ms > clock_ms:
            _check_vote_lease(leader, servers[peer], progress.heartbeats.vote_lease_expires_at_ms)
    term = node.current_term
    remaining_ms = node.leader_lease_expires_at_ms - clock_ms
    if remaining_ms <= 0:
        return

    def fail(reason: str) -> NoReturn:
        raise InvariantViolation(
            f"lease: {leader.name} holds a lease in term {term} for another {remaining_ms} ms, but {reason}"
        )

    if safety_checker.has_sent_timeout_now(term):
        fail("has sent a TimeoutNow")
    if node.commit_index < len(safety_checker.committed):
        fail(f"has committed only {node.commit_index} of {len(safety_checker.committed)} entries")
    for other in servers.values():
        if other.consensus is not None and other.consensus.current_term > term and other.is_leader:
            fail(f"{other.name} leads term {other.consensus.current_term}")


def _check_vote_lease(leader: ServerClockView, voter: ServerClockView, expires_at_ms: float) -> None:
    """Check that ``voter`` honors its vote lease for as long as ``leader`` relies on it.

    A voter that is down is skipped: it can't vote, and it honors the lease after a restart.
    """
    if voter.consensus is None:
        return
    relied_on_until_ms = leader.to_world_ms(expires_at_ms)
    excess_ms = relied_on_until_ms - voter.to_world_ms(voter.consensus.vote_lease_expires_at_ms)
    if excess_ms > ROUNDING_TOLERANCE_MS:
        raise InvariantViolation(f"lease: {leader.name} relies on {voter.name} for {excess_ms} ms too long")


def check_no_lease_from_earlier_term(leader: ServerClockView, term: Term) -> None:
    """Check that no node still holds, by its own clock, a leader lease from before ``term``."""
    for other in leader.servers.values():
        if other.consensus is not None and other.consensus.current_term < term:
            remaining_ms = other.consensus.leader_lease_expires_at_ms - other.monotonic_ms
            if remaining_ms > 0:
                raise InvariantViolation(
                    f"lease: {other.name} holds a lease while {leader.name} leads term {term}"
                )
