"""The state of a cluster as ``raftkv status`` has seen it, and the events between two requests.

This module is pure: it turns responses and times into rows and events. It must not use HTTP or print.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any

MAX_EVENTS = 200


@dataclass(frozen=True, slots=True)
class ObservedNode:
    """The last response of an endpoint.

    ``node`` is the node's id, or None if no response has named it. ``report`` is its status. While it doesn't
    respond, ``report`` is None and ``lost`` says why. ``since_s`` is when it began or ceased to respond, on
    the observer's clock.
    """

    endpoint: str
    node: str | None
    report: Mapping[str, Any] | None
    error: str | None
    since_s: float

    @property
    def name(self) -> str:
        return self.node or self.endpoint

    @property
    def role(self) -> str:
        return str(self.report.get("role", "?")) if self.report is not None else "unreachable"

    def get_int(self, field: str) -> int | None:
        value = self.report.get(field) if self.report is not None else None
        return value if isinstance(value, int) else None

    @property
    def links(self) -> tuple[tuple[str, bool], ...]:
        """Pairs of a peer and whether the connection to it is up, sorted by peer."""
        links = self.report.get("links") if self.report is not None else None
        if not isinstance(links, Mapping):
            return ()
        return tuple(
            (str(node), bool(link.get("connected")) if isinstance(link, Mapping) else bool(link))
            for node, link in sorted(links.items())
        )

    def find_disconnected_peer(self, endpoint: str) -> str | None:
        """Return the peer that has advertised the URL ``endpoint``, if this node has lost its link to it."""
        links = self.report.get("links") if self.report is not None else None
        for node, link in links.items() if isinstance(links, Mapping) else ():
            if isinstance(link, Mapping) and link.get("url") == endpoint and not link.get("connected"):
                return str(node)
        return None

    @property
    def voter_sets(self) -> list[set[str]]:
        """The sets of nodes in which a quorum needs a majority. There are two while the members change."""
        lists = [(self.report or {}).get(field) for field in ("voters", "outgoing")]
        return [set(map(str, each)) for each in lists if each and isinstance(each, list)]

    @property
    def warnings(self) -> Mapping[str, str]:
        """The node's warnings by the name of their condition. See ``server/warnings.py``."""
        found = self.report.get("warnings") if self.report is not None else None
        return found if isinstance(found, Mapping) else {}


@dataclass(frozen=True, slots=True)
class ClusterEvent:
    """A change in the cluster. ``kind`` is "leader", "leaderless", "election", "lost" or "returned"."""

    at_s: float
    kind: str
    text: str


def find_leader(views: Sequence[ObservedNode]) -> ObservedNode | None:
    """Return the node that claims to be the leader in the highest term. A former leader may claim it, too."""
    claims = [view for view in views if view.role == "leader"]
    best = max(claims, key=lambda view: view.get_int("term") or 0, default=None)
    newest = max((view.get_int("term") or 0 for view in views), default=0)
    return best if best is not None and (best.get_int("term") or 0) >= newest else None


def find_unpolled_leader(views: Sequence[ObservedNode]) -> str | None:
    """Return the leader that a node follows, if that leader wasn't asked for its status."""
    asked = {view.node for view in views}
    named = [view.report.get("leader") for view in views if view.report is not None]
    return next((str(name) for name in named if name and name not in asked), None)


def compute_apply_lag(view: ObservedNode, leader: ObservedNode | None) -> int | None:
    """Return the number of committed entries that a node hasn't applied yet, or None if unknown."""
    if leader is None:
        return None
    commit = leader.get_int("commit_index")
    applied = view.get_int("last_applied")
    return None if commit is None or applied is None else max(0, commit - applied)


class ClusterObserver:
    """Collects responses, and finds the events between them. Times are in seconds, on one clock."""

    def __init__(self, endpoints: Sequence[str], now_s: float) -> None:
        self._views = {name: ObservedNode(name, None, None, "no response yet", now_s) for name in endpoints}
        self._polled_endpoints: set[str] = set()

        # A message for each other group of a sharded store that is down, by the group's name.
        self.group_outages: Mapping[str, str] = {}

        # The last known leader and its term.
        self._leader: tuple[str, int] | None = None

        self._leader_seen_s = now_s
        self._leaderless = False
        self.events: deque[ClusterEvent] = deque(maxlen=MAX_EVENTS)

    @property
    def views(self) -> tuple[ObservedNode, ...]:
        return tuple(map(self._fill_in_node_id, self._views.values()))

    def _fill_in_node_id(self, view: ObservedNode) -> ObservedNode:
        """Return ``view`` with the id that its peers know, if its node has never responded."""
        peers = (each.find_disconnected_peer(view.endpoint) for each in self._views.values())
        return view if view.node else replace(view, node=next(filter(None, peers), None))

    @property
    def has_polled_all(self) -> bool:
        """Whether every endpoint was asked at least once."""
        return len(self._polled_endpoints) == len(self._views)

    def record_response(self, endpoint: str, report: Mapping[str, Any], now_s: float) -> list[ClusterEvent]:
        before = self._views[endpoint]
        first = endpoint not in self._polled_endpoints
        node = str(report.get("node") or endpoint)
        since = now_s if before.report is None else before.since_s
        after = ObservedNode(endpoint, node, report, None, since)
        self._views[endpoint] = after
        self._polled_endpoints.add(endpoint)
        events = []
        if before.report is None and not first:
            events.append(
                ClusterEvent(now_s, "returned", f"{node} is back after {now_s - before.since_s:.1f} s")
            )
        if after.role in ("candidate", "pre_candidate") and before.role != after.role:
            what = "started an election" if after.role == "candidate" else "started a pre-vote"
            events.append(ClusterEvent(now_s, "election", f"{node} {what}, term {after.get_int('term')}"))
        return self._record_events(events + self._detect_leader_change(now_s))

    def record_unreachable(self, endpoint: str, reason: str, now_s: float) -> list[ClusterEvent]:
        before = self._views[endpoint]
        first = endpoint not in self._polled_endpoints
        since = before.since_s if before.report is None else now_s
        self._views[endpoint] = ObservedNode(endpoint, before.node, None, reason, since)
        self._polled_endpoints.add(endpoint)
        events = []
        if before.report is not None or first:
            leads = self._leader is not None and (before.node, before.role) == (self._leader[0], "leader")
            was = ", the leader," if leads else ""
            events.append(ClusterEvent(now_s, "lost", f"{before.name}{was} doesn't respond: {reason}"))
        return self._record_events(events + self._detect_leader_change(now_s))

    def record_group_outages(self, outages: Mapping[str, str] | None, now_s: float) -> list[ClusterEvent]:
        """Update ``group_outages``, and return the changes. None means that the check failed."""
        if outages is None:
            return []
        before = self.group_outages
        self.group_outages = outages
        events = [ClusterEvent(now_s, "lost", outages[name]) for name in outages if name not in before]
        for name in sorted(before.keys() - outages.keys()):
            events.append(ClusterEvent(now_s, "returned", f"group {name} is no longer down"))
        return self._record_events(events)

    def _detect_leader_change(self, now_s: float) -> list[ClusterEvent]:
        leader = find_leader(self.views)
        if leader is None:
            if not self.has_polled_all or self._leaderless:
                return []
            self._leaderless = True
            return [ClusterEvent(now_s, "leaderless", "no leader responds")]
        old = self._leader
        new = (leader.name, leader.get_int("term") or 0)
        gap_s = now_s - self._leader_seen_s
        self._leader, self._leader_seen_s = new, now_s
        was_leaderless, self._leaderless = self._leaderless, False
        if old == new and not was_leaderless:
            return []
        text = f"{new[0]} is the leader, term {new[1]}"
        if old is not None:
            # The gap is never shorter than the time between two requests.
            text += f" ({old[0]} was last seen as leader {gap_s:.1f} s ago)"
        return [ClusterEvent(now_s, "leader", text)]

    def _record_events(self, events: list[ClusterEvent]) -> list[ClusterEvent]:
        self.events.extend(events)
        return events
