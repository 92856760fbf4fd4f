"""What has happened to a node lately, for the dashboard: elections, leaders and links."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Collection
from typing import Any, Literal

NodeEventKind = Literal["candidate", "elected", "follows", "transfer", "stepped_down", "link_down", "link_up"]

MAX_EVENTS = 300


class RecentEventLog:
    """The node's last ``MAX_EVENTS`` events."""

    def __init__(self) -> None:
        self._events = deque[dict[str, Any]](maxlen=MAX_EVENTS)
        self._count = 0
        self._connected_peers: Collection[str] = ()

    def add(self, kind: NodeEventKind, term: int = 0, peer: str | None = None) -> None:
        self._count += 1
        self._events.append(
            {
                "number": self._count,
                "at_ms": round(asyncio.get_running_loop().time() * 1000),
                "wall_ms": time.time() * 1000,
                "kind": kind,
                "term": term,
                "peer": peer,
            }
        )

    def record_link_changes(self, connected: Collection[str]) -> None:
        """Adds an event for each link that has changed.

        ``connected`` has the peers that are connected now.
        """
        for peer in sorted({*connected} ^ {*self._connected_peers}):
            self.add("link_up" if peer in connected else "link_down", peer=peer)
        self._connected_peers = connected

    def get_recent(self, within_s: float) -> dict[str, Any]:
        """Returns the recent events, oldest first, and this node's clocks, because nodes' clocks differ.

        ``clock_ms`` and an event's ``at_ms`` are monotonic. ``wall_ms`` is Unix time, for display only.
        """
        now_ms = round(asyncio.get_running_loop().time() * 1000)
        events = [event for event in self._events if now_ms - event["at_ms"] <= within_s * 1000]
        return {"clock_ms": now_ms, "wall_ms": time.time() * 1000, "events": events}
