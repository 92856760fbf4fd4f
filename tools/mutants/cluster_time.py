"""Mutants of the rules of cluster time, for ``table.py``."""

from typing import Any

from raftkv.consensus import core as core_module
from raftkv.consensus import election as election_module
from raftkv.consensus import follower as follower_module
from raftkv.consensus import heartbeats as heartbeats_module
from raftkv.consensus.clock import ClusterTimestamp, LeaderClusterClock
from raftkv.consensus.core import RaftState
from tools.mutants.mutant import edit

Patch = tuple[Any, str, Any]


class _TermIgnoringTimestamp(ClusterTimestamp):
    """A timestamp that is compared by its time only, ignoring its term."""

    __slots__ = ()

    def __gt__(self, other: Any) -> bool:
        return bool(self.time_ms > other.time_ms)


ALL: dict[str, tuple[Patch, ...]] = {
    "cluster timestamps compared without terms": tuple(
        (module, "ClusterTimestamp", _TermIgnoringTimestamp)
        for module in (core_module, election_module, follower_module, heartbeats_module)
    ),
    "cluster time advances while unavailable": (
        edit(
            LeaderClusterClock,
            "record_availability",
            "min(elapsed_ms, self.max_unconfirmed_advance_ms)",
            "elapsed_ms",
        ),
    ),
    "new leader resumes from the last entry's time": (
        edit(RaftState, "latest_cluster_time", "self.observed_cluster_time", "ClusterTimestamp(0, 0)"),
    ),
}
