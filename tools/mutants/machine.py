"""Mutants of the state machine, and of cluster time, for ``table.py``."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from copy import copy
from typing import Any

from raftkv.consensus.log import Log
from raftkv.consensus.roles import Leader
from raftkv.protocol.numbered_keys import SequencedKey
from raftkv.server.monitors.housekeeping import LeaderHousekeeper
from raftkv.sim.node.checked_node import ObservedKvMachine
from raftkv.state_machine.commands.commands import Tick
from raftkv.state_machine.commands.interface import ApplyResult
from raftkv.state_machine.commands.results import Result, unpack_result
from raftkv.state_machine.engine import machine as machine_module
from raftkv.state_machine.engine import snapshot as snapshot_module
from raftkv.state_machine.engine.idempotency import execute_once
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.engine.txn import TxnExecutor
from raftkv.state_machine.idempotency.keys import IdempotencyTable
from raftkv.state_machine.idempotency.stored_result import StoredResult
from raftkv.state_machine.store.history import Change, ChangeHistory
from raftkv.state_machine.store.lease import Lease, LeaseTable
from raftkv.state_machine.store.range_reader import RangeReader
from raftkv.state_machine.store.row import unpack_item
from raftkv.state_machine.store.slices import Sliced, run_to_completion
from raftkv.state_machine.store.store import Item, NewRows, Store

Execute = Callable[[Any], Sliced[Result]]
IdempotencyKey = str | SequencedKey
Patch = tuple[Any, str, Any]


# -- snapshots ---------------------------------------------------------------------------------------------


def _export_no_results(self: IdempotencyTable) -> list[tuple[str, StoredResult]]:
    return []


def _omit_leases_from_snapshot() -> Patch:
    original = snapshot_module._export_tables_and_history

    def export_tables_and_history(
        machine: Any, history: ChangeHistory
    ) -> tuple[dict[str, int], Iterator[list[Any]]]:
        without_leases = copy(machine)
        without_leases.leases = LeaseTable()
        without_leases.leases.next_id = machine.leases.next_id
        return original(without_leases, history)

    return snapshot_module, "_export_tables_and_history", export_tables_and_history


def _omit_history_from_snapshot() -> Patch:
    """Export a snapshot as if the whole history had been compacted."""
    original = snapshot_module._export_tables_and_history

    def export_tables_and_history(
        machine: Any, history: ChangeHistory
    ) -> tuple[dict[str, int], Iterator[list[Any]]]:
        return original(machine, ChangeHistory(machine.store.revision, history.checksum))

    return snapshot_module, "_export_tables_and_history", export_tables_and_history


def _reset_history_checksum(compacted: int, checksum: int) -> ChangeHistory:
    return ChangeHistory(compacted)


# -- time --------------------------------------------------------------------------------------------------


def _apply_with_local_clock(self: ObservedKvMachine, time_ms: int, data: bytes) -> Sliced[ApplyResult | None]:
    self.current_batch_time_ms = time_ms
    self.current_batch_data = data
    self.is_current_batch_new = False
    server = self._on_applied.__self__  # type: ignore[attr-defined]
    applied = yield from KvMachine.apply_in_slices(self, int(server.monotonic_ms), data)
    self._on_applied(time_ms, data, applied)
    return applied


def _reset_time_for_each_leader() -> Patch:
    return Log, "last_time_ms", property(lambda self: 0)


def _double_cluster_time(self: Leader, now_ms: float) -> int:
    return 2 * self.clock.cluster_time_at(now_ms)


def _add_uptime_to_cluster_time(self: Leader, now_ms: float) -> int:
    """Add the leader's uptime before its election to the cluster time."""
    return self.clock.cluster_time_at(now_ms) + int(self.since_ms)


def _pretend_to_renew(self: LeaseTable, lease: int, time_ms: int) -> Lease | None:
    """Report a lease as renewed, but leave its expiry unchanged."""
    stored_lease = self.get(lease)
    return stored_lease and stored_lease._replace(expires_at_ms=time_ms + stored_lease.ttl_ms)


def _suppress_ticks() -> Patch:
    original = LeaderHousekeeper._next_command

    def next_command(self: LeaderHousekeeper) -> object:
        return None if isinstance(command := original(self), Tick) else command

    return LeaderHousekeeper, "_next_command", next_command


# -- commands ----------------------------------------------------------------------------------------------


def _commit_rows_separately(self: Store, changes: NewRows) -> None:
    """Commit each change at a separate revision."""
    for key, row in changes.items():
        _original_commit(self, {key: row})


_original_commit = Store.commit


def _commit_partial_txn(self: TxnExecutor) -> None:
    run_to_completion(self.commit())


def _skip_lease_rollback(self: TxnExecutor) -> None:
    pass


def _always_execute(
    self: KvMachine, key: IdempotencyKey, fingerprint: bytes, command: Any, execute: Execute
) -> Any:
    return execute(command)


def _ignore_fingerprint(
    self: KvMachine, key: IdempotencyKey, fingerprint: bytes, command: Any, execute: Execute
) -> Any:
    """Return the stored result of a known idempotency key, even if it belongs to a different command."""
    stored = self.idempotency_keys.get(key) if isinstance(key, str) else self.client_sessions.get(key)
    if stored is not None:
        return unpack_result(stored.result)
    return (yield from execute_once(self, key, fingerprint, command, execute))


def _keep_empty_implicit_leases(self: KvMachine) -> Sliced[None]:
    yield from ()
    self.store.emptied_leases.clear()


# -- history -----------------------------------------------------------------------------------------------


def _resume_one_revision_early(self: ChangeHistory, revision: int, skipped: int = 0) -> Iterator[Change]:
    self.check_not_compacted(revision)
    return self._iter_changes_from(revision)


def _resume_one_revision_late(self: ChangeHistory, revision: int, skipped: int = 0) -> Iterator[Change]:
    self.check_not_compacted(revision)
    return self._iter_changes_from(revision + 2)


def _exempt_range_reads() -> Patch:
    """Exempt historical range reads from a mutated ``changes_since``, which is meant to break watches."""
    original = RangeReader.catch_up
    original_changes_since = ChangeHistory.changes_since

    def catch_up(self: RangeReader) -> bool:
        mutated_changes_since = ChangeHistory.changes_since
        ChangeHistory.changes_since = original_changes_since  # type: ignore[method-assign]
        try:
            return original(self)
        finally:
            ChangeHistory.changes_since = mutated_changes_since  # type: ignore[method-assign]

    return RangeReader, "catch_up", catch_up


def _get_current_item(self: Store, key: bytes, revision: int) -> Item | None:
    self.history.check_not_compacted(revision)
    row = self.get_row(key)
    return None if row is None else unpack_item(row)


def _omit_deleted_keys() -> Patch:
    """Omit keys that were deleted later from historical range reads."""
    original = RangeReader.catch_up

    def catch_up(self: RangeReader) -> bool:
        is_done = original(self)
        self._old_rows.remove_many(list(self._store.history._last_deletions))
        return is_done

    return RangeReader, "catch_up", catch_up


ALL: dict[str, tuple[Patch, ...]] = {
    "idempotency keys omitted from snapshots": ((IdempotencyTable, "export_results", _export_no_results),),
    "leases omitted from snapshots": (_omit_leases_from_snapshot(),),
    "history omitted from snapshots": (_omit_history_from_snapshot(),),
    "snapshot restore resets the history checksum": (
        (snapshot_module, "ChangeHistory", _reset_history_checksum),
    ),
    "leases expire by the local clock": ((ObservedKvMachine, "apply_in_slices", _apply_with_local_clock),),
    "cluster time resets on leader change": (_reset_time_for_each_leader(),),
    "cluster time runs at double speed": ((Leader, "cluster_time_at", _double_cluster_time),),
    "cluster time includes pre-election uptime": ((Leader, "cluster_time_at", _add_uptime_to_cluster_time),),
    "lease renewal doesn't extend the expiry": ((LeaseTable, "keep_alive", _pretend_to_renew),),
    "leader never proposes Tick commands": (_suppress_ticks(),),
    "transaction commits one revision per key": ((Store, "commit", _commit_rows_separately),),
    "aborted transaction keeps its writes": ((TxnExecutor, "roll_back", _commit_partial_txn),),
    "aborted transaction keeps its leases": ((TxnExecutor, "roll_back", _skip_lease_rollback),),
    "idempotency keys don't deduplicate writes": ((machine_module, "execute_once", _always_execute),),
    "an idempotency key's fingerprint is not compared": (
        (machine_module, "execute_once", _ignore_fingerprint),
    ),
    "implicit leases outlive their keys": (
        (KvMachine, "_remove_empty_implicit_leases", _keep_empty_implicit_leases),
    ),
    "resumed watch repeats a revision": (
        (ChangeHistory, "changes_since", _resume_one_revision_early),
        _exempt_range_reads(),
    ),
    "resumed watch skips a revision": (
        (ChangeHistory, "changes_since", _resume_one_revision_late),
        _exempt_range_reads(),
    ),
    "historical reads return current values": ((Store, "get_at_revision", _get_current_item),),
    "historical reads omit deleted keys": (_omit_deleted_keys(),),
}
