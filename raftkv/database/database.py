"""The typed operations: ``await db.put(key, value, if_revision=7, idempotency_key=k, deadline=d)``.

Rules:

- A ``deadline`` is a time of the event loop's clock in seconds: ``loop.time() + 5``.
- Every failure raises a ``RaftkvError`` whose ``outcome`` says whether the operation may have been applied.
- With an ``idempotency_key``, a write that is repeated within an hour, on any node, is applied only once.
- A write's ``user`` is the one whose idempotency key it is, and in whose share its leases count
  (``kv/store/fair_share.py``). ``UserDatabase`` gives it.
- Hot paths have no layers at run time: a plain ``put`` returns the future of the node's driver.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Sequence
from typing import Any

from raftkv.database.auth.accounts import Accounts
from raftkv.database.auth.etcd_logins import EtcdLogins
from raftkv.database.auth.sessions import Session
from raftkv.database.deletions import Range, check_deletion
from raftkv.database.etcd.operations import EtcdOperations
from raftkv.database.fingerprint import fingerprint_of
from raftkv.database.locks import Queues
from raftkv.database.node_interface import Service
from raftkv.database.reads import DatabaseReads
from raftkv.database.rejections import condition_failed
from raftkv.database.sharding.shard_admin import ShardAdmin
from raftkv.database.sharding.shard_load import NO_LOAD, Load
from raftkv.database.sharding.sharding import OtherGroups
from raftkv.errors import BadRequest, ConditionFailed, DiskFull, QuotaExceeded
from raftkv.kv.commands.commands import (
    Condition,
    ConditionKind,
    encode_as_user,
    encode_compact,
    encode_delete,
    encode_delete_range,
    encode_grant,
    encode_keep_alive,
    encode_once,
    encode_put,
    encode_revoke,
)
from raftkv.kv.commands.results import (
    CompactResult,
    ConditionNotMet,
    DeleteResult,
    LeaseResult,
    PutResult,
    RevokeResult,
)
from raftkv.kv.machine.machine import KvMachine
from raftkv.kv.store.fair_share import NO_USER, FairShares
from raftkv.kv.store.watch import Hub

_MAX_KEY_CHARS = 256  # of an idempotency key
_LOOK_S = 0.1  # how often a write that waits for space checks whether there is some
_WRITING_SHARE = 0.25  # of its time that is left for the write itself then
_MOVES_SHARE = 0.9  # of the quota: beyond it, the alert for a full store is raised
_COPIES = 3  # of what is written: in the log, and in the next snapshot twice, as the past is in it
_LOOKS = 4  # a node may know only what was free a look ago: then a quarter at a time is the most that is safe


class Database(DatabaseReads):
    """The database on one node, for its event loop."""

    def __init__(
        self,
        service: Service,
        machine: KvMachine,
        hub: Hub,
        *,
        quota_bytes: int = 0,
        root_tokens: Sequence[str] = (),
        other_groups: OtherGroups | None = None,
    ) -> None:
        """``machine``: the node's. ``quota_bytes``: more keys and values aren't stored; 0: no limit.
        ``root_tokens``: clients must authenticate, and these are an administrator's. ``other_groups``:
        None: this node can't reach any.
        """
        super().__init__(service, machine, hub)
        self.session: Session | None = None  # only a ``UserDatabase`` has one
        self.other_groups = other_groups
        self._shard_admin = None
        if other_groups is not None:
            self._shard_admin = ShardAdmin(self, machine, other_groups.connect)
            self.sharding.groups = self._shard_admin.groups
            other_groups.own_identity = lambda: self.sharding.identity
        self._accounts = Accounts(self, machine.store, hub, root_tokens)
        self.write_space = WriteSpace()
        self.watch_shares = FairShares()  # of users' watches: ``UserDatabase`` counts them
        self.queues = Queues(self, machine.store, hub)
        self.etcd = EtcdOperations(self, self, machine)
        self.etcd_logins = EtcdLogins(self, machine)
        self._quota_bytes = quota_bytes or float("inf")

    @property
    def user(self) -> str:
        """Whose database it is; ``NO_USER`` for the node's own."""
        return NO_USER if self.session is None else self.session.user

    @property
    def quota_bytes(self) -> float:
        """How large the store may become; infinite without a limit."""
        return self._quota_bytes

    @property
    def accounts(self) -> Accounts:
        """Users, roles and tokens. ``user_database`` enforces them."""
        return self._accounts

    @property
    def shard_admin(self) -> ShardAdmin:
        """Groups, and the shards that they own."""
        if self._shard_admin is None:
            raise BadRequest("this node can't reach other groups")
        return self._shard_admin

    async def shard_load(self) -> list[Load]:
        """How busy and large each shard is, as this node has counted it. Zero for those of other groups."""
        loads, shards = await self.sharding.load.read(), self._machine.shards
        return [load if shards is None or shards.serving[at] else NO_LOAD for at, load in enumerate(loads)]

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
        adds_bytes = len(key) + len(value)
        if (
            if_revision is None
            and idempotency_key is None
            and not (lease or ttl_ms)
            and self._admits(adds_bytes)
        ):
            if self._machine.shards is not None:
                self.sharding.take(key)
            return self.service.propose(encode_put(key, value, content_type), deadline)
        condition = _condition(if_revision)
        command = encode_put(key, value, content_type, condition, lease=lease, ttl_ms=ttl_ms)
        feature = "leases" if lease or ttl_ms else None
        return self._execute_if(
            condition, command, deadline, idempotency_key, user=user, feature=feature, adds_bytes=adds_bytes
        )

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
        condition = _condition(if_revision)
        return self._execute_if(
            condition, encode_delete(key, condition), deadline, idempotency_key, user=user
        )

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
        if not limit:
            await check_deletion(self, self._machine, [(start, end)], deadline, idempotency_key, user=user)
        command = encode_delete_range(start, end, limit)
        deleted: DeleteResult = await self.execute(
            command, deadline=deadline, idempotency_key=idempotency_key, user=user, feature="transactions"
        )
        return deleted

    def authorize(self, command: bytes) -> None:
        """Raises ``PermissionDenied`` if the user may not apply an encoded command."""

    async def transact(
        self,
        command: bytes,
        *,
        deadline: float,
        adds_bytes: int,
        deletes: Sequence[Range] = (),
        idempotency_key: str | None = None,
        user: str = NO_USER,
        fingerprint: bytes | None = None,
    ) -> Any:
        """Apply a transaction or batch, encoded by ``kv.commands.commands``. ``adds_bytes``: of the keys and
        values that it may store. ``deletes``: ranges that it deletes in any case.

        Returns a ``TxnResult`` or ``BatchResult``. Raises ``TooCostly``, ``DiskFull``, ``QuotaExceeded`` and
        as ``execute``.
        """
        if deletes:
            await check_deletion(self, self._machine, deletes, deadline, idempotency_key, user=user)
        return await self.execute(
            command,
            deadline=deadline,
            idempotency_key=idempotency_key,
            user=user,
            feature="transactions",
            adds_bytes=adds_bytes,
            fingerprint=fingerprint,
        )

    def compact(
        self, revision: int, *, deadline: float, idempotency_key: str | None = None, user: str = NO_USER
    ) -> Awaitable[CompactResult]:
        """Forget what was before ``revision``, which can still be read itself."""
        command = encode_compact(revision)
        return self.execute(
            command, deadline=deadline, idempotency_key=idempotency_key, user=user, feature="history"
        )

    async def execute(
        self,
        command: bytes,
        *,
        deadline: float,
        idempotency_key: str | None = None,
        user: str = NO_USER,
        feature: str | None = None,
        adds_bytes: int = 0,
        fingerprint: bytes | None = None,
    ) -> Any:
        """Apply any encoded command, and return the state machine's result.

        ``feature``: of ``kv.commands.features.FEATURES``, what the command needs. ``adds_bytes``: how much it
        may store. ``fingerprint``: ``fingerprint_of`` the request, if the command is only a part of it, or
        isn't the same each time.

        Raises ``TokenReused`` if ``idempotency_key`` belongs to another request, ``ShardMoved``,
        ``CrossShard``, and as ``Service.propose``.
        """
        if self._machine.shards is not None:
            self.sharding.take_command(command)
        if idempotency_key is not None:
            command = _applied_once(command, idempotency_key, fingerprint)
            feature = feature or "tokens"
        if user != NO_USER and feature is not None:  # without one, it has no key and grants no lease
            command, feature = encode_as_user(user, command), "users' shares"
        if adds_bytes:
            await self.require_room(adds_bytes, deadline, idempotency_key, user)
        if feature is not None:
            await self.service.require(feature, deadline)
        return await self.service.propose(command, deadline)

    async def _execute_if(
        self,
        condition: Condition | None,
        command: bytes,
        deadline: float,
        idempotency_key: str | None,
        **options: Any,
    ) -> Any:
        try:
            return await self.execute(command, deadline=deadline, idempotency_key=idempotency_key, **options)
        except ConditionFailed as failed:
            refused = failed.result
            if not isinstance(refused, ConditionNotMet):
                raise
            raise condition_failed(refused.mod_revision, refused.revision, condition) from None

    def has_applied(self, idempotency_key: str | None, user: str = NO_USER) -> bool:
        """Whether this node has applied a write with this key, and remembers it."""
        return idempotency_key is not None and self._machine.knows(user, idempotency_key)

    # -- the quota, and disk space ---------------------------------------------------------------------------

    async def require_room(
        self, adds_bytes: int, deadline: float, idempotency_key: str | None, user: str = NO_USER
    ) -> None:
        """Return once so many bytes of keys and values may be written. Raises ``DiskFull``,
        ``QuotaExceeded``, or what ``Service.barrier`` raises.
        """
        if not self._admits(adds_bytes):
            await self._wait_for_room(adds_bytes, deadline, idempotency_key, user)

    def _admits(self, adds_bytes: int) -> bool:
        """Whether so many bytes of keys and values may be written now, regardless of what they replace.

        NB: writes under way aren't counted in the quota yet: the store may exceed it by their size.
        """
        return self._store.size_bytes + adds_bytes <= self._quota_bytes and self.write_space.take(adds_bytes)

    async def admit_moved(self, adds_bytes: int, deadline: float) -> None:
        """Return once so many bytes of a shard that moves here may be written. Raises as a write does, but
        earlier: the rest of the quota is for clients, whose writes must not fail because of a move.
        """
        size_bytes = self._store.size_bytes + adds_bytes
        if size_bytes > _MOVES_SHARE * self._quota_bytes:
            raise QuotaExceeded(
                f"the group would hold at least {size_bytes} bytes, and moves fill it only to "
                f"{_MOVES_SHARE:.0%} of its quota of {self._quota_bytes}"
            )
        if not self._admits(adds_bytes):
            await self._wait_for_room(adds_bytes, deadline, None, NO_USER)

    async def _wait_for_room(
        self, adds_bytes: int, deadline: float, idempotency_key: str | None, user: str
    ) -> None:
        """Return once a write that ``_admits`` denied may be done after all: this node may not have known yet
        that keys were deleted, or that the write is applied already; and space may be being freed.

        Raises ``DiskFull``, ``QuotaExceeded``, or what ``Service.barrier`` raises.
        """
        loop = asyncio.get_running_loop()
        give_up_at = deadline - (deadline - loop.time()) * _WRITING_SHARE
        await self.service.barrier(deadline)
        if self.has_applied(idempotency_key, user):
            return
        size_bytes = self._store.size_bytes
        if size_bytes + adds_bytes > self._quota_bytes:
            raise QuotaExceeded(
                f"the store holds {size_bytes} bytes of at most {self._quota_bytes}: delete keys, or restart "
                "the nodes with a larger --quota-bytes",
                extra={"size_bytes": size_bytes, "quota_bytes": self._quota_bytes},
            )
        space = self.write_space
        looks = space.looks  # NB: the last look may not know of deletes
        while not space.take(adds_bytes):
            if (space.looks > looks and not space.may_grow) or loop.time() >= give_up_at:
                raise DiskFull(
                    "no majority of the members has free disk space for this write: delete keys, free disk "
                    "space, or enlarge the disks",
                    retry_after_ms=5000,
                )
            await asyncio.sleep(_LOOK_S)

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
        command = encode_grant(ttl_ms, lease, key if self._machine.shards is not None else None)
        return self.execute(
            command, deadline=deadline, idempotency_key=idempotency_key, user=user, feature="leases"
        )

    def renew_lease(self, lease: int, *, deadline: float) -> Awaitable[LeaseResult]:
        """Restart the lease's time to live. Raises ``NoSuchLease``."""
        return self.execute(encode_keep_alive(lease), deadline=deadline, feature="leases")

    def revoke_lease(
        self, lease: int, *, deadline: float, idempotency_key: str | None = None, user: str = NO_USER
    ) -> Awaitable[RevokeResult]:
        """End the lease now, and delete its keys. Raises ``NoSuchLease``."""
        command = encode_revoke(lease)
        return self.execute(
            command, deadline=deadline, idempotency_key=idempotency_key, user=user, feature="leases"
        )


def _applied_once(command: bytes, key: str, fingerprint: bytes | None) -> bytes:
    """See ``kv/machine/idempotency.py``. Raises ``BadRequest``."""
    if not key or len(key) > _MAX_KEY_CHARS or not (key.isascii() and key.isprintable()):
        raise BadRequest(
            f"Idempotency-Key must be 1 to {_MAX_KEY_CHARS} printable ASCII characters, such as a UUID"
        )
    return encode_once(key, fingerprint or fingerprint_of(command), command)


def _condition(if_revision: int | Condition | None) -> Condition | None:
    if isinstance(if_revision, int):
        return Condition(ConditionKind.REVISION_IN, (if_revision,))
    return if_revision


class WriteSpace:
    """How many bytes clients may write through this node before it looks at the disks again. Unlimited until
    the first ``renew``.
    """

    __slots__ = ("_given_bytes", "_left_bytes", "_paused_looks", "looks", "may_grow")

    def __init__(self) -> None:
        self._given_bytes = self._left_bytes = float("inf")
        self.may_grow = True  # whether it is worth waiting when ``take`` says no
        self.looks = 0  # how often it was renewed
        self._paused_looks = 0

    def renew(self, free_bytes: float, nodes: int, unwritten_bytes: int, *, is_freeing: bool) -> None:
        """``free_bytes``: beyond the reserve, on the disks of a majority; 0 where they are full. So many
        ``nodes`` share it. ``unwritten_bytes``: admitted by this one, and not known to be written.
        ``is_freeing``: space is being made.
        """
        share_bytes = free_bytes / (_COPIES * _LOOKS * max(1, nodes))
        self._given_bytes = self._left_bytes = max(0.0, share_bytes - unwritten_bytes)
        if self._paused_looks:
            self._paused_looks -= 1
            self._given_bytes = self._left_bytes = 0.0
        self.may_grow = is_freeing or free_bytes > 0
        self.looks += 1

    def take(self, size_bytes: int) -> bool:
        """Whether so much may be written now; it is counted then."""
        if size_bytes <= self._left_bytes:
            self._left_bytes -= size_bytes
            return True
        if 0 < self._left_bytes == self._given_bytes:  # one that is larger than the share goes alone
            self._left_bytes = 0.0
            self._paused_looks = _LOOKS - 1
            return True
        return False
