"""What front ends use: ``await db.execute(Put(key, value), idempotency_key=k, deadline=d)``.

Rules:

- A ``deadline`` is a time of the event loop's clock in seconds: ``loop.time() + 5``.
- Every failure raises a ``RaftkvError`` whose ``outcome`` says whether the operation may have been applied.
- Every write is a command (``kv/commands``), which a front end builds and passes to ``execute``.
- With an ``idempotency_key``, a write that is repeated within an hour, on any node, is applied only once.
- A write's ``user`` is the one whose idempotency key it is, and in whose share its leases count
  (``kv/store/fair_share.py``). ``UserDatabase`` gives it.
- A read has two steps. ``await refresh(...)`` returns once this node's state is as fresh as required. What
  ``item``, ``view`` and ``lease`` return from then until the next ``await`` is as fresh. ``get`` does both.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Iterator
from typing import Any, Protocol

from raftkv.database.auth.accounts import Accounts
from raftkv.database.auth.etcd_logins import EtcdLogins
from raftkv.database.auth.sessions import Session
from raftkv.database.consistency import (
    LINEARIZABLE,
    Consistency,
    Freshness,
)
from raftkv.database.etcd.operations import EtcdOperations
from raftkv.database.executor import Executor
from raftkv.database.history.reading import HistoryPage, KeyChanges, KeyQuestion, PageQuestion
from raftkv.database.listing import RangeView
from raftkv.database.locks import Locks
from raftkv.database.queue_load import QueueLoad
from raftkv.database.sharding.shard_admin import ShardAdmin
from raftkv.database.sharding.shard_load import Load
from raftkv.database.sharding.sharding import OtherGroups, Sharding
from raftkv.database.types import LeaseState, Statistics
from raftkv.database.watching import Watch
from raftkv.kv.commands.commands import UserCommand
from raftkv.kv.commands.operations import Operation
from raftkv.kv.commands.results import Failure, OperationResult
from raftkv.kv.machine.reading import Read
from raftkv.kv.store.fair_share import NO_USER, FairShares
from raftkv.kv.store.row import Item


class Database(Executor, Protocol):
    """The operations that front ends call.

    ``NodeDatabase`` does the work, and ``UserDatabase`` wraps it in a user's permission checks. An operation
    that is added here must be added to both, or mypy reports it.
    """

    @property
    def sharding(self) -> Sharding:
        """What this node knows of the groups."""
        ...

    @property
    def session(self) -> Session | None:
        """The session of the database's user, or None for the node's own database."""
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
        """The connections to other groups, or None if this node can't reach any."""
        ...

    @property
    def watch_shares(self) -> FairShares:
        """How many watches each user has on this node."""
        ...

    @property
    def user(self) -> str:
        """The name of the database's user, or ``NO_USER`` for the node's own database."""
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

    async def queue_load(self) -> dict[str, QueueLoad]:
        """The jobs of the queues that this group serves, by name."""
        ...

    async def shard_load(self) -> list[Load]:
        """Returns how busy and large each shard is, as this node counted. Other groups' shards show zero."""
        ...

    # -- reads ---------------------------------------------------------------------------------------------

    async def get(
        self, key: bytes, *, deadline: float, consistency: Consistency = LINEARIZABLE, revision: int = 0
    ) -> Item | None:
        """Returns the key's item, or None if it doesn't exist.

        Raises the errors of ``refresh`` and ``item``.
        """
        ...

    def refresh(self, consistency: Consistency, deadline: float) -> Awaitable[Freshness]:
        """Return once this node's state is as fresh as ``consistency`` requires.

        Raises ``NoQuorum``, ``TooStale``, ``NotReached`` or ``RevisionCompacted``.
        """
        ...

    @property
    def revision(self) -> int:
        """The last revision that this node has applied."""
        ...

    def item(self, key: bytes, revision: int = 0) -> Item | None:
        """Returns this node's item of ``key``, now or as it was at ``revision``.

        Raises ``FutureRevision``, ``RevisionCompacted`` and ``ShardMoved``.
        """
        ...

    def view(self, start: bytes, end: bytes | None, revision: int = 0, *, partial: bool = False) -> RangeView:
        """Returns this node's keys from ``start`` to before ``end`` (None: to the last), now or at
        ``revision``.

        With ``partial``, a range that spans several groups shows only this group's keys; see
        ``Sharding.layout``. Raises ``FutureRevision``, ``ShardMoved`` and ``CrossShard``.
        """
        ...

    def read(self, operation: Read, max_bytes: int) -> OperationResult | Failure:
        """The result of an operation on this node now, with at most ``max_bytes`` of keys and values. Raises
        ``ShardMoved`` and ``CrossShard``.
        """
        ...

    def lease(self, lease: int) -> LeaseState | None:
        """Returns the state of a lease, or None if it doesn't exist. Raises ``ShardMoved``."""
        ...

    def leases(self, after: int, limit: int) -> list[LeaseState]:
        """The first ``limit`` leases of this group with an id above ``after``, sorted by id."""
        ...

    def leased_keys(self, lease: int, start: bytes = b"", end: bytes | None = None) -> Iterator[bytes]:
        """The keys of a range that are deleted with ``lease``, sorted. Read them before anything changes."""
        ...

    async def history_page(self, question: PageQuestion, deadline: float) -> HistoryPage:
        """Returns this group's part of a page of keys at earlier moments, or of deleted keys.

        Raises the same errors as ``HistoryReader.page``.
        """
        ...

    async def key_changes(self, question: KeyQuestion, deadline: float) -> KeyChanges:
        """Returns this group's part of a key's history.

        Raises the same errors as ``HistoryReader.key_changes``.
        """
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
        """Waits until ``key`` is put or deleted after the revision ``since``, and returns whether it was.

        The wait ends at the time ``until``, or when the node stops. False means that the key is unchanged up
        to the current revision.

        Raises ``RevisionCompacted`` if ``since`` is a revision of the cluster that this cluster was restored
        from. Also raises as ``Sharding.require_watched``.
        """
        ...

    def statistics(self) -> Statistics: ...

    # -- writes: see ``Executor`` --------------------------------------------------------------------------

    def maybe_submit(
        self,
        command: Operation,
        *,
        deadline: float,
        idempotency_key: str | None = None,
        user: str = NO_USER,
        adds_bytes: int = 0,
    ) -> asyncio.Future[Any] | None:
        """Propose a command now, so that many can be under way without a task for each. Returns None, and
        does nothing, if the command may have to wait for room or for a check: ``execute`` it then.

        It raises as ``execute``, at once or through the future. Pass an error to ``with_condition``.
        """
        ...

    def authorize(self, command: UserCommand) -> None:
        """Raises ``PermissionDenied`` if the user may not apply a command."""
        ...

    def result_bytes(self, command: UserCommand) -> int:
        """Estimates the memory of a command's result (``result_sizes.py``). Never show it to a client."""
        ...

    # -- the quota, and disk space ---------------------------------------------------------------------------

    async def require_room(
        self, adds_bytes: int, deadline: float, idempotency_key: str | None, user: str = NO_USER
    ) -> None:
        """Waits until ``adds_bytes`` of keys and values may be written.

        Raises ``DiskFull``, ``Overloaded``, ``QuotaExceeded``, or what ``NodeInterface.barrier`` raises.
        """
        ...

    async def admit_moved(self, adds_bytes: int, deadline: float) -> None:
        """Waits until ``adds_bytes`` of a shard that moves here may be written.

        Raises the same errors as a write, but at a lower limit: the rest of the quota is for clients, whose
        writes must not fail because of a move.
        """
        ...
