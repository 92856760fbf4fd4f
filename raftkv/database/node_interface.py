"""The interfaces through which the database uses its node: replication, status and administration.

Every ``deadline`` is an absolute event loop time in seconds, as for ``asyncio.timeout_at``. Unless noted
otherwise, missing it raises an error whose ``outcome`` says whether the operation may have been applied.
"""

from collections.abc import Awaitable, Iterator, Sequence
from typing import Any, Protocol

from raftkv.base.metrics import NodeMetrics
from raftkv.consensus.types import Index, MembershipChange, NodeId, Term
from raftkv.database.status import DashboardStatus, NodeStatus
from raftkv.errors import NoQuorum, ShuttingDown
from raftkv.replica.interfaces import PeerView


def make_members_unknown_error(node: str) -> NoQuorum:
    """Build the error for a membership request to a node that doesn't have the cluster's data yet."""
    detail = f"{node} doesn't have the cluster's data, so it doesn't know the members. Try another node"
    return NoQuorum(detail, retry_after_ms=250)


def raise_if_fenced(node: UnprivilegedNode) -> None:
    """Raise ``ShuttingDown``, on which clients try another node, if this node's cluster was replaced."""
    if node.fence_reason:
        raise ShuttingDown(node.fence_reason, retry_after_ms=1000)


class StreamingBackup(Iterator[bytes], Protocol):
    """A point-in-time snapshot of the state machine, as an iterator of byte chunks, which may be empty.

    Close the backup after use, because writes can consume extra memory while it is open.
    """

    @property
    def name(self) -> str:
        """A file name for the backup, without a directory."""
        ...

    @property
    def revision(self) -> int: ...

    @property
    def keys(self) -> int:
        """The number of keys in the backup."""
        ...

    @property
    def retained_bytes(self) -> int:
        """The size of the old values that stay in memory because they changed before the backup read them."""
        ...

    def throttle(self) -> Awaitable[None]:
        """Yield the event loop to other tasks. Await this after each chunk."""
        ...

    def close(self) -> None: ...


class UnprivilegedNode(Protocol):
    """The node operations open to every user: waiting, and information that responses reveal anyway.

    NB: these methods have no permission checks. A method that reveals more, or changes anything, belongs in
    ``NodeInterface``.
    """

    # -- the state machine -----------------------------------------------------------------------------------

    def read_barrier(self, deadline: float, *, by_lease: bool = False) -> Awaitable[None]:
        """Wait until this node has applied every write acknowledged anywhere before the call (ReadIndex).

        With ``by_lease``, the leader may respond based on its leader lease, which saves a round trip but
        relies on bounded clock drift.

        Raises ``NoQuorum`` if no majority confirmed in time, and ``TimedOut`` if this node is too far behind.
        """
        ...

    def prepare_stale_read(self, deadline: float) -> Awaitable[None]:
        """Make the leader keep this node up to date for stale reads. Never raises.

        This usually returns immediately. If the leader may have deferred entries because this node was idle,
        the call waits briefly for them (on the order of milliseconds).
        """
        ...

    def wait_for_members_to_apply(
        self, deadline: float, members: frozenset[NodeId] | None = None
    ) -> Awaitable[list[NodeId]]:
        """Wait until ``members`` (default: all) have reached this node's current applied index. Never raises.

        Returns the members that haven't confirmed by the deadline or by this node's shutdown, so an empty
        list means success.
        """
        ...

    def is_catching_up(self, member: NodeId) -> bool:
        """Return whether ``member`` is connected, and the leader reports it as catching up."""
        ...

    def wait_for_revision(self, revision: int, deadline: float) -> Awaitable[None]:
        """Wait until this node has applied ``revision``.

        Raises ``RevisionNotReached``, ``TooManyRequests`` or ``ShuttingDown``. Raises ``ShardMoved`` if any
        shard moves to or from this group during the wait.
        """
        ...

    @property
    def applied_index(self) -> Index:
        """The index of the last log entry that this node has applied completely."""
        ...

    def staleness_ms(self) -> float | None:
        """Return the time in ms since this node last learned that it had applied all committed entries.

        This excludes the transit time of the leader's message. Returns None if the node hasn't caught up with
        a leader since startup, or knows that it isn't a member.
        """
        ...

    def staleness_upper_bound_ms(self) -> float | None:
        """Return an age in ms such that this node has applied every write that was acknowledged longer ago.

        ``staleness_ms`` is an estimate, whereas a quorum has confirmed this bound. Returns None if no bound
        has been confirmed yet, or if the node knows that it isn't a member.
        """
        ...

    @property
    def is_log_stuck(self) -> bool:
        """Whether the leader has had pending entries for seconds and none was applied, so writes time out."""
        ...

    @property
    def disk_full_reason(self) -> str:
        """A sentence naming the members whose full disks block this node's requests, or ""."""
        ...

    def wall_ms(self) -> int | None:
        """Return the Unix time in ms on which the members agree, or None if it isn't known yet."""
        ...

    def cluster_time(self) -> tuple[int, bool]:
        """Return ``(time_ms, is_exact)``: how long the cluster has had a working leader.

        Leases expire by this clock. It isn't exact on a follower, which only knows it as of the last
        heartbeat.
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
        """Whether this node is shutting down. It still responds, but should get no new requests."""
        ...

    @property
    def fence_reason(self) -> str:
        """Why this node serves only its status (``server/monitors/fencing.py``), or "" if it isn't fenced."""
        ...

    def client_url(self, node: NodeId) -> str | None:
        """Return the URL that ``node`` advertises to clients, or None if it isn't known yet."""
        ...

    @property
    def member_urls_checksum(self) -> str:
        """A checksum of all members' URLs. It lags slightly behind ``peers``."""
        ...


class NodeInterface(UnprivilegedNode, Protocol):
    """The full interface of a database's node. Users reach these methods only through ``AuthorizedNode``."""

    # -- the state machine -----------------------------------------------------------------------------------

    def propose(self, command: bytes, deadline: float) -> Awaitable[Any]:
        """Replicate an encoded command, and return its result once it is applied *on this node*.

        Raises ``TooLarge`` immediately if the command is too large to replicate, and ``UpgradeUnfinished`` if
        not all members support it. If the state machine rejects the command, raises the error from
        ``rejection_to_error``. Any other failure raises a ``RaftkvError`` whose ``outcome`` says whether the
        command may have been applied.
        """
        ...

    def check_backup_allowed(self) -> None:
        """Raise ``BadRequest`` if the node runs without the cluster's custom state machine."""
        ...

    async def backup(self, *, with_history: bool = True) -> StreamingBackup:
        """Return a backup of the state machine's current state. Its history has deleted and replaced values.

        Raises ``NoQuorum`` if nothing has been applied yet, ``TooManyRequests`` if too many backups are open,
        and the error of ``check_backup_allowed``.
        """
        ...

    def read_log(self, after: int, deadline: float, backup_id: str = "") -> Awaitable[bytes]:
        """Return an encoded ``replica.excerpt.LogExcerpt`` with the committed entries after index ``after``.

        It contains all entries that were acknowledged before the call, or the first few MiB of them.
        ``backup_id`` identifies the continuous backup for which the node should retain the later entries.

        Raises ``RevisionCompacted`` if this node no longer has these entries, and ``BadRequest`` if there is
        no such index or the node has a custom state machine. Also raises the errors of ``read_barrier``.
        """
        ...

    def take_snapshot(self, deadline: float) -> Awaitable[dict[str, Any]]:
        """Take a snapshot on this node, or wait for the snapshot in progress.

        Returns its ``index``, ``term``, ``time_ms`` and ``bytes`` once it is durable. Raises
        ``SnapshotFailed``, or ``TimedOut`` with the outcome ``unknown``, because the snapshot continues in
        the background.
        """
        ...

    # -- the node and its cluster ----------------------------------------------------------------------------

    @property
    def metrics(self) -> NodeMetrics:
        """This node's counters and histograms."""
        ...

    def status(self) -> NodeStatus:
        """Return this node's status for ``GET /v1/status`` (JSON types only)."""
        ...

    def brief_status(self) -> DashboardStatus:
        """Return the part of ``status`` that the dashboard shows."""
        ...

    def peers(self) -> Sequence[PeerView]:
        """Return the other members, sorted by id."""
        ...

    def members(self) -> dict[str, Any]:
        """Return the members for ``GET /v1/cluster/members`` (JSON types only).

        Raises ``NoQuorum`` if they aren't known yet; see ``make_members_unknown_error``.
        """
        ...

    def transfer_leadership(self, target: NodeId | None, deadline: float) -> Awaitable[tuple[NodeId, Term]]:
        """Transfer leadership to ``target``, and return the new leader and term.

        If ``target`` is None, the most suitable member is chosen.

        Raises ``BadRequest`` if ``target`` isn't a member. Other failures raise a ``RaftkvError`` with the
        outcome ``not_applied`` if the transfer couldn't start, or ``unknown`` if it timed out but may still
        happen.
        """
        ...

    def change_members(self, change: MembershipChange, *, force: bool, deadline: float) -> Awaitable[Index]:
        """Change the membership, and return the index that completes the change once it is applied locally.

        Raises ``ChangeRefused`` if the change is rejected, or another ``RaftkvError``. A rejection's outcome
        is ``not_applied``, or ``unknown`` if the change was resent and another copy may still take effect.
        """
        ...
