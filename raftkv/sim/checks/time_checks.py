"""Invariants of cluster time (``consensus/clock.py`` explains them):

- Between two commits, it never advances more than a real clock, even if the leader changes.
- Between two times at which a leader could commit, it advances by at most an election timeout.
- A new leader continues from the latest time that it or one of its voters knows.

And those of leader leases. The essential one is that no node leads a later term while another has a lease.
That is only visible if there is an election at just that time, so its preconditions are checked, too: each
voter keeps the grants that a leader relies on, by the voter's own clock; a leader that has sent a
``TimeoutNow`` has no lease; and a leader with a lease has committed everything that any node has.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import NoReturn, Protocol

from raftkv.consensus.messages import Envelope, Heartbeat, RequestVoteReply
from raftkv.consensus.node import ConsensusNode
from raftkv.consensus.roles import Candidate, Leader
from raftkv.consensus.types import Index, InvariantViolation, NodeId, Term
from raftkv.sim.checks.safety_checks import SafetyChecker

# Cluster time is in whole milliseconds.
SLACK_MS = 2.0
ROUNDING_MS = 1e-6

_LastHeartbeat = tuple[Term, int]
"""The term and the cluster time of a heartbeat."""

_NO_HEARTBEAT: _LastHeartbeat = (Term(0), 0)


class ClockedServer(Protocol):
    """A server with its own clock, and the others of its cluster."""

    name: NodeId
    consensus: ConsensusNode | None

    @property
    def servers(self) -> Mapping[NodeId, ClockedServer]: ...

    @property
    def is_leader(self) -> bool: ...

    @property
    def clock_ms(self) -> float: ...

    def to_world_ms(self, clock_ms: float) -> float: ...


@dataclass(slots=True)
class _LeaderState:
    """The state of a leader when it was elected, or could last commit."""

    term: Term
    at_ms: float  # by the leader's own clock
    time_ms: int  # cluster time
    commit_index: Index
    last_index: Index
    confirmed_ms: float


class ClusterTimeChecker:
    def __init__(self, clock_drift: float) -> None:
        self._max_rate = 1 + clock_drift

        # This is the latest heartbeat that each node has received since its last start.
        self._heartbeats: dict[NodeId, _LastHeartbeat] = {}

        # This is the latest heartbeat that any voter had received, by candidate and term.
        self._voters_heartbeats: dict[tuple[NodeId, Term], _LastHeartbeat] = {}
        self._leaders: dict[NodeId, _LeaderState] = {}

        # This is the term of the last commit.
        self._term = Term(0)

        # ``_ahead_ms`` is the smallest lead of cluster time over real time at any commit so far.
        self._ahead_ms = float("inf")

    def on_node_started(self, name: NodeId) -> None:
        self._heartbeats.pop(name, None)
        self._leaders.pop(name, None)

    def on_message_received(self, node: ConsensusNode, envelope: Envelope) -> None:
        """Records the cluster time that a message brings. Must be called before ``node`` handles it."""
        message = envelope.message
        if isinstance(message, Heartbeat) and envelope.term >= node.current_term:
            name = node.node_id
            self._heartbeats[name] = max(
                self._heartbeats.get(name, _NO_HEARTBEAT), (envelope.term, message.time_ms)
            )
        elif isinstance(message, RequestVoteReply) and message.granted and isinstance(node.role, Candidate):
            last = self._heartbeats.get(envelope.sender, _NO_HEARTBEAT)
            if last[0] < envelope.term == node.current_term:
                candidacy = node.node_id, envelope.term
                self._voters_heartbeats[candidacy] = max(
                    self._voters_heartbeats.get(candidacy, _NO_HEARTBEAT), last
                )

    def check_leader(self, leader: ClockedServer, node: ConsensusNode, role: Leader) -> None:
        """Checks the leader's cluster time.

        Must be called whenever it may have learned that it can commit.
        """
        time_ms = node.cluster_time_ms
        at_ms = leader.clock_ms
        assert time_ms is not None
        now = _LeaderState(
            node.current_term, at_ms, time_ms, node.commit_index, node.log.last_index, role.confirmed_ms
        )
        before = self._leaders.get(node.node_id)
        if before is None or before.term != now.term:
            self._check_term_start(node, role, time_ms)
            self._leaders[node.node_id] = now
            return
        has_committed = now.commit_index > before.commit_index
        gap_ms = node.timing.election_timeout_min_ms
        if time_ms > before.time_ms + min(at_ms - before.at_ms, gap_ms) + SLACK_MS:
            raise InvariantViolation(f"cluster time: {node.node_id} advances it from {before} to {now}")
        if has_committed:
            self._check_rate(node, time_ms - leader.to_world_ms(at_ms) * self._max_rate)
        if has_committed or (
            now.confirmed_ms > before.confirmed_ms and before.commit_index == before.last_index
        ):
            self._leaders[node.node_id] = now

    def _check_term_start(self, node: ConsensusNode, role: Leader, time_ms: int) -> None:
        entry = node.log.meta_at(Index(role.term_start_index - 1))
        name = node.node_id
        term = node.current_term
        heartbeats = (
            self._heartbeats.get(name, _NO_HEARTBEAT),
            self._voters_heartbeats.get((name, term), _NO_HEARTBEAT),
        )
        _, latest_ms = max(*heartbeats, (entry.term, entry.time_ms))
        if time_ms < latest_ms:
            raise InvariantViolation(f"cluster time: {name} begins at {time_ms} ms, before {latest_ms} ms")

    def _check_rate(self, node: ConsensusNode, ahead_ms: float) -> None:
        """Checks at a commit that cluster time hasn't run faster than a real clock.

        A leader that was replaced may learn of a commit late, so older terms are skipped.
        """
        if node.current_term < self._term:
            return
        self._term = node.current_term
        if ahead_ms > self._ahead_ms + SLACK_MS:
            excess_ms = ahead_ms - self._ahead_ms
            raise InvariantViolation(f"cluster time: {excess_ms:.0f} ms too fast when {node.node_id} commits")
        self._ahead_ms = min(self._ahead_ms, ahead_ms)


def check_leader_lease(
    leader: ClockedServer, node: ConsensusNode, role: Leader, checks: SafetyChecker
) -> None:
    """Checks a leader lease, when ``leader`` may have received a lease grant or may confirm a read."""
    servers = leader.servers
    clock_ms = leader.clock_ms
    for peer, progress in role.progress.items():
        if progress.vote_lease_expires_ms > clock_ms:
            _check_lease_grant(leader, servers[peer], progress.vote_lease_expires_ms)
    term = node.current_term
    left_ms = node.lease_until_ms - clock_ms
    if left_ms <= 0:
        return

    def fail(why: str) -> NoReturn:
        raise InvariantViolation(
            f"lease: {leader.name} has one in term {term} for another {left_ms} ms, but {why}"
        )

    if checks.has_sent_timeout_now(term):
        fail("has sent a TimeoutNow")
    if node.commit_index < len(checks.committed):
        fail(f"only {node.commit_index} of {len(checks.committed)} entries")
    for other in servers.values():
        if other.consensus is not None and other.consensus.current_term > term and other.is_leader:
            fail(f"{other.name} leads term {other.consensus.current_term}")


def _check_lease_grant(leader: ClockedServer, voter: ClockedServer, expires_ms: float) -> None:
    """Checks that ``voter`` keeps its lease grant for as long as ``leader`` relies on it.

    A voter that is down doesn't vote, and keeps its grant when it starts again.
    """
    if voter.consensus is None:
        return
    expected_ms = leader.to_world_ms(expires_ms)
    excess_ms = expected_ms - voter.to_world_ms(voter.consensus.vote_lease_expires_ms)
    if excess_ms > ROUNDING_MS:
        raise InvariantViolation(f"lease: {leader.name} relies on {voter.name} for {excess_ms} ms too long")


def check_no_older_lease(leader: ClockedServer, term: Term) -> None:
    """Checks that no other node has, by its own clock, a lease of a term before that of ``leader``."""
    for other in leader.servers.values():
        if other.consensus is not None and other.consensus.current_term < term:
            left_ms = other.consensus.lease_until_ms - other.clock_ms
            if left_ms > 0:
                raise InvariantViolation(f"lease: {other.name} has one while {leader.name} leads term {term}")
