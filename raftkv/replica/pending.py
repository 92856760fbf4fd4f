"""Types, limits and errors shared by all kinds of pending request."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from raftkv.consensus.types import NodeId
from raftkv.errors import NoQuorum, Outcome, RaftkvError, TimedOut, TooManyRequests

ErrorFactory = Callable[[Outcome], RaftkvError]
Completion = tuple[Any, Any]
"""(ticket, result or ``RaftkvError``). A *ticket* is the caller's opaque handle for a request."""

LeaderAndTerm = tuple[NodeId | None, int]
"""The leader's id (None if unknown) and the term."""


@dataclass(frozen=True, slots=True)
class ReplicaLimits:
    """Limits on batching, queueing and retries. All values must be positive.

    A *command batch* is the list of commands in one log entry. It is *in flight* from its submission until it
    is applied or abandoned.
    """

    max_batch_commands: int = 1_000

    # Total size of the commands in a batch, excluding lease renewals. A single command may exceed this.
    max_batch_bytes: int = 256 << 10

    # At this limit, new commands accumulate into a larger next batch.
    max_inflight_batches: int = 16

    # No new batch is submitted while this many bytes are in flight. This limit plus the largest batch must
    # fit in a peer link's send queue.
    max_inflight_bytes: int = 8 << 20

    # Limit on in-flight batches that are slow to apply (``CommandQueue.is_batch_expensive``). Kept low
    # because a lease renewal waits behind all of them.
    max_inflight_expensive: int = 4

    # With this many batches in flight, only full batches are submitted.
    max_inflight_partial: int = 2

    # How far a new batch's sequence number may run ahead of the oldest in-flight batch. This bounds how many
    # numbers the state machine must remember to detect duplicates.
    max_inflight_seq_span: int = 1_000

    # Applies separately to the command queue and to each read queue. Excess requests get HTTP 429.
    max_waiting_requests: int = 20_000

    # Total size of the command queue.
    max_waiting_bytes: int = 64 << 20

    # Limit on the cost of the entries applied in one turn, in the steps of
    # ``state_machine/commands/cost.py``. The turn ends after the entry that reaches this limit.
    max_turn_work: int = 2_500

    # Cap on the exponential backoff between resends of a batch.
    max_resend_ms: float = 5_000.0

    # Time to wait for a reply before resending a request. Batches add up to 50% jitter.
    resend_ms: float = 300.0


@dataclass(slots=True)
class Waiter:
    """A request that is waiting for its result."""

    # The caller's handle. Set to None if a write fails while its batch is in flight.
    ticket: Any

    deadline_ms: float


def make_queue_full_error() -> RaftkvError:
    return TooManyRequests("Too many pending requests. Retry later, or use another node", retry_after_ms=100)


def make_replica_lag_error(leader: NodeId | None, disk_full_reason: str = "") -> RaftkvError:
    """Build the error for a read that a quorum confirmed, but whose index wasn't applied in time."""
    detail = "This node is behind the others, and did not catch up in time"
    detail += f". {disk_full_reason}" if disk_full_reason else ": use another node"
    return TimedOut(detail, outcome=Outcome.NOT_APPLIED, leader=leader, retry_after_ms=1000)


def make_deadline_error(
    leader: NodeId | None, outcome: Outcome, delay_reason: str, *, is_read: bool
) -> RaftkvError:
    """Build the error for a request that missed its deadline.

    ``leader`` is None if no leader is known, ``outcome`` says whether the request may have been applied, and
    ``delay_reason`` is "" unless a full disk or a catch-up blocks requests.
    """
    # Don't use ``DiskFull`` here: clients treat it as cluster-wide, and wouldn't try another node.
    if delay_reason and not is_read:
        detail = f"This node could not confirm the write in time. {delay_reason}"
        return TimedOut(detail, outcome=outcome, leader=leader)
    if leader is not None and not is_read:
        detail = "This node could not confirm the write in time, although the cluster has a leader"
        return TimedOut(detail, outcome=outcome, leader=leader)
    if leader is None:
        detail = "Cluster unavailable: no quorum"
    else:
        detail = "The leader could not confirm the read with a quorum in time"
    if delay_reason:
        detail += f". {delay_reason}"
    # Retry-After makes clients retry, so it must not be set for a write that may have been applied.
    retry_after_ms = 1000 if outcome is Outcome.NOT_APPLIED else None
    return NoQuorum(detail, outcome=outcome, retry_after_ms=retry_after_ms)
