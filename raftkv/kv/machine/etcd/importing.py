"""Fills an empty store with etcd's keys, history and leases, at etcd's own revisions.

An import has a random id, and consists of numbered parts. So a part can be sent again, and one of an earlier
attempt changes nothing. From BEGIN to FINISH the store accepts no other writes, and no lease expires. Only
users, roles and tokens can change, so that credentials can be revoked. That takes no revision.
"""

from __future__ import annotations

from enum import IntEnum
from itertools import islice
from typing import Any

from raftkv.kv.commands.cost import VISITED, Work
from raftkv.kv.commands.results import EtcdResult, Reason, Rejected, Result
from raftkv.kv.machine.etcd.state import Import, Phase
from raftkv.kv.machine.state import State
from raftkv.kv.machine.txn import TxnFailed, malformed
from raftkv.kv.store.history import Allowance, History
from raftkv.kv.store.lease import (
    HELD_WITHOUT_SHARD_MS,
    MAX_ETCD_TTL_MS,
    MAX_ID,
    MAX_LEASES,
    MIN_ID,
    MIN_TTL_MS,
    NO_SHARD,
    Lease,
)
from raftkv.kv.store.row import FIRST_KEY, check_row, lease_of, mod_revision_of

ANY_IMPORT = -1  # instead of an id, to finish an import whose process is gone
_MAX_REVISION = 1 << 62
_ENDED = Lease(MIN_TTL_MS, HELD_WITHOUT_SHARD_MS, own=False)  # of old rows: etcd no longer has it
_CLEARED = 2_000  # keys or leases of an earlier attempt, in one step


class Part(IntEnum):
    BEGIN = 1  # [1]: first removes what an interrupted import has left. Repeat it while there is ``more``
    LEASES = 2  # [2, [id, ttl_ms ...]]; the shortest TTL means that it has ended
    CHANGES = 3  # [3, [revision, key, row | nil ...]], in order; nil: the key was deleted
    COMPACT = 4  # [4, revision]: changes up to it, also later parts, aren't kept in the history
    FOLLOW = 5  # [5]: the copy is complete
    FINISH = 6  # [6]: the store accepts writes, and each lease has its whole TTL


def execute(state: State, import_id: int, number: int, part: list[Any], work: Work) -> Result:
    """Raises ``TxnFailed`` and ``BudgetExceeded``; then nothing has changed."""
    current, store = state.etcd.last_import, state.store
    if import_id == ANY_IMPORT and part == [Part.FINISH]:
        if current.phase in (Phase.NONE, Phase.LOADING):
            raise _rejected(state, current.advice if current.is_running else "there is no import")
        import_id, number = current.id, current.number + current.is_running
    if import_id == current.id and (part == [Part.FINISH] or current.is_running) and number <= current.number:
        return EtcdResult(store.revision)  # it was sent again
    if part == [Part.BEGIN]:
        return _begin(state, import_id, number)
    if (import_id, number) != (current.id, current.number + 1) or not current.is_running:
        raise _rejected(state, "this import has ended, or another one has replaced it")
    history = store.history
    assert history is not None
    match part:
        case [Part.LEASES, list(values)] if len(values) % 2 == 0:
            work.spend(VISITED * len(values))
            _add_leases(state, dict(_leases_in(values)))
        case [Part.CHANGES, list(values)] if len(values) % 3 == 0:
            work.spend(VISITED * len(values) // 3)
            _add_changes(state, history, values[::3], values[1::3], values[2::3])
        case [Part.COMPACT, revision] if type(revision) is int and 0 <= revision <= _MAX_REVISION:
            store.revision = max(store.revision, revision)
            history.compact(revision)
            history.last_compacted = None  # its changes may not have arrived yet
        case [Part.FOLLOW]:
            current.phase = Phase.FOLLOWING
        case [Part.FINISH] if current.phase == Phase.FOLLOWING:
            current.phase = Phase.FINISHED
        case _:
            raise malformed("not a part of an import")
    current.number, current.time_ms = number, state.time_ms
    current.revision, current.changes, current.size_bytes = store.revision, len(history), history.size_bytes
    load(state)
    return EtcdResult(store.revision)


def load(state: State) -> None:
    """Tell the history and the leases about the import, also after a snapshot was installed."""
    current = state.etcd.last_import
    if state.shards is None and not current.is_running and state.leases.is_held(NO_SHARD):
        state.leases.resume(NO_SHARD, state.time_ms)  # it has finished, or a backup of it was restored
    if state.store.history is not None:
        state.store.history.allowance = Allowance(current.revision, current.changes, current.size_bytes)


def is_lease(lease: Any, ttl_ms: Any) -> bool:
    """Whether etcd could have such a lease."""
    if not type(lease) is type(ttl_ms) is int:
        return False
    return bool(lease and MIN_ID <= lease <= MAX_ID and MIN_TTL_MS <= ttl_ms <= MAX_ETCD_TTL_MS)


def _begin(state: State, import_id: int, number: int) -> Result:
    store, leases = state.store, state.leases
    assert store.history is not None
    keys = [key for key, _ in islice(store.rows(FIRST_KEY, None), _CLEARED)]
    has_more = bool(keys or len(leases))
    if (has_more and not state.etcd.last_import.is_running) or store.restored_revision:
        raise _rejected(state, "this cluster is in use: import into a new one, without keys and leases")
    store.adopt([(key, None) for key in keys])
    for lease, _ in [] if keys else leases.page(MIN_ID - 1, _CLEARED):
        leases.remove(lease)
    store.revision = max(1, store.revision)
    store.history = History(store.revision if has_more else 0, store.history.checksum)
    store.history.time_ms = state.time_ms
    state.etcd.last_import = Import(import_id, Phase.LOADING, -1 if has_more else number)
    load(state)
    return EtcdResult(store.revision, more=has_more)


def _leases_in(values: list[Any]) -> list[tuple[int, int]]:
    pairs = list(zip(values[::2], values[1::2], strict=True))
    if not all(is_lease(*each) for each in pairs):
        raise malformed("not a lease")
    return pairs


def _add_leases(state: State, ttls_ms: dict[int, int]) -> None:
    leases = state.leases
    if len(leases) + sum(leases.get(lease) is None for lease in ttls_ms) > MAX_LEASES:
        raise _rejected(state, f"etcd has more than {MAX_LEASES} leases")
    for lease, ttl_ms in ttls_ms.items():
        leases.add(lease, Lease(ttl_ms, HELD_WITHOUT_SHARD_MS, own=False))
        state.store.emptied_leases.append(lease)
    _forget_ended(state)


def _add_changes(
    state: State, history: History, revisions: list[Any], keys: list[Any], rows: list[Any]
) -> None:
    store, leases = state.store, state.leases
    last = history.last_revision if len(history) else 0
    try:
        for revision, key, row in zip(revisions, keys, rows, strict=True):
            if type(revision) is not int or not last <= revision <= _MAX_REVISION or key < FIRST_KEY:
                raise ValueError("it is out of order, or its key is reserved")
            last = revision
            if row is not None:
                check_row(row, revision)
                if mod_revision_of(row) != revision:
                    raise ValueError("its row has another revision")
    except (ValueError, TypeError) as error:
        raise malformed(f"not a change: {error}") from None
    store.late_changes += bool(revisions and revisions[0] <= store.revision)
    store.revision = max(store.revision, last)
    former = store.adopt(zip(keys, rows, strict=True))
    changes = zip(revisions, keys, former, rows, strict=True)
    history.adopt([each for each in changes if each[0] > history.compacted and (each[2] or each[3])])
    for lease in map(lease_of, filter(None, rows)):
        if lease and leases.get(lease) is None:
            leases.add(lease, _ENDED)
    _forget_ended(state)


def _forget_ended(state: State) -> None:
    store, leases = state.store, state.leases
    for lease in store.emptied_leases:
        if leases.get(lease) == _ENDED and not store.lease_size(lease):
            leases.remove(lease)


def _rejected(state: State, detail: str) -> TxnFailed:
    return TxnFailed(Rejected(Reason.IMPORTING, detail, state.store.revision))
