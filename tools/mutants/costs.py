"""Mutants of what commands may cost, and of the idempotency keys that clients add, for ``table.py``."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from raftkv.replica.batching import PendingCommands
from raftkv.server.driver import Driver
from raftkv.state_machine.commands.cost import BudgetExceeded, Work
from raftkv.state_machine.commands.results import Objection, Result
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.engine.state import State
from raftkv.state_machine.engine.txn import OpenTxn
from raftkv.state_machine.idempotency.numbers import ClientRow, NumberedKey, NumberedKeyTable
from raftkv.state_machine.idempotency.stored_result import StoredResult
from raftkv.state_machine.store.leased_keys import LeasedKeys
from raftkv.state_machine.store.ordered import DraftRows, OrderedRows
from raftkv.state_machine.store.slices import Sliced, at_once

Patch = tuple[Any, str, Any]


def _done_in_part() -> Patch:
    original, depth = OpenTxn.execute, 0

    def execute(self: OpenTxn, command: Any) -> Sliced[Result]:
        nonlocal depth
        yield from ()
        depth += 1
        try:
            return at_once(original(self, command))
        except BudgetExceeded:
            if depth == 1:
                at_once(self.commit())
            raise
        finally:
            depth -= 1

    return OpenTxn, "execute", execute


def _own_limit() -> Patch:
    original = KvMachine._pass_time

    def pass_time(self: KvMachine, time_ms: int) -> Sliced[None]:
        self._limit = self.work_limit
        return original(self, time_ms)

    return KvMachine, "_pass_time", pass_time


def _never_postponed(self: KvMachine, command: Any) -> Sliced[Result]:
    return self._dispatch(command, Work(self._limit))


def _not_put_back(self: PendingCommands, commands: Sequence[Any]) -> None:
    pass


def _late_copies_taken() -> Patch:
    original = NumberedKeyTable.look_up

    def look_up(self: NumberedKeyTable, key: NumberedKey, time_ms: int) -> StoredResult | Objection | None:
        known = self._clients.get(key.client)
        if known is not None and key.seq < known.low:
            return None
        return original(self, key, time_ms)

    return NumberedKeyTable, "look_up", look_up


def _no_rows(self: NumberedKeyTable) -> list[ClientRow]:
    return []


async def _at_any_time(self: Driver) -> None:
    pass


ALL: dict[str, Patch] = {
    "slices change the rows that readers see": (DraftRows, "bucket", OrderedRows.bucket),
    "slices change the leases that readers see": (LeasedKeys, "draft", lambda self: self),
    "a key's lease is visible without it": (State, "shows", lambda *_: True),
    "a snapshot begins between two slices": (Driver, "until_between_entries", _at_any_time),
    "what costs too much is done in part": _done_in_part(),
    "each node goes by its own work limit": _own_limit(),
    "an entry may cost any amount": (KvMachine, "_execute_budgeted", _never_postponed),
    "postponed commands are forgotten": (PendingCommands, "put_back", _not_put_back),
    "late copies of settled writes are applied": _late_copies_taken(),
    "clients' own keys left out of snapshots": (NumberedKeyTable, "rows", _no_rows),
}
