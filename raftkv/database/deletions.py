"""Whether one request can delete so many keys. So the log is spared a command that would be rejected."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from operator import itemgetter
from typing import TYPE_CHECKING

from raftkv.errors import TooCostly
from raftkv.kv.machine import KvMachine
from raftkv.kv.store import Store
from raftkv.kv.work import MAX_DELETED, most_deleted

if TYPE_CHECKING:
    from raftkv.database.database import Database

Range = tuple[bytes, bytes | None]
"""The keys from a first one to before a second one; None: to the last."""


async def check_deletion(
    database: Database,
    machine: KvMachine,
    ranges: Sequence[Range],
    deadline: float,
    idempotency_key: str | None,
) -> None:
    """Raises ``TooCostly`` if ``ranges`` hold more keys than one request can delete."""
    store, most = machine.store, most_deleted(machine.work_limit)
    if _count(store, ranges) <= most:
        return
    await database.service.barrier(deadline)  # keys may have been deleted that this node still has
    keys = _count(store, ranges)
    if keys > most and not database.has_applied(idempotency_key):
        raise TooCostly(
            f"{keys} keys are too many to delete atomically; the limit is {most}. Nothing was deleted. To "
            "delete them in pages, use raftkv delete --prefix or Client.delete_prefix, or repeat "
            f'DELETE /v1/kv?prefix=...&limit={MAX_DELETED} until "more" is false',
            extra={"keys": keys},
        )


def _count(store: Store, ranges: Iterable[Range]) -> int:
    """Ranges may overlap."""
    keys, counted_until = 0, b""
    for start, end in sorted(ranges, key=itemgetter(0)):
        keys += store.count(max(start, counted_until), end)
        if end is None:
            break
        counted_until = max(counted_until, end)
    return keys
