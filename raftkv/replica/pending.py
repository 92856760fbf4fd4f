"""What all pending requests have in common: limits, deadlines, answers and errors."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from raftkv.consensus.types import NodeId
from raftkv.errors import NoQuorum, Outcome, RaftkvError, TimedOut, TooManyRequests

ErrorFactory = Callable[[Outcome], RaftkvError]
Completion = tuple[Any, Any]
"""A ticket, and its result or ``RaftkvError``."""

LeaderAndTerm = tuple[NodeId | None, int]
"""A leader and its term."""


@dataclass(frozen=True, slots=True)
class ReplicaLimits:
    """Limits on pending requests; all positive."""

    max_batch_commands: int = 1_000

    # The size of the commands in a batch, without lease renewals. A single larger command is still sent.
    max_batch_bytes: int = 256 << 10

    # The number of batches that are submitted and not yet applied. Commands that arrive while this limit is
    # reached make the next batch larger.
    max_inflight_batches: int = 16

    # No batch is added while this many bytes are in flight. Together with the largest batch, they must fit in
    # a link's send queue.
    max_inflight_bytes: int = 8 << 20

    # The number of expensive batches in flight. It is low because lease renewals wait for all of them.
    max_inflight_expensive: int = 4

    # With this many batches in flight, only full batches are submitted.
    max_inflight_partial: int = 2

    # The number of batches since the oldest batch in flight. This limits the size of the session table.
    max_batch_span: int = 1_000

    # This limits both the commands that aren't in a batch yet, and the barriers. Further requests get 429.
    max_waiting_requests: int = 20_000

    # The size of the commands that aren't in a batch yet.
    max_waiting_bytes: int = 64 << 20

    # The work of one turn, in steps of ``state_machine/commands/cost.py``. The entry that reaches it is the turn's last.
    max_turn_work: int = 2_500

    # The wait before a batch is sent again doubles each time, up to this value.
    max_resend_ms: float = 5_000.0

    # Requests without a reply are sent to the leader again after this time, or up to half as long again.
    resend_ms: float = 300.0

    slowest_link_bytes_per_ms: float = 125.0  # 1 Mbit/s


@dataclass(slots=True)
class Waiter:
    # The ticket is None once the request is answered.
    ticket: Any

    deadline_ms: float


def queue_full_error() -> RaftkvError:
    return TooManyRequests("Too many pending requests. Retry later, or use another node", retry_after_ms=100)


def replica_lag_error(leader: NodeId | None, lack_of_space: str = "") -> RaftkvError:
    """Return the error for a read that a quorum has confirmed, but whose entries weren't applied in time.
    ``lack_of_space`` is the cause, or "".
    """
    detail = "This node is behind the others, and did not catch up in time"
    detail += f". {lack_of_space}" if lack_of_space else ": use another node"
    return TimedOut(detail, outcome=Outcome.NOT_APPLIED, leader=leader, retry_after_ms=1000)


def deadline_error(
    leader: NodeId | None, outcome: Outcome, lack_of_space: str, *, is_read: bool
) -> RaftkvError:
    """Return the error for a request that missed its deadline. ``leader`` is the leader that this
    node knows, and ``lack_of_space`` is the cause, or "".
    """
    # NB: clients don't try another node after ``DiskFull``, which is about the whole cluster.
    if lack_of_space and not is_read:
        detail = f"This node could not confirm the write in time. {lack_of_space}"
        return TimedOut(detail, outcome=outcome, leader=leader)
    if leader is not None and not is_read:
        detail = "This node could not confirm the write in time, although the cluster has a leader"
        return TimedOut(detail, outcome=outcome, leader=leader)
    detail = "The leader could not confirm the read with a quorum in time"
    if leader is None:
        detail = "Cluster unavailable: no quorum"
    if lack_of_space:
        detail += f". {lack_of_space}"
    # NB: clients retry if this header is set, so it must not be set for a write that may have been applied.
    retry_after_ms = 1000 if outcome is Outcome.NOT_APPLIED else None
    return NoQuorum(detail, outcome=outcome, retry_after_ms=retry_after_ms)
