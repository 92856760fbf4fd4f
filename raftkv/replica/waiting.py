"""What all pending requests have in common: limits, deadlines, answers and errors."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from raftkv.consensus.types import NodeId
from raftkv.errors import NoQuorum, Outcome, RaftkvError, TimedOut, TooManyRequests

ErrorMaker = Callable[[Outcome], RaftkvError]
Answer = tuple[Any, Any]
"""(ticket, result or RaftkvError)"""


@dataclass(frozen=True, slots=True)
class ReplicaLimits:
    """Limits on pending requests; all positive."""

    max_batch_commands: int = 1_000
    max_batch_bytes: int = 256 << 10  # commands; a single larger one is still sent
    min_batch_bytes: int = 32 << 10  # the same limit, at its lowest, while commands are costly
    # batches submitted and not yet applied; commands that arrive meanwhile make the next batch larger
    max_inflight_batches: int = 16
    # no batch is added to so many bytes in flight; with the largest one, they must fit in a link's send queue
    max_inflight_bytes: int = 8 << 20
    max_inflight_costly: int = 4  # batches, while commands are costly: small commands wait for all of them
    # with this many batches in flight, only full ones are submitted
    max_inflight_unfilled: int = 2
    # batches since the oldest one in flight: limits the size of the session table
    max_batch_span: int = 1_000
    max_waiting_requests: int = 20_000  # commands that aren't in a batch yet, and barriers; then 429
    max_waiting_bytes: int = 64 << 20  # commands that aren't in a batch yet
    max_turn_work: int = (
        2_500  # steps of ``kv/commands/cost.py``: the entry that reaches it is the last of a turn
    )
    max_resend_ms: float = 5_000.0  # the maximum of ``resend_ms``, which doubles each time
    # after this time, and up to half as long again, requests without a reply are sent to the leader again
    resend_ms: float = 300.0
    slowest_link_bytes_per_ms: float = 125.0  # 1 Mbit/s


@dataclass(slots=True)
class Waiter:
    ticket: Any  # None: already answered
    deadline_ms: float


def too_many() -> RaftkvError:
    return TooManyRequests("Too many pending requests. Retry later, or use another node", retry_after_ms=100)


def too_late(leader: NodeId | None, outcome: Outcome, *, is_read: bool) -> RaftkvError:
    """Why a request wasn't answered before its deadline. ``leader`` is the one that this node knows."""
    if leader is not None and not is_read:
        detail = "The write was not committed in time, although the cluster has a leader"
        return TimedOut(detail, outcome=outcome, leader=leader)
    detail = "The leader could not confirm the read with a quorum in time"
    if leader is None:
        detail = "Cluster unavailable: no quorum"
    # NB: clients retry if this header is set, so it must not be set for a write that may have been applied.
    retry_after_ms = 1000 if outcome is Outcome.NOT_APPLIED else None
    return NoQuorum(detail, outcome=outcome, retry_after_ms=retry_after_ms)
