"""A node's recent elections, leader changes, link changes and discarded entries, for the dashboard."""

import asyncio
import time
from collections import deque
from collections.abc import Collection
from typing import Any, Literal

NodeEventKind = Literal[
    "candidate",
    "elected",
    "follows",
    "transfer",
    "stepped_down",
    "quorum_lost",
    "discarded",
    "link_down",
    "link_up",
    "catching_up",
    "caught_up",
]

MAX_EVENTS = 300


class RecentEventLog:
    """The node's last ``MAX_EVENTS`` events."""

    def __init__(self) -> None:
        self._events = deque[dict[str, Any]](maxlen=MAX_EVENTS)
        self._last_event_number = 0
        self.connected_peers: Collection[str] = ()

    def add(self, kind: NodeEventKind, term: int = 0, peer: str | None = None, **details: object) -> None:
        """Record an event. ``term`` is the Raft term or Paxos ballot, or 0 for link events.

        ``peer`` is the new leader, the target of a leadership transfer, the other end of a link, or the
        member that catches up.
        ``details`` are further JSON fields that only this kind of event has.
        """
        self._last_event_number += 1
        self._events.append(
            {
                "number": self._last_event_number,
                "at_ms": round(asyncio.get_running_loop().time() * 1000),
                "wall_ms": time.time() * 1000,
                "kind": kind,
                "term": term,
                "peer": peer,
                **details,
            }
        )

    def record_link_changes(self, connected_peers: Collection[str]) -> None:
        """Add an event for each peer that has connected or disconnected since the last call."""
        for peer in sorted({*connected_peers} ^ {*self.connected_peers}):
            self.add("link_up" if peer in connected_peers else "link_down", peer=peer)
        self.connected_peers = connected_peers

    def build_report(self, within_s: float) -> dict[str, Any]:
        """Return the events of the last ``within_s`` seconds, oldest first, and this node's current time.

        The time is included because clocks differ between nodes. ``clock_ms`` and an event's ``at_ms`` are
        monotonic. ``wall_ms`` is Unix time, for display only.
        """
        now_ms = round(asyncio.get_running_loop().time() * 1000)
        events = [event for event in self._events if now_ms - event["at_ms"] <= within_s * 1000]
        return {"clock_ms": now_ms, "wall_ms": time.time() * 1000, "events": events}
