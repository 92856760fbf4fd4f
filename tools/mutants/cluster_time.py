"""Mutants of the rules of cluster time, for ``table.py``."""

from __future__ import annotations

from typing import Any

from raftkv.consensus import core as core_module
from raftkv.consensus import election as election_module
from raftkv.consensus import follower as follower_module
from raftkv.consensus import heartbeats as heartbeats_module
from raftkv.consensus.clock import ClusterTimestamp, LeaderClusterClock
from raftkv.consensus.core import RaftState

Patch = tuple[Any, str, Any]


class _TermIgnoringTimestamp(ClusterTimestamp):
    """A timestamp that is compared by its time only, ignoring its term."""

    __slots__ = ()

    def __gt__(self, other: Any) -> bool:
        return bool(self.time_ms > other.time_ms)


def _count_unavailable_time(self: LeaderClusterClock, now_ms: float) -> None:
    """Count all the time since the leader was last available, although no client could write meanwhile."""
    self.base_time_ms += max(0.0, now_ms - self.last_available_at_ms)
    self.last_available_at_ms = now_ms


def _get_last_entry_time(self: RaftState) -> ClusterTimestamp:
    return ClusterTimestamp(self.log.last_term, self.log.last_time_ms)


ALL: dict[str, tuple[Patch, ...]] = {
    "cluster timestamps compared without terms": tuple(
        (module, "ClusterTimestamp", _TermIgnoringTimestamp)
        for module in (core_module, election_module, follower_module, heartbeats_module)
    ),
    "cluster time advances while unavailable": (
        (LeaderClusterClock, "record_availability", _count_unavailable_time),
    ),
    "new leader resumes from the last entry's time": (
        (RaftState, "latest_cluster_time", property(_get_last_entry_time)),
    ),
}
