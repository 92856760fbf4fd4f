"""Tracks the node statuses that ``raftkv status`` polls, and derives events such as leader changes.

This module is sans-I/O: the caller passes in responses and timestamps. It must not use HTTP or print.
"""

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from raftkv.protocol import diagnosis

MAX_EVENTS = 200

# How an event describes a node that has entered each role.
_ELECTION_ACTIONS = {
    "pre_candidate": "started a pre-vote",
    "looking": "is looking for a leader",
    "candidate": "started an election",
}


class PeerLinkStatus(NamedTuple):
    peer_id: str
    is_connected: bool


@dataclass(frozen=True, slots=True)
class ObservedNode:
    """The result of the latest poll of an endpoint.

    Attributes:
        endpoint: The URL that was polled.
        node_id: None if no response has identified the node.
        report: The node's status document, or None while the node is unreachable.
        error: Why the node is unreachable, or None if it responded.
        reachability_changed_at_s: When the node started or stopped responding, on the observer's clock.
    """

    endpoint: str
    node_id: str | None
    report: Mapping[str, Any] | None
    error: str | None
    reachability_changed_at_s: float

    @property
    def name(self) -> str:
        return self.node_id or self.endpoint

    @property
    def is_reachable(self) -> bool:
        return self.report is not None

    @property
    def term(self) -> int:
        """The node's term, or 0 if it is unknown."""
        return self.get_reported_int("term") or 0

    @property
    def role(self) -> str:
        return str(self.report.get("role", "?")) if self.report is not None else "unreachable"

    def get_reported_int(self, field: str) -> int | None:
        """Return an integer field of ``report``, or None if it is unavailable."""
        value = self.report.get(field) if self.report is not None else None
        return value if isinstance(value, int) else None

    @property
    def peer_links(self) -> tuple[PeerLinkStatus, ...]:
        """The node's connections to its peers, sorted by peer id."""
        links = self.report.get("links") if self.report is not None else None
        if not isinstance(links, Mapping):
            return ()
        peer_links = []
        for peer_id, link in sorted(links.items()):
            is_connected = link.get("connected") if isinstance(link, Mapping) else link
            peer_links.append(PeerLinkStatus(str(peer_id), bool(is_connected)))
        return tuple(peer_links)

    def find_disconnected_peer_id(self, endpoint: str) -> str | None:
        """Return the id of the peer that advertises ``endpoint``, if this node is disconnected from it."""
        links = self.report.get("links") if self.report is not None else None
        if not isinstance(links, Mapping):
            return None
        for peer_id, link in links.items():
            if isinstance(link, Mapping) and link.get("url") == endpoint and not link.get("connected"):
                return str(peer_id)
        return None

    @property
    def members_catching_up(self) -> set[str]:
        """The ids of the members that this node reports as catching up."""
        progress = self.report.get("catching_up") if self.report is not None else None
        return set(progress) if isinstance(progress, Mapping) else set()

    @property
    def cluster_id(self) -> object:
        return self.report.get("cluster_id") if self.report is not None else None


@dataclass(frozen=True, slots=True)
class ClusterEvent:
    """A change that was observed in the cluster.

    ``kind`` is one of:

    - "leader": a leader was seen for the first time in its term, or is back.
    - "leaderless": no leader responds.
    - "election": a node started an election or a pre-vote.
    - "lost": a node, or another group of a sharded store, went down, the log got stuck, or a member began
      to catch up.
    - "returned": it recovered.
    """

    at_s: float
    kind: str
    text: str


def parse_reports(nodes: Sequence[ObservedNode]) -> list[diagnosis.NodeReport]:
    return [diagnosis.parse_report(node.report) for node in nodes if node.report is not None]


def diagnose_nodes(nodes: Sequence[ObservedNode]) -> diagnosis.Diagnosis:
    return diagnosis.diagnose(parse_reports(nodes), [node.name for node in nodes if not node.is_reachable])


def find_leader(nodes: Sequence[ObservedNode]) -> ObservedNode | None:
    """Return the node that reports being the leader in the highest observed term, or None."""
    reachable = [node for node in nodes if node.is_reachable]
    reports = parse_reports(reachable)
    leader = diagnosis.find_leader(reports)
    return None if leader is None else reachable[reports.index(leader)]


def compute_apply_lag(node: ObservedNode, leader: ObservedNode | None) -> int | None:
    """Return the number of committed entries that a node hasn't applied yet, or None if unknown."""
    if leader is None:
        return None
    commit_index = leader.get_reported_int("commit_index")
    applied_index = node.get_reported_int("last_applied")
    return None if commit_index is None or applied_index is None else max(0, commit_index - applied_index)


class _ObservedLeader(NamedTuple):
    name: str
    term: int


class ClusterObserver:
    """Holds the latest poll result of each endpoint, and turns changes into events.

    The ``record_*`` methods return the new events, and append them to ``events``. All times are in seconds,
    on the same clock.
    """

    def __init__(self, endpoints: Sequence[str], now_s: float) -> None:
        self._nodes_by_endpoint = {
            endpoint: ObservedNode(
                endpoint, node_id=None, report=None, error="no response yet", reachability_changed_at_s=now_s
            )
            for endpoint in endpoints
        }
        self._polled_endpoints: set[str] = set()

        # Outage messages for the other groups (clusters) of a sharded store, by group name.
        self.group_outages: Mapping[str, str] = {}

        # Remains set while the cluster is leaderless.
        self._last_known_leader: _ObservedLeader | None = None

        self._leader_seen_at_s = now_s
        self._is_leaderless = False
        self._was_log_stuck = False
        # The members whose catch-up was seen to begin, but not to end.
        self._members_catching_up: set[str] = set()
        self.events: deque[ClusterEvent] = deque(maxlen=MAX_EVENTS)

    @property
    def nodes(self) -> tuple[ObservedNode, ...]:
        return tuple(map(self._with_inferred_node_id, self._nodes_by_endpoint.values()))

    def _with_inferred_node_id(self, node: ObservedNode) -> ObservedNode:
        """Return ``node``, taking its id from its peers' reports if it has never responded."""
        if node.node_id:
            return node
        for peer in self._nodes_by_endpoint.values():
            if node_id := peer.find_disconnected_peer_id(node.endpoint):
                return ObservedNode(
                    node.endpoint, node_id, node.report, node.error, node.reachability_changed_at_s
                )
        return node

    @property
    def has_polled_all_endpoints(self) -> bool:
        """Whether every endpoint has been polled at least once."""
        return len(self._polled_endpoints) == len(self._nodes_by_endpoint)

    def record_status(self, endpoint: str, report: Mapping[str, Any], now_s: float) -> list[ClusterEvent]:
        before = self._nodes_by_endpoint[endpoint]
        is_first_poll = endpoint not in self._polled_endpoints
        node_id = str(report.get("node") or endpoint)
        reachable_since_s = before.reachability_changed_at_s if before.is_reachable else now_s
        after = ObservedNode(
            endpoint, node_id, report, error=None, reachability_changed_at_s=reachable_since_s
        )
        self._nodes_by_endpoint[endpoint] = after
        self._polled_endpoints.add(endpoint)
        events = []
        if not before.is_reachable and not is_first_poll:
            downtime_s = now_s - before.reachability_changed_at_s
            events.append(ClusterEvent(now_s, "returned", f"{node_id} is back after {downtime_s:.1f} s"))
        if after.role in _ELECTION_ACTIONS and before.role != after.role:
            action = _ELECTION_ACTIONS[after.role]
            events.append(
                ClusterEvent(now_s, "election", f"{node_id} {action}, term {after.get_reported_int('term')}")
            )
        events += self._track_leader_change(now_s)
        events += self._track_stuck_log(now_s)
        events += self._track_catch_ups(now_s)
        return self._record_events(events)

    def record_unreachable(self, endpoint: str, reason: str, now_s: float) -> list[ClusterEvent]:
        before = self._nodes_by_endpoint[endpoint]
        is_first_poll = endpoint not in self._polled_endpoints
        down_since_s = now_s if before.is_reachable else before.reachability_changed_at_s
        self._nodes_by_endpoint[endpoint] = ObservedNode(
            endpoint, before.node_id, report=None, error=reason, reachability_changed_at_s=down_since_s
        )
        self._polled_endpoints.add(endpoint)
        events = []
        if before.is_reachable or is_first_poll:
            was_leader = (
                self._last_known_leader is not None
                and before.node_id == self._last_known_leader.name
                and before.role == "leader"
            )
            role_note = ", the leader," if was_leader else ""
            events.append(ClusterEvent(now_s, "lost", f"{before.name}{role_note} doesn't respond: {reason}"))
        return self._record_events(events + self._track_leader_change(now_s))

    def record_group_outages(self, outages: Mapping[str, str] | None, now_s: float) -> list[ClusterEvent]:
        """Update ``group_outages``, and return the new events. ``outages`` is None if the check failed."""
        if outages is None:
            return []
        before = self.group_outages
        self.group_outages = outages
        events = [ClusterEvent(now_s, "lost", outages[name]) for name in outages if name not in before]
        for name in sorted(before.keys() - outages.keys()):
            events.append(ClusterEvent(now_s, "returned", f"group {name} is no longer down"))
        return self._record_events(events)

    def _track_leader_change(self, now_s: float) -> list[ClusterEvent]:
        """Update the known leader, and return an event if the leader changed, disappeared or came back."""
        leader = find_leader(self.nodes)
        if leader is None:
            if not self.has_polled_all_endpoints or self._is_leaderless:
                return []
            self._is_leaderless = True
            return [ClusterEvent(now_s, "leaderless", "no leader responds")]
        previous = self._last_known_leader
        current = _ObservedLeader(leader.name, leader.term)
        gap_s = now_s - self._leader_seen_at_s
        self._last_known_leader = current
        self._leader_seen_at_s = now_s
        was_leaderless = self._is_leaderless
        self._is_leaderless = False
        if previous == current and not was_leaderless:
            return []
        text = f"{current.name} is the leader, term {current.term}"
        if previous is not None:
            # The gap is only as accurate as the polling interval.
            text += f" ({previous.name} was last seen as leader {gap_s:.1f} s ago)"
        return [ClusterEvent(now_s, "leader", text)]

    def _track_stuck_log(self, now_s: float) -> list[ClusterEvent]:
        """Return an event if the log got stuck or recovered. Losing the leader isn't a recovery."""
        current = diagnose_nodes(self.nodes)
        is_stuck = current.verdict is diagnosis.Verdict.LOG_STUCK
        if is_stuck == self._was_log_stuck or not (is_stuck or current.is_available):
            return []
        self._was_log_stuck = is_stuck
        if is_stuck:
            return [ClusterEvent(now_s, "lost", "the log is stuck, and writes time out")]
        return [ClusterEvent(now_s, "returned", "the log is no longer stuck")]

    def _track_catch_ups(self, now_s: float) -> list[ClusterEvent]:
        """Return an event for each member that began to catch up, or has caught up."""
        leader = find_leader(self.nodes)
        if leader is None:
            return []
        began = leader.members_catching_up - self._members_catching_up
        # The leader doesn't list disconnected members, although they haven't caught up.
        connected = {leader.name, *(link.peer_id for link in leader.peer_links if link.is_connected)}
        ended = (self._members_catching_up - leader.members_catching_up) & connected
        self._members_catching_up = (self._members_catching_up | began) - ended
        return [
            *(ClusterEvent(now_s, "lost", f"{member} is catching up") for member in sorted(began)),
            *(ClusterEvent(now_s, "returned", f"{member} has caught up") for member in sorted(ended)),
        ]

    def _record_events(self, events: list[ClusterEvent]) -> list[ClusterEvent]:
        self.events.extend(events)
        return events
