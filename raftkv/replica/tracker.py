"""Which parts of a replica have pending requests. A turn visits only those (decision 128).

A part adds itself to the agenda when it gets a request. The replica removes it after the turn that leaves it
without any. So a kind of request costs nothing while nobody makes one.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Protocol

from raftkv.consensus.ready import Ready
from raftkv.consensus.types import Index
from raftkv.errors import RaftkvError
from raftkv.replica.pending import Completion


class RequestTracker(Protocol):
    """Tracks the pending requests of one kind. ``applied`` is the last entry that the replica has applied."""

    @property
    def is_active(self) -> bool:
        """Whether turns must still visit this part."""
        ...

    @property
    def due_ms(self) -> float:
        """The latest time at which a turn must visit this part."""
        ...

    def end_turn(self, applied: Index, now_ms: float) -> None:
        """Fail the requests that are late, and pass the others to the consensus node."""
        ...

    def after_apply(self, ready: Ready, applied: Index, now_ms: float) -> bool:
        """Answer the requests that the turn has completed. Returns whether others can go on now, so that
        another turn must follow at once.
        """
        ...

    def fail_all(self, error: type[RaftkvError], detail: str) -> None:
        """Answer all requests because the replica stops, each with its correct outcome."""
        ...


@dataclass(slots=True)
class TrackerContext:
    """What a replica shares with its parts."""

    # The active parts. This is a dict, because the order of a set would differ between simulated runs.
    active_trackers: dict[RequestTracker, None] = field(default_factory=dict)

    # The answers that are due at the end of this turn.
    completions: list[Completion] = field(default_factory=list)

    # While a full disk keeps requests from finishing, this sentence says so.
    disk_full_reason: str = ""
