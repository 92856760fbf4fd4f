"""Read consistency levels, and the waits that enforce them. See docs/guide/consistency.md.

A *read barrier* waits until this node has applied every write that was committed before the call. It thereby
*confirms* that the node's state was current at that time.
"""

import asyncio
from typing import Literal, NamedTuple, get_args

from raftkv.base.text import format_duration
from raftkv.database.node_interface import UnprivilegedNode, raise_if_fenced
from raftkv.errors import FutureRevision, NoQuorum, RevisionCompacted, TimedOut, TooStale
from raftkv.state_machine.store.store import Store

ConsistencyLevel = Literal["linearizable", "lease", "stale"]
CONSISTENCY_LEVELS: tuple[ConsistencyLevel, ...] = get_args(ConsistencyLevel)

# How long a read with ``max_staleness_ms`` may wait for the leader.
_MAX_READ_BARRIER_WAIT_S = 1.0


class Consistency(NamedTuple):
    """The consistency requirements of a read.

    The levels are:

    - ``linearizable``: the read sees every write that was acknowledged before it started.
    - ``lease``: the same guarantee, provided that clock drift stays within the configured bound.
    - ``stale``: the read sees this node's current state, which may lag behind.
    """

    level: ConsistencyLevel = "linearizable"
    # The read waits until this node has applied this revision.
    min_revision: int = 0
    # The maximum age of the state, or None for no limit. Applies only to the ``stale`` level.
    max_staleness_ms: float | None = None


class ReadFreshness(NamedTuple):
    """How fresh a read was. ``staleness_ms`` is how old the state may be, or None if it is current."""

    level: ConsistencyLevel
    staleness_ms: float | None


LINEARIZABLE = Consistency()
CURRENT = ReadFreshness("linearizable", None)


async def wait_until_fresh(
    node: UnprivilegedNode, store: Store, consistency: Consistency, deadline: float
) -> ReadFreshness:
    """Wait until this node's state is as fresh as ``consistency`` requires.

    Raises ``NoQuorum``, ``TooStale``, ``RevisionCompacted``, and the errors of
    ``UnprivilegedNode.read_barrier`` and ``UnprivilegedNode.wait_for_revision``.
    """
    level, min_revision, max_staleness_ms = consistency
    if level != "stale":
        await node.read_barrier(deadline, by_lease=level == "lease")
    else:
        # The leader may defer sending entries to an idle node, so ask it to keep this node up to date.
        await node.prepare_stale_read(deadline)
        raise_if_fenced(node)
    if min_revision:
        await node.wait_for_revision(min_revision, deadline)
        reject_pre_restore_revision(store, min_revision)
    if level != "stale":
        return CURRENT if level == "linearizable" else ReadFreshness(level, None)
    if max_staleness_ms is None:
        # With no limit to enforce, an estimate of the age is enough.
        staleness_ms = node.staleness_ms()
        if staleness_ms is None:
            raise NoQuorum(
                "the age of this node's data is unknown: it has just started and has not heard from a "
                "leader, or it is not a member of the cluster",
                retry_after_ms=1000,
            )
        return ReadFreshness(level, staleness_ms)
    return ReadFreshness(level, await _enforce_max_staleness(node, max_staleness_ms, deadline))


async def _enforce_max_staleness(node: UnprivilegedNode, max_staleness_ms: float, deadline: float) -> float:
    """Return an upper bound on the age of the local state in ms, catching up first if it is too old.

    Raises ``TooStale`` if the node can't catch up.
    """
    staleness_ms = node.staleness_upper_bound_ms()
    if staleness_ms is None or staleness_ms > max_staleness_ms:
        # One read barrier per ``max_staleness_ms`` is enough, because it covers all reads in that period.
        try:
            await node.read_barrier(
                min(deadline, asyncio.get_running_loop().time() + _MAX_READ_BARRIER_WAIT_S)
            )
        except (NoQuorum, TimedOut) as error:
            reason = "there is no quorum" if isinstance(error, NoQuorum) else "it is behind the others"
            last_confirmation = "hasn't been confirmed yet"
            if staleness_ms is not None:
                last_confirmation = f"was last confirmed {format_duration(staleness_ms)} ago"
            raise TooStale(
                f"the request allows an age of {format_duration(max_staleness_ms)}, but this node's data "
                f"{last_confirmation}, and can't be confirmed now: {reason}",
                retry_after_ms=1000,
                extra={} if staleness_ms is None else {"staleness_ms": round(staleness_ms)},
            ) from error
        staleness_ms = node.staleness_upper_bound_ms()
    return staleness_ms or 0.0


def check_revision_applied(store: Store, revision: int) -> None:
    """Raise ``FutureRevision`` if this node hasn't applied ``revision``.

    Call this only once the node is fresh enough to serve the read.
    """
    if revision > store.revision:
        raise FutureRevision(
            f"revision {revision} doesn't exist yet: this node is at {store.revision}",
            extra={"revision": store.revision},
        )


def reject_pre_restore_revision(store: Store, revision: int) -> None:
    """Raise ``RevisionCompacted`` for a revision from before this cluster was restored or recovered.

    The writes that a client saw at such a revision may not exist in this cluster. Revision 0 always passes.
    """
    if 0 < revision < store.restored_revision:
        raise make_compacted_error(store, revision, store.restored_revision)


def make_compacted_error(store: Store, revision: int, oldest: int) -> RevisionCompacted:
    """Build the error for a read of ``revision`` when ``oldest`` is the oldest readable revision."""
    if revision <= store.restored_revision:
        detail = (
            "the requested revision is from before this cluster was restored from a backup or recovered, and "
            f"may not be part of its data. Read again, and continue from revision {oldest}"
        )
    else:
        detail = f"revision {revision} is compacted; the oldest that can still be read is {oldest}"
    return RevisionCompacted(detail, extra={"oldest": oldest})
