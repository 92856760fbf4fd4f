"""Fills an empty store with etcd's keys, history and leases, at etcd's own revisions.

An import has a random id, and consists of numbered parts. So a part can be sent again, and one of an earlier
attempt changes nothing. Until it is finished, the store accepts no other writes, and no lease expires. Only
users, roles and tokens can change, so that credentials can be revoked. That takes no revision.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from typing import assert_never

from raftkv.state_machine.commands.cost import VISITED, Work
from raftkv.state_machine.commands.etcd import (
    ANY_IMPORT,
    BeginImport,
    CompactImport,
    EtcdImport,
    FinishImport,
    FollowImport,
    ImportChanges,
    ImportLeases,
)
from raftkv.state_machine.commands.results import EtcdResult, Reason, Rejected, Result
from raftkv.state_machine.engine.etcd_state import Import, Phase
from raftkv.state_machine.engine.state import State
from raftkv.state_machine.engine.txn import TxnFailed, malformed
from raftkv.state_machine.store.history import Allowance, History
from raftkv.state_machine.store.lease import (
    HELD_WITHOUT_SHARD_MS,
    MAX_LEASES,
    MIN_ID,
    MIN_TTL_MS,
    NO_SHARD,
    Lease,
)
from raftkv.state_machine.store.row import FIRST_KEY, check_row, lease_of, mod_revision_of

# This stands in for a lease that old rows refer to, but that etcd no longer has.
_ENDED = Lease(MIN_TTL_MS, HELD_WITHOUT_SHARD_MS, own=False)
# One ``BeginImport`` removes at most this many keys or leases of an earlier attempt.
_CLEARED = 2_000


def execute(state: State, command: EtcdImport, work: Work) -> Result:
    """Executes a part of an import. If it raises ``TxnFailed`` or ``BudgetExceeded``, nothing has changed."""
    current = state.etcd.last_import
    store = state.store
    import_id = command.id
    number = command.number
    part = command.part
    is_last = isinstance(part, FinishImport)
    if import_id == ANY_IMPORT and is_last:
        if current.phase in (Phase.NONE, Phase.LOADING):
            raise _rejected(state, current.advice if current.is_running else "there is no import")
        import_id = current.id
        number = current.number + current.is_running
    if import_id == current.id and (is_last or current.is_running) and number <= current.number:
        # This part was already applied, and has been sent again.
        return EtcdResult(store.revision)
    if isinstance(part, BeginImport):
        return _begin(state, import_id, number)
    if (import_id, number) != (current.id, current.number + 1) or not current.is_running:
        raise _rejected(state, "this import has ended, or another one has replaced it")
    history = store.history
    match part:
        case ImportLeases():
            work.spend(2 * VISITED * len(part.leases))
            _add_leases(state, dict(part.leases))
        case ImportChanges():
            work.spend(VISITED * len(part.changes))
            _add_changes(state, part.changes)
        case CompactImport():
            store.revision = max(store.revision, part.revision)
            history.compact(part.revision)
            # The changes of that revision may not have arrived yet.
            history.last_compacted = None
        case FollowImport():
            current.phase = Phase.FOLLOWING
        case FinishImport():
            if current.phase != Phase.FOLLOWING:
                raise malformed("the import is incomplete")
            current.phase = Phase.FINISHED
        case _:
            assert_never(part)
    current.number, current.time_ms = number, state.time_ms
    current.revision, current.changes, current.size_bytes = store.revision, len(history), history.size_bytes
    state.timeline.begin(store.revision)
    load(state)
    return EtcdResult(store.revision)


def load(state: State) -> None:
    """Tell the history and the leases about the import, also after a snapshot was installed."""
    current = state.etcd.last_import
    if state.shards is None and not current.is_running and state.leases.is_held(NO_SHARD):
        # The import has finished, or a backup from during the import was restored.
        state.leases.resume(NO_SHARD, state.time_ms)
    state.store.history.allowance = Allowance(current.revision, current.changes, current.size_bytes)


def _begin(state: State, import_id: int, number: int) -> Result:
    store = state.store
    leases = state.leases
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
    state.timeline.begin(store.revision)
    load(state)
    return EtcdResult(store.revision, more=has_more)


def _add_leases(state: State, ttls_ms: dict[int, int]) -> None:
    leases = state.leases
    if 0 in ttls_ms:
        raise malformed("0 isn't the id of a lease")
    if len(leases) + sum(leases.get(lease) is None for lease in ttls_ms) > MAX_LEASES:
        raise _rejected(state, f"etcd has more than {MAX_LEASES} leases")
    for lease, ttl_ms in ttls_ms.items():
        leases.add(lease, Lease(ttl_ms, HELD_WITHOUT_SHARD_MS, own=False))
        state.store.emptied_leases.append(lease)
    _forget_ended(state)


def _add_changes(state: State, changes: Sequence[tuple[int, bytes, bytes | None]]) -> None:
    store = state.store
    leases = state.leases
    history = state.store.history
    last = history.last_revision if len(history) else 0
    try:
        for revision, key, row in changes:
            if revision < last or key < FIRST_KEY:
                raise ValueError("it is out of order, or its key is reserved")
            last = revision
            if row is not None:
                check_row(row, revision)
                if mod_revision_of(row) != revision:
                    raise ValueError("its row has another revision")
    except ValueError as error:
        raise malformed(f"not a change: {error}") from None
    store.late_changes += bool(changes and changes[0][0] <= store.revision)
    store.revision = max(store.revision, last)
    former = store.adopt([(key, row) for _, key, row in changes])
    history.adopt(
        [
            (revision, key, old, new)
            for (revision, key, new), old in zip(changes, former, strict=True)
            if revision > history.compacted and (old or new)
        ]
    )
    for lease in [lease_of(row) for _, _, row in changes if row]:
        if lease and leases.get(lease) is None:
            leases.add(lease, _ENDED)
    _forget_ended(state)


def _forget_ended(state: State) -> None:
    store = state.store
    leases = state.leases
    for lease in store.emptied_leases:
        if leases.get(lease) == _ENDED and not store.lease_size(lease):
            leases.remove(lease)


def _rejected(state: State, detail: str) -> TxnFailed:
    return TxnFailed(Rejected(Reason.IMPORTING, detail, state.store.revision))
