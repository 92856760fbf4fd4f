"""Mutants of command work budgets and client-generated idempotency keys, for ``table.py``."""

from collections.abc import Sequence
from typing import Any

from raftkv.protocol.numbered_keys import SequencedKey
from raftkv.replica.batching import CommandQueue
from raftkv.server.driver import Driver
from raftkv.state_machine.commands.cost import BudgetExceeded, WorkBudget
from raftkv.state_machine.commands.results import RejectionReason, Result
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.engine.state import MachineState
from raftkv.state_machine.engine.txn import TxnExecutor
from raftkv.state_machine.idempotency.numbered_keys import ClientSessionRecord, NumberedKeyTable
from raftkv.state_machine.idempotency.stored_result import StoredResult
from raftkv.state_machine.store.leased_keys import LeasedKeyIndex
from raftkv.state_machine.store.ordered import CopyOnWriteRows, OrderedRows
from raftkv.state_machine.store.slices import Sliced, run_to_completion

Patch = tuple[Any, str, Any]


def _commit_partial_txn() -> Patch:
    original = TxnExecutor.execute
    depth = 0

    def execute(self: TxnExecutor, command: Any) -> Sliced[Result]:
        nonlocal depth
        yield from ()
        depth += 1
        try:
            return run_to_completion(original(self, command))
        except BudgetExceeded:
            if depth == 1:
                run_to_completion(self.commit())
            raise
        finally:
            depth -= 1

    return TxnExecutor, "execute", execute


def _use_local_work_limit() -> Patch:
    original = KvMachine._advance_time_and_expire_leases

    def advance_time(self: KvMachine, time_ms: int) -> Sliced[None]:
        self._command_work_limit = self.work_limit
        return original(self, time_ms)

    return KvMachine, "_advance_time_and_expire_leases", advance_time


def _execute_without_postponing(self: KvMachine, command: Any) -> Sliced[Result]:
    return self._dispatch(command, WorkBudget(self._command_work_limit))


def _drop_postponed_commands(self: CommandQueue, commands: Sequence[Any]) -> None:
    pass


def _accept_late_duplicates() -> Patch:
    original = NumberedKeyTable.admit_write

    def admit_write(
        self: NumberedKeyTable, key: SequencedKey, time_ms: int
    ) -> StoredResult | RejectionReason | None:
        session = self._sessions.get(key.client)
        if session is not None and key.seq < session.low_watermark:
            return None
        return original(self, key, time_ms)

    return NumberedKeyTable, "admit_write", admit_write


def _export_no_sessions(self: NumberedKeyTable) -> list[ClientSessionRecord]:
    return []


async def _skip_wait_for_apply(self: Driver) -> None:
    pass


ALL: dict[str, Patch] = {
    "slices modify rows visible to readers": (CopyOnWriteRows, "find_bucket", OrderedRows.find_bucket),
    "slices modify leases visible to readers": (LeasedKeyIndex, "create_draft", lambda self: self),
    "lease visible before its key": (MachineState, "is_lease_visible", lambda *_: True),
    "snapshot starts between two slices": (Driver, "wait_until_entry_fully_applied", _skip_wait_for_apply),
    "over-budget transaction partially applied": _commit_partial_txn(),
    "each node applies its local work limit": _use_local_work_limit(),
    "no work limit per entry": (KvMachine, "_execute_or_postpone", _execute_without_postponing),
    "postponed commands dropped": (CommandQueue, "requeue_postponed", _drop_postponed_commands),
    "writes below the low watermark reapplied": _accept_late_duplicates(),
    "numbered keys omitted from snapshots": (NumberedKeyTable, "export_sessions", _export_no_sessions),
}
