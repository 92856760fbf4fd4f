"""The typed operations: ``await db.put(key, value, if_revision=7, idempotency_key=k, deadline=d)``.

Rules:

- A ``deadline`` is a time of the event loop's clock in seconds: ``loop.time() + 5``.
- Every failure raises a ``RaftkvError`` whose ``outcome`` says whether the operation may have been applied.
- With an ``idempotency_key``, a write that is repeated within an hour, on any node, is applied only once.
- A write's ``user`` is the one whose idempotency key it is, and in whose share its leases count
  (``kv/store/fair_share.py``). ``UserDatabase`` gives it.
- A read has two steps. ``await refresh(...)`` returns once this node's state is as fresh as required. What
  ``item``, ``view`` and ``lease`` return from then until the next ``await`` is as fresh. ``get`` does both.
- Hot paths have no layers at run time: a plain ``put`` returns the future of the node's driver.
"""

from __future__ import annotations

from collections.abc import Awaitable, Iterator, Sequence
from typing import Any, Protocol

from raftkv.database.auth.accounts import Accounts
from raftkv.database.auth.etcd_logins import EtcdLogins
from raftkv.database.auth.sessions import Session
from raftkv.database.consistency import (
    LINEARIZABLE,
    Consistency,
    Freshness,
)
from raftkv.database.deletions import Range
from raftkv.database.etcd.operations import EtcdOperations
from raftkv.database.history.reading import HistoryPage, KeyChanges, KeyQuestion, PageQuestion
from raftkv.database.listing import RangeView
from raftkv.database.locks import Locks
from raftkv.database.node_interface import NodeInterface
from raftkv.database.sharding.shard_admin import ShardAdmin
from raftkv.database.sharding.shard_load import Load
from raftkv.database.sharding.sharding import OtherGroups, Sharding
from raftkv.database.types import LeaseState, Statistics
from raftkv.database.watching import Watch
from raftkv.kv.commands.commands import UserCommand
from raftkv.kv.commands.operations import Condition
from raftkv.kv.commands.results import (
    CompactResult,
    DeleteResult,
    LeaseResult,
    PutResult,
    RevokeResult,
)
from raftkv.kv.store.fair_share import NO_USER, FairShares
from raftkv.kv.store.row import Item


class Database(Protocol):
    """What front ends use. ``NodeDatabase`` does the work, and ``UserDatabase`` wraps it in a user's
    permission checks. An operation that is added here must be added to both, or mypy reports it.
    """

    @property
    def service(self) -> NodeInterface:
        """The node that it runs on."""
        ...

    @property
    def sharding(self) -> Sharding:
        """What this node knows of the groups."""
        ...

    @property
    def session(self) -> Session | None:
        """Of its user; None for the node's own database."""
        ...

    @property
    def locks(self) -> Locks:
        """Locks, elections and services."""
        ...

    @property
    def etcd(self) -> EtcdOperations:
        """The operations of etcd's API."""
        ...

    @property
    def etcd_logins(self) -> EtcdLogins:
        """The tokens that etcd's clients get for a password."""
        ...

    @property
    def other_groups(self) -> OtherGroups | None:
        """None: this node can't reach any."""
        ...

    @property
    def watch_shares(self) -> FairShares:
        """How many watches each user has on this node."""
        ...

    @property
    def user(self) -> str:
        """Whose database it is; ``NO_USER`` for the node's own."""
        ...

    @property
    def quota_bytes(self) -> float:
        """How large the store may become; infinite without a limit."""
        ...

    @property
    def accounts(self) -> Accounts:
        """Users, roles and tokens. ``UserDatabase`` enforces them."""
        ...

    @property
    def shard_admin(self) -> ShardAdmin:
        """Groups, and the shards that they own."""
        ...

    async def shard_load(self) -> list[Load]:
        """How busy and large each shard is, as this node has counted it. Zero for those of other groups."""
        ...

    # -- reads ---------------------------------------------------------------------------------------------

    async def get(
        self, key: bytes, *, deadline: float, consistency: Consistency = LINEARIZABLE, revision: int = 0
    ) -> Item | None:
        """The key's value and revisions; None: it doesn't exist. Raises as ``refresh`` and ``item`` do."""
        ...

    def refresh(self, consistency: Consistency, deadline: float) -> Awaitable[Freshness]:
        """Return once this node's state is as fresh as ``consistency`` requires.

        Raises ``NoQuorum``, ``TooStale``, ``NotReached`` or ``RevisionCompacted``.
        """
        ...

    @property
    def revision(self) -> int:
        """The last one that this node has applied."""
        ...

    def item(self, key: bytes, revision: int = 0) -> Item | None:
        """``key`` on this node, now or as it was at ``revision``. Raises ``FutureRevision``,
        ``RevisionCompacted`` and ``ShardMoved``.
        """
        ...

    def view(self, start: bytes, end: bytes | None, revision: int = 0, *, partial: bool = False) -> RangeView:
        """The keys from ``start`` to before ``end`` (None: to the last) on this node, now or as they were at
        ``revision``. ``partial``: if several groups may have them, only this group's; see
        ``Sharding.layout``. Raises ``FutureRevision``, ``ShardMoved`` and ``CrossShard``.
        """
        ...

    def lease(self, lease: int) -> LeaseState | None:
        """None: there is no such lease. Raises ``ShardMoved``."""
        ...

    def leases(self, after: int, limit: int) -> list[LeaseState]:
        """The first ``limit`` leases of this group with an id above ``after``, sorted by id."""
        ...

    def leased_keys(self, lease: int, start: bytes = b"", end: bytes | None = None) -> Iterator[bytes]:
        """The keys of a range that are deleted with ``lease``, sorted. Read them before anything changes."""
        ...

    async def history_page(self, question: PageQuestion, deadline: float) -> HistoryPage:
        """This group's part of some keys at earlier moments. Raises as ``HistoryReader.page``."""
        ...

    async def key_changes(self, question: KeyQuestion, deadline: float) -> KeyChanges:
        """This group's part of a key's history. Raises as ``HistoryReader.key_changes``."""
        ...

    # -- watches -------------------------------------------------------------------------------------------

    def watch(self, start: bytes, end: bytes | None, after: int | None = None) -> Watch:
        """Watch the keys from ``start`` to before ``end`` (None: to the last) for changes after the revision
        ``after`` (None: from now on). Raises ``ShardMoved`` and ``CrossShard``.
        """
        ...

    def check_watches(self, most: int) -> None:
        """Raises ``ShuttingDown`` if the node is stopping, and ``TooManyRequests`` if there are ``most``
        watches.
        """
        ...

    def close_watches(self) -> None:
        """End all current and future watches: they must continue on another node."""
        ...

    async def require_history(self, after: int, deadline: float) -> None:
        """Return if the changes after the revision ``after`` are kept. Raises ``RevisionCompacted``."""
        ...

    async def wait_for_change(self, key: bytes, since: int, *, until: float) -> bool:
        """Whether ``key`` is put or deleted after the revision ``since``, and before the time ``until``.
        False, too, if the node stops meanwhile. False means that it is unchanged up to the current revision.
        Raises ``RevisionCompacted`` if ``since`` is of the cluster that this one was restored from, and
        as ``Sharding.require_watched``.
        """
        ...

    def statistics(self) -> Statistics: ...

    # -- writes --------------------------------------------------------------------------------------------

    def put(
        self,
        key: bytes,
        value: bytes,
        *,
        deadline: float,
        content_type: str | None = None,
        if_revision: int | Condition | None = None,
        lease: int = 0,
        ttl_ms: int = 0,
        idempotency_key: str | None = None,
        user: str = NO_USER,
    ) -> Awaitable[PutResult]:
        """Set ``key``. ``if_revision``: only if the key is at this revision (0: doesn't exist), or meets this
        condition. ``lease``: delete the key with this lease; or ``ttl_ms``: after this time.

        Raises ``ConditionFailed``, ``NoSuchLease``, ``DiskFull``, ``QuotaExceeded`` and as ``execute``.
        """
        ...

    def delete(
        self,
        key: bytes,
        *,
        deadline: float,
        if_revision: int | Condition | None = None,
        idempotency_key: str | None = None,
        user: str = NO_USER,
    ) -> Awaitable[DeleteResult]:
        """Delete ``key``, if it exists. Parameters and errors are those of ``put``."""
        ...

    async def delete_range(
        self,
        start: bytes,
        end: bytes | None,
        *,
        deadline: float,
        limit: int = 0,
        idempotency_key: str | None = None,
        user: str = NO_USER,
    ) -> DeleteResult:
        """Delete the keys from ``start`` to before ``end`` (None: to the last), at one revision. ``limit``:
        only the first so many; 0: all. Raises ``TooCostly`` if they are too many for one request.
        """
        ...

    def authorize(self, command: UserCommand) -> None:
        """Raises ``PermissionDenied`` if the user may not apply a command."""
        ...

    async def transact(
        self,
        command: UserCommand,
        *,
        deadline: float,
        adds_bytes: int,
        deletes: Sequence[Range] = (),
        idempotency_key: str | None = None,
        user: str = NO_USER,
        fingerprint: bytes | None = None,
    ) -> Any:
        """Apply a transaction or batch. ``adds_bytes``: of the keys and
        values that it may store. ``deletes``: ranges that it deletes in any case.

        Returns a ``TxnResult`` or ``BatchResult``. Raises ``TooCostly``, ``DiskFull``, ``QuotaExceeded`` and
        as ``execute``.
        """
        ...

    def compact(
        self, revision: int, *, deadline: float, idempotency_key: str | None = None, user: str = NO_USER
    ) -> Awaitable[CompactResult]:
        """Forget what was before ``revision``, which can still be read itself."""
        ...

    async def execute(
        self,
        command: UserCommand,
        *,
        deadline: float,
        idempotency_key: str | None = None,
        user: str = NO_USER,
        feature: str | None = None,
        adds_bytes: int = 0,
        fingerprint: bytes | None = None,
    ) -> Any:
        """Apply any command, and return the state machine's result.

        ``feature``: of ``kv.commands.features.FEATURES``, what the command needs. ``adds_bytes``: how much it
        may store. ``fingerprint``: ``fingerprint_of`` the request, if the command is only a part of it, or
        isn't the same each time.

        Raises ``TokenReused`` if ``idempotency_key`` belongs to another request, ``ShardMoved``,
        ``CrossShard``, and as ``NodeInterface.propose``.
        """
        ...

    def has_applied(self, idempotency_key: str | None, user: str = NO_USER) -> bool:
        """Whether this node has applied a write with this key, and remembers it."""
        ...

    # -- the quota, and disk space ---------------------------------------------------------------------------

    async def require_room(
        self, adds_bytes: int, deadline: float, idempotency_key: str | None, user: str = NO_USER
    ) -> None:
        """Return once so many bytes of keys and values may be written. Raises ``DiskFull``,
        ``Overloaded``, ``QuotaExceeded``, or what ``NodeInterface.barrier`` raises.
        """
        ...

    async def admit_moved(self, adds_bytes: int, deadline: float) -> None:
        """Return once so many bytes of a shard that moves here may be written. Raises as a write does, but
        earlier: the rest of the quota is for clients, whose writes must not fail because of a move.
        """
        ...

    # -- leases --------------------------------------------------------------------------------------------

    def grant_lease(
        self,
        ttl_ms: int,
        *,
        deadline: float,
        lease: int = 0,
        key: bytes | None = None,
        idempotency_key: str | None = None,
        user: str = NO_USER,
    ) -> Awaitable[LeaseResult]:
        """A new lease. ``lease``: its id; 0: the next free one. ``key``: in a sharded store, one of the keys
        that it is for. Raises ``LeaseExists``, ``TooManyLeases``.
        """
        ...

    def renew_lease(self, lease: int, *, deadline: float) -> Awaitable[LeaseResult]:
        """Restart the lease's time to live. Raises ``NoSuchLease``."""
        ...

    def revoke_lease(
        self, lease: int, *, deadline: float, idempotency_key: str | None = None, user: str = NO_USER
    ) -> Awaitable[RevokeResult]:
        """End the lease now, and delete its keys. Raises ``NoSuchLease``."""
        ...
