"""What the database needs of its node, as an interface: the node's driver, and what the node reports.

Every ``deadline`` is a time of the event loop's clock in seconds, as ``asyncio.timeout_at`` takes it. A call
that isn't done by then raises an error whose ``outcome`` says whether it may have been applied.
"""

from __future__ import annotations

from collections.abc import Awaitable, Iterator, Sequence
from typing import Any, Protocol

from raftkv.base.metrics import NodeMetrics
from raftkv.consensus.types import Index, MembershipChange, NodeId, Term
from raftkv.database.status import BriefStatus, NodeStatus
from raftkv.errors import NoQuorum
from raftkv.replica.interfaces import PeerView


def make_members_unknown_error(node: str) -> NoQuorum:
    """The error of a node that is asked for the members before it has the cluster's data."""
    detail = f"{node} doesn't have the cluster's data, so it doesn't know the members. Ask another node"
    return NoQuorum(detail, retry_after_ms=250)


class StreamingBackup(Iterator[bytes], Protocol):
    """The state machine as it was at one moment, as the bytes of a snapshot, in pieces that may be empty.

    Close the backup after use: until then, it costs memory with every write.
    """

    @property
    def name(self) -> str:
        """A file name for the backup, without a directory."""
        ...

    @property
    def revision(self) -> int: ...

    @property
    def keys(self) -> int: ...

    @property
    def kept_bytes(self) -> int:
        """The size of the rows that were changed since, and are kept because they are still to be read."""
        ...

    def rest(self) -> Awaitable[None]:
        """Gives other tasks their share of the event loop. Await it after each piece."""
        ...

    def close(self) -> None: ...


class UnprivilegedNode(Protocol):
    """The part of a node that every user may use: what each response says anyway, and waiting.

    NB: nothing checks these members. Declare one that shows more, or changes anything, in ``NodeInterface``.
    """

    # -- the state machine -----------------------------------------------------------------------------------

    def read_barrier(self, deadline: float, *, by_lease: bool = False) -> Awaitable[None]:
        """Waits until this node holds every write that was acknowledged anywhere before the call (ReadIndex).

        With ``by_lease``, the leader may answer under its lease, which saves a round trip and relies on
        bounded clock drift.

        Raises ``NoQuorum`` if no majority confirmed in time, and ``TimedOut`` if this node is too far behind.
        """
        ...

    def prepare_stale_read(self, deadline: float) -> Awaitable[None]:
        """Has the leader keep this node up to date for stale reads. It never raises.

        It usually returns at once. If the leader may have held entries back because this node was idle, it
        waits for them, but only for some milliseconds.
        """
        ...

    def wait_for_members_to_apply(self, deadline: float) -> Awaitable[list[NodeId]]:
        """Wait until every member has applied what this node has applied now. Returns the members that
        haven't confirmed that at the deadline, or when this node stops: usually none. It never raises.
        """
        ...

    def wait_for_revision(self, revision: int, deadline: float) -> Awaitable[None]:
        """Return once this node has applied ``revision``.

        Raises ``RevisionNotReached``, ``TooManyRequests`` or ``ShuttingDown``; ``ShardMoved`` if any shard comes or
        leaves meanwhile.
        """
        ...

    def staleness_ms(self) -> float | None:
        """Returns how long ago this node last heard that it has applied everything committed, in ms.

        Returns None if it has not heard from a leader yet, or knows that it isn't a member. The time that the
        leader's message took isn't included.
        """
        ...

    def confirmed_age_ms(self) -> float | None:
        """Returns an age in ms such that all older acknowledged writes are certainly applied on this node.

        Returns None if the node has never asked for a confirmation, or knows that it isn't a member.
        """
        ...

    @property
    def is_log_stuck(self) -> bool:
        """Whether the leader has had entries for seconds, and none was applied: writes time out."""
        ...

    @property
    def disk_full_reason(self) -> str:
        """A sentence that says whose full disk keeps this node's requests from finishing, or ""."""
        ...

    def wall_ms(self) -> int | None:
        """The date and time on which the members agree, in ms since 1970, or None if it isn't known yet."""
        ...

    def cluster_time(self) -> tuple[int, bool]:
        """Returns the cluster time in ms, and whether it is exact. A follower has the last
        heartbeat's time.
        """
        ...

    # -- the node and its cluster ----------------------------------------------------------------------------

    @property
    def node_id(self) -> NodeId: ...

    @property
    def cluster_id(self) -> str: ...

    @property
    def previous_cluster_ids(self) -> Sequence[str]:
        """The clusters that this one was restored or recovered from, newest first."""
        ...

    @property
    def replaced_cluster_ids(self) -> Sequence[str]:
        """The other clusters that ran on these nodes before a restore. Their data may be unrelated."""
        ...

    @property
    def leader(self) -> NodeId | None:
        """The leader, as far as this node knows."""
        ...

    @property
    def term(self) -> int:
        """The latest term that this node knows."""
        ...

    @property
    def stopping(self) -> bool:
        """Whether this node is shutting down. It still answers, but should get no new requests."""
        ...

    def client_url(self, node: NodeId) -> str | None:
        """The URL that ``node`` advertises to clients; None until it is known."""
        ...

    @property
    def members_checksum(self) -> str:
        """A checksum of the URLs of all members. It lags behind ``peers`` by a moment."""
        ...


class NodeInterface(UnprivilegedNode, Protocol):
    """The node that a database runs on. Users reach these members only through ``authorized.AuthorizedNode``."""

    # -- the state machine -----------------------------------------------------------------------------------

    def propose(self, command: bytes, deadline: float) -> Awaitable[Any]:
        """Replicate an encoded command. Returns the state machine's result, once applied *on this node*.

        Raises ``TooLarge`` at once if the command couldn't be replicated, and ``UpgradeUnfinished`` if not
        all members support it. Later, it raises what ``rejections.rejection_to_error`` returns if the state machine
        rejects the command, and otherwise a ``RaftkvError`` whose ``outcome`` says whether the command may
        have been applied.
        """
        ...

    async def backup(self) -> StreamingBackup:
        """Returns a backup of the state machine as it is now.

        Raises ``NoQuorum`` if nothing has been applied yet, ``TooManyRequests`` if too many are being read,
        and ``BadRequest`` if the node has a program's own state machine.
        """
        ...

    def read_log(self, after: int, deadline: float) -> Awaitable[bytes]:
        """Returns an encoded ``replica.excerpt.LogExcerpt`` with the committed entries after the index
        ``after``: all that were acknowledged before the call, or the first few MiB of them.

        Raises ``RevisionCompacted`` if this node no longer has these entries, and ``BadRequest`` if there is
        no such index, or the node has a program's own state machine. Also raises the errors of ``read_barrier``.
        """
        ...

    def take_snapshot(self, deadline: float) -> Awaitable[dict[str, Any]]:
        """Take a snapshot on this node, or wait for the one that is being taken. Returns what it covers once
        it is durable: ``index``, ``term``, ``time_ms``, ``bytes``.

        Raises ``SnapshotFailed``, or ``TimedOut`` (``unknown``: it continues).
        """
        ...

    # -- the node and its cluster ----------------------------------------------------------------------------

    @property
    def metrics(self) -> NodeMetrics:
        """This node's counters and histograms."""
        ...

    def status(self) -> NodeStatus:
        """This node's state, as ``GET /v1/status`` returns it (JSON types only)."""
        ...

    def brief_status(self) -> BriefStatus:
        """The part of ``status`` that the dashboard shows."""
        ...

    def peers(self) -> Sequence[PeerView]:
        """The other members, sorted by id."""
        ...

    def members(self) -> dict[str, Any]:
        """The members, as ``GET /v1/cluster/members`` returns them (JSON types only). Raises the error of
        ``make_members_unknown_error``.
        """
        ...

    def transfer_leadership(self, target: NodeId | None, deadline: float) -> Awaitable[tuple[NodeId, Term]]:
        """Transfer leadership to ``target``; None: to the fittest member. Returns the new leader and term.

        Raises ``BadRequest`` if ``target`` isn't a member, and otherwise a ``RaftkvError``: ``not_applied``
        if it could not be tried, ``unknown`` if it didn't happen in time and still may.
        """
        ...

    def change_members(self, change: MembershipChange, *, force: bool, deadline: float) -> Awaitable[Index]:
        """Change the membership. Returns the index at which the change is complete, once applied here.

        Raises ``ChangeRefused`` (``not_applied``), and otherwise a ``RaftkvError``.
        """
        ...
