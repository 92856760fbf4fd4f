"""The interface between a replica and its request trackers, one for each kind of request.

After a turn's input has arrived, the replica calls ``before_ready``, takes the consensus node's output (a
``Ready``), applies committed entries, and calls ``after_apply``.

Only active trackers are called, so an unused kind of request costs nothing. A tracker registers as active
when it receives a request. The replica unregisters it after the turn in which it becomes idle.

A tracker that fails to register stalls its requests, which the simulator checks. There is no fast path for
single requests, because it would have to know when every other tracker is idle.
"""

from dataclasses import dataclass, field
from typing import Protocol

from raftkv.consensus.ready import Ready
from raftkv.consensus.types import Index
from raftkv.errors import RaftkvError
from raftkv.replica.pending import Completion


class RequestTracker(Protocol):
    """Tracks the pending requests of one kind."""

    @property
    def has_pending_work(self) -> bool:
        """Whether the replica must keep calling this tracker on every turn."""
        ...

    @property
    def due_at_ms(self) -> float:
        """The time by which this tracker needs its next turn; inf if it has no timer running."""
        ...

    def before_ready(self, last_applied: Index, now_ms: float) -> None:
        """Fail expired requests, and submit the rest to the consensus node."""
        ...

    def after_apply(self, ready: Ready, last_applied: Index, now_ms: float) -> bool:
        """Complete the requests that finished in this turn.

        Return True if other requests can now make progress, so another turn must run immediately.
        """
        ...

    def fail_all(self, error_type: type[RaftkvError], detail: str) -> None:
        """Fail all requests at shutdown. Each error says whether its request may have been applied."""
        ...


@dataclass(slots=True)
class TrackerContext:
    """State shared between a replica and its request trackers."""

    # A dict used as an ordered set: a real set's iteration order would make simulations nondeterministic.
    active_trackers: dict[RequestTracker, None] = field(default_factory=dict)

    # Results to deliver at the end of this turn.
    completions: list[Completion] = field(default_factory=list)

    # A sentence for error messages while a full disk blocks requests; otherwise empty.
    disk_full_reason: str = ""

    # The same while this node, or a voter that the quorum needs, is catching up.
    catch_up_reason: str = ""

    @property
    def delay_reason(self) -> str:
        """Why requests time out, or "" if unknown. A full disk comes first, as it also blocks a catch-up."""
        return self.disk_full_reason or self.catch_up_reason
