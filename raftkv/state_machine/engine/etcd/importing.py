"""Fills an empty store with etcd's keys, history and leases, at etcd's own revisions.

An import has a random id, and consists of numbered parts. So a part can be sent again, and one of an earlier
attempt changes nothing. Until it is finished, the store accepts no other writes, and no lease expires. Only
users, roles and tokens can change, so that credentials can be revoked. That takes no revision.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from typing import assert_never

from raftkv.state_machine.commands.cost import ROW_VISIT_COST, WorkBudget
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
from raftkv.state_machine.commands.results import EtcdResult, RejectedResult, RejectionCode, Result
from raftkv.state_machine.engine.etcd_state import ImportPhase, ImportState
from raftkv.state_machine.engine.state import MachineState
from raftkv.state_machine.engine.txn import TxnFailed, malformed_error
from raftkv.state_machine.store.history import ChangeHistory, ExtraRetention
from raftkv.state_machine.store.lease import (
    MAX_LEASES,
    MIN_ID,
    MIN_TTL_MS,
    NO_SHARD,
    PAUSED_WITHOUT_SHARD_MS,
    Lease,
)
from raftkv.state_machine.store.row import FIRST_KEY, check_row, unpack_lease_id, unpack_mod_revision

# This stands in for a lease that old rows refer to, but that etcd no longer has.
_EXPIRED_LEASE = Lease(MIN_TTL_MS, PAUSED_WITHOUT_SHARD_MS, is_implicit=False)
# One ``BeginImport`` removes at most this many keys or leases of an earlier attempt.
_CLEAR_BATCH_SIZE = 2_000


def execute(state: MachineState, command: EtcdImport, work: WorkBudget) -> Result:
    """Executes a part of an import. If it raises ``TxnFailed`` or ``BudgetExceeded``, nothing has changed."""
    current = state.etcd.last_import
    store = state.store
    import_id = command.id
    number = command.number
    part = command.part
    is_last = isinstance(part, FinishImport)
    if import_id == ANY_IMPORT and is_last:
        if current.phase in (ImportPhase.NONE, ImportPhase.LOADING):
            raise _rejection_error(
                state, current.rejection_message if current.is_running else "there is no import"
            )
        import_id = current.id
        number = current.last_part_number + current.is_running
    if import_id == current.id and (is_last or current.is_running) and number <= current.last_part_number:
        # This part was already applied, and has been sent again.
        return EtcdResult(store.revision)
    if isinstance(part, BeginImport):
        return _begin_import(state, import_id, number)
    if (import_id, number) != (current.id, current.last_part_number + 1) or not current.is_running:
        raise _rejection_error(state, "this import has ended, or another one has replaced it")
    history = store.history
    match part:
        case ImportLeases():
            work.spend(2 * ROW_VISIT_COST * len(part.leases))
            _add_leases(state, dict(part.leases))
        case ImportChanges():
            work.spend(ROW_VISIT_COST * len(part.changes))
            _add_changes(state, part.changes)
        case CompactImport():
            store.revision = max(store.revision, part.revision)
            history.compact(part.revision)
            # The changes of that revision may not have arrived yet.
            history.last_compacted_changes = None
        case FollowImport():
            current.phase = ImportPhase.FOLLOWING
        case FinishImport():
            if current.phase != ImportPhase.FOLLOWING:
                raise malformed_error("the import is incomplete")
            current.phase = ImportPhase.FINISHED
        case _:
            assert_never(part)
    current.last_part_number, current.time_ms = number, state.time_ms
    current.revision, current.changes, current.size_bytes = store.revision, len(history), history.size_bytes
    state.timeline.start_history_at(store.revision)
    apply_import_state(state)
    return EtcdResult(store.revision)


def apply_import_state(state: MachineState) -> None:
    """Tell the history and the leases about the import, also after a snapshot was installed."""
    current = state.etcd.last_import
    if state.shards is None and not current.is_running and state.leases.is_paused(NO_SHARD):
        # The import has finished, or a backup from during the import was restored.
        state.leases.resume(NO_SHARD, state.time_ms)
    state.store.history.extra_retention = ExtraRetention(
        current.revision, current.changes, current.size_bytes
    )


def _begin_import(state: MachineState, import_id: int, number: int) -> Result:
    store = state.store
    leases = state.leases
    keys = [key for key, _ in islice(store.rows(FIRST_KEY, None), _CLEAR_BATCH_SIZE)]
    has_more = bool(keys or len(leases))
    if (has_more and not state.etcd.last_import.is_running) or store.restored_revision:
        raise _rejection_error(
            state, "this cluster is in use: import into a new one, without keys and leases"
        )
    store.import_rows([(key, None) for key in keys])
    for lease, _ in [] if keys else leases.list_page(MIN_ID - 1, _CLEAR_BATCH_SIZE):
        leases.remove(lease)
    store.revision = max(1, store.revision)
    store.history = ChangeHistory(store.revision if has_more else 0, store.history.checksum)
    store.history.time_ms = state.time_ms
    state.etcd.last_import = ImportState(import_id, ImportPhase.LOADING, -1 if has_more else number)
    state.timeline.start_history_at(store.revision)
    apply_import_state(state)
    return EtcdResult(store.revision, more=has_more)


def _add_leases(state: MachineState, ttls_ms: dict[int, int]) -> None:
    leases = state.leases
    if 0 in ttls_ms:
        raise malformed_error("0 isn't the id of a lease")
    if len(leases) + sum(leases.get(lease) is None for lease in ttls_ms) > MAX_LEASES:
        raise _rejection_error(state, f"etcd has more than {MAX_LEASES} leases")
    for lease, ttl_ms in ttls_ms.items():
        leases.add(lease, Lease(ttl_ms, PAUSED_WITHOUT_SHARD_MS, is_implicit=False))
        state.store.emptied_leases.append(lease)
    _remove_expired_leases(state)


def _add_changes(state: MachineState, changes: Sequence[tuple[int, bytes, bytes | None]]) -> None:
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
                if unpack_mod_revision(row) != revision:
                    raise ValueError("its row has another revision")
    except ValueError as error:
        raise malformed_error(f"not a change: {error}") from None
    store.late_change_count += bool(changes and changes[0][0] <= store.revision)
    store.revision = max(store.revision, last)
    former = store.import_rows([(key, row) for _, key, row in changes])
    history.import_changes(
        [
            (revision, key, old, new)
            for (revision, key, new), old in zip(changes, former, strict=True)
            if revision > history.compacted and (old or new)
        ]
    )
    for lease in [unpack_lease_id(row) for _, _, row in changes if row]:
        if lease and leases.get(lease) is None:
            leases.add(lease, _EXPIRED_LEASE)
    _remove_expired_leases(state)


def _remove_expired_leases(state: MachineState) -> None:
    store = state.store
    leases = state.leases
    for lease in store.emptied_leases:
        if leases.get(lease) == _EXPIRED_LEASE and not store.count_leased_keys(lease):
            leases.remove(lease)


def _rejection_error(state: MachineState, detail: str) -> TxnFailed:
    return TxnFailed(RejectedResult(RejectionCode.IMPORTING, detail, state.store.revision))
