"""Whether one request can delete so many keys. So the log is spared a command that would be rejected."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING

from raftkv.errors import TooCostly
from raftkv.kv.machine import KvMachine
from raftkv.kv.store import Store
from raftkv.kv.work import MAX_DELETED, TAKEN, VISITED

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
    store, most = machine.store, machine.work_limit // (VISITED + TAKEN)
    if _count(store, ranges) <= most:
        return
    await database.service.barrier(deadline)  # keys may have been deleted that this node still has
    keys = _count(store, ranges)
    if keys > most and not database.has_applied(idempotency_key):
        raise TooCostly(
            f"{keys} keys would be deleted at once. Delete them in pages: with limit={MAX_DELETED}, and "
            'again while "more" is true, as raftkv delete --prefix and Client.delete_prefix do',
            extra={"keys": keys},
        )


def _count(store: Store, ranges: Iterable[Range]) -> int:
    return sum(store.count(start, end) for start, end in ranges)
