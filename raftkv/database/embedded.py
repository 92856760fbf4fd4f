"""``node.database``: the in-process API for a program that embeds a node.

Like the REST API, it converts the caller's keys to their stored form (``to_stored_key``), so that callers
can't access the keys that are reserved for locks and accounts.
"""

from collections.abc import Awaitable
from typing import Required, TypedDict, Unpack

from raftkv.database.consistency import LINEARIZABLE, Consistency
from raftkv.database.database import NodeDatabase
from raftkv.database.node_interface import StreamingBackup
from raftkv.database.reads import read_key
from raftkv.errors import BadRequest
from raftkv.state_machine.commands.commands import GrantLease, KeepAlive, RevokeLease
from raftkv.state_machine.commands.operations import Condition, ConditionKind, Delete, Put
from raftkv.state_machine.commands.results import DeleteResult, LeaseResult, PutResult, RevokeResult
from raftkv.state_machine.store.row import Item, to_stored_key


class WriteOptions(TypedDict, total=False):
    """The keyword arguments common to writes."""

    # An absolute event loop time in seconds, such as ``loop.time() + 5``.
    deadline: Required[float]
    # Makes retries safe: within an hour, writes with the same idempotency key are applied only once.
    idempotency_key: str | None
    # The owner of the idempotency key. New leases count towards this user's share of the lease limit.
    user: str


class EmbeddedDatabase:
    """Reads and writes single keys and leases for a program that embeds a node.

    Writes raise the errors of ``CommandExecutor.execute``, and reads those of ``read_key``.
    """

    def __init__(self, database: NodeDatabase) -> None:
        self._database = database

    @property
    def revision(self) -> int:
        """The last revision that this node has applied."""
        return self._database.revision

    async def get(
        self, key: bytes, *, deadline: float, consistency: Consistency = LINEARIZABLE, revision: int = 0
    ) -> Item | None:
        """Return the key's value and revisions as of ``revision`` (0: now), or None if it doesn't exist."""
        return await read_key(
            self._database, _to_stored_key(key), deadline=deadline, consistency=consistency, revision=revision
        )

    def put(
        self,
        key: bytes,
        value: bytes,
        *,
        content_type: str | None = None,
        if_revision: int | Condition | None = None,
        lease: int = 0,
        ttl_ms: int = 0,
        **options: Unpack[WriteOptions],
    ) -> Awaitable[PutResult]:
        """Set ``key`` to ``value``.

        With ``if_revision``, the key must be at this revision (0: it doesn't exist), or meet this condition.
        The key is deleted when ``lease`` ends, or after ``ttl_ms``.

        Raises ``ConditionFailed`` and ``NoSuchLease``.
        """
        command = Put(_to_stored_key(key), value, content_type, _to_condition(if_revision), lease, ttl_ms)
        return self._database.execute(command, **options)

    def delete(
        self, key: bytes, *, if_revision: int | Condition | None = None, **options: Unpack[WriteOptions]
    ) -> Awaitable[DeleteResult]:
        """Delete ``key`` if it exists. ``if_revision`` works as for ``put``."""
        return self._database.execute(Delete(_to_stored_key(key), _to_condition(if_revision)), **options)

    def grant_lease(
        self, ttl_ms: int, *, lease: int = 0, key: bytes | None = None, **options: Unpack[WriteOptions]
    ) -> Awaitable[LeaseResult]:
        """Create a lease with the id ``lease``, or with the next free id if ``lease`` is 0.

        In a sharded store, ``key`` is any key that the lease will be used for. Raises ``LeaseExists`` and
        ``TooManyLeases``.
        """
        stored_key = _to_stored_key(key) if key else key
        return self._database.execute(GrantLease(lease, ttl_ms, stored_key), **options)

    def renew_lease(self, lease: int, *, deadline: float) -> Awaitable[LeaseResult]:
        """Restart the lease's time to live. Raises ``NoSuchLease``."""
        return self._database.execute(KeepAlive(lease), deadline=deadline)

    def revoke_lease(self, lease: int, **options: Unpack[WriteOptions]) -> Awaitable[RevokeResult]:
        """Revoke the lease and delete its keys. Raises ``NoSuchLease``."""
        return self._database.execute(RevokeLease(lease), **options)

    async def backup(self) -> StreamingBackup:
        """Return a backup of this node's state as a stream of chunks. Close it after use."""
        return await self._database.node_interface.backup(with_history=False)


def _to_stored_key(key: bytes) -> bytes:
    if not key:
        raise BadRequest("the key is empty: give at least one byte")
    return to_stored_key(key)


def _to_condition(if_revision: int | Condition | None) -> Condition | None:
    if isinstance(if_revision, int):
        return Condition(ConditionKind.REVISION_IN, (if_revision,))
    return if_revision
