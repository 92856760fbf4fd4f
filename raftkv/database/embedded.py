"""``node.database``: the front end for a program that embeds a node. Like the others, it takes clients' keys,
so no key reaches a reserved row (decision 70).
"""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Any

from raftkv.database.interface import Database
from raftkv.database.node_interface import Backup
from raftkv.errors import BadRequest
from raftkv.kv.commands.results import DeleteResult, LeaseResult, PutResult
from raftkv.kv.store.row import Item, stored_key


class EmbeddedDatabase:
    """Single keys and leases. The methods have the options and errors of those of ``Database``."""

    def __init__(self, database: Database) -> None:
        self._all = database
        self.renew_lease = database.renew_lease
        self.revoke_lease = database.revoke_lease

    @property
    def revision(self) -> int:
        """The last one that this node has applied."""
        return self._all.revision

    async def get(self, key: bytes, *, deadline: float, **options: Any) -> Item | None:
        """The key's value and revisions; None: it doesn't exist."""
        return await self._all.get(_stored(key), deadline=deadline, **options)

    def put(self, key: bytes, value: bytes, *, deadline: float, **options: Any) -> Awaitable[PutResult]:
        """Set ``key``."""
        return self._all.put(_stored(key), value, deadline=deadline, **options)

    def delete(self, key: bytes, *, deadline: float, **options: Any) -> Awaitable[DeleteResult]:
        """Delete ``key``, if it exists."""
        return self._all.delete(_stored(key), deadline=deadline, **options)

    def grant_lease(
        self, ttl_ms: int, *, deadline: float, key: bytes | None = None, **options: Any
    ) -> Awaitable[LeaseResult]:
        """A new lease. ``key``: in a sharded store, one of the keys that it is for."""
        return self._all.grant_lease(ttl_ms, deadline=deadline, key=key and _stored(key), **options)

    async def backup(self) -> Backup:
        """The pieces of a backup of this node's state. Close it after use."""
        return await self._all.service.backup()


def _stored(key: bytes) -> bytes:
    if not key:
        raise BadRequest("the key is empty: give at least one byte")
    return stored_key(key)
