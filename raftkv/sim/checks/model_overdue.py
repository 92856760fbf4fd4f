"""The reference model's search for the overdue keys that a command may meet.

The rules are those of ``state_machine/engine/overdue.py``. Independently of them, ``model.py`` checks the
purpose of the search: no command that is executed may find an overdue key.
"""

from collections.abc import Callable, Iterator, Mapping
from itertools import groupby
from math import inf
from typing import Any

from raftkv.sim.checks.model_state import ROW_VISIT_AND_FETCH_COST, ModelKeyState
from raftkv.state_machine.commands.commands import (
    BatchCommand,
    Command,
    ExpireKeys,
    IdempotentCommand,
    KeepAlive,
    RevokeLease,
    SequencedCommand,
    UserCommand,
)
from raftkv.state_machine.commands.cost import ROW_DELETE_COST
from raftkv.state_machine.commands.operations import (
    Claim,
    Compare,
    CompareTarget,
    Delete,
    DeleteRange,
    Get,
    GetRange,
    Increment,
    Put,
    Touch,
    Txn,
)


class _TooManyKeys(Exception):
    pass


class ModelOverdueSearch:
    """The search for one log entry. ``allowance`` is the number of keys that one sweep deletes."""

    def __init__(self, is_overdue: Callable[[int], bool], work_limit: int, allowance: int) -> None:
        self._is_overdue = is_overdue
        self._work_limit = work_limit
        self._allowance = allowance
        self._changed_count = 0
        # These describe the current command.
        self._keys: Mapping[bytes, ModelKeyState] = {}
        self._met_leases: list[int] = []
        self._live_count = self._overdue_count = 0

    def find_leases(self, command: Command, keys: Mapping[bytes, ModelKeyState]) -> tuple[list[int], bool]:
        """Return the overdue key TTLs in the order in which they are met, and whether the command may run."""
        self._keys = {key: key_state for key, key_state in keys.items() if key_state.value is not None}
        self._met_leases = []
        self._live_count = self._overdue_count = 0
        may_run = True
        try:
            for operation, repeats in groupby(_flatten(command)):
                self._visit(operation, len(list(repeats)))
        except _TooManyKeys:
            may_run = False
        return [lease for lease in dict.fromkeys(self._met_leases) if self._is_overdue(lease)], may_run

    def _visit(self, operation: Any, repeat_count: int) -> None:
        match operation:
            case Get(key=key) | Touch(key=key) | Compare(key=key, end=None):
                self._meet(key)
            case Put(key=key) | Delete(key=key) | Increment(key=key):
                self._meet(key)
                self._met_leases.append(getattr(operation, "lease", 0))
                self._changed_count += 1
            case Compare(key=start, end=end, target=target):
                self._scan(start, end or None, 1 if target == CompareTarget.EXISTS else inf)
            case GetRange(start, end, limit, reverse):
                self._scan(start, end, limit + 1, reverse=reverse)
            case DeleteRange(start, end, limit):
                affordable_count = self._work_limit // (ROW_VISIT_AND_FETCH_COST + ROW_DELETE_COST)
                limit = min(affordable_count, limit * repeat_count) if limit else affordable_count
                deleted_count = min(limit, self._scan(start, end, limit + 1))
                self._changed_count += deleted_count
            case Claim(start, end, lease, waiter):
                self._met_leases.append(lease)
                if waiter:
                    self._meet(start + b"waiting/" + waiter)
                if not lease:
                    self._scan(start + b"waiting/", start + b"waiting0", repeat_count)
                self._scan(
                    start, end, repeat_count, counts=lambda key: self._is_unclaimed_job(key, start, end)
                )
                self._changed_count += repeat_count
            case KeepAlive(lease):
                self._met_leases.append(lease)
            case RevokeLease(lease):
                self._met_leases.append(lease)
                self._changed_count += sum(lease == state.lease != 0 for state in self._keys.values())
            case ExpireKeys(leases):
                self._met_leases += leases

    def _is_unclaimed_job(self, key: bytes, start: bytes, end: bytes | None) -> bool:
        if key.endswith(b"/claim") or key.startswith((start + b"waiting/", start + b"handed/")):
            return False
        return not self._meet(key + b"/claim") and (end is None or key + b"/claim" < end)

    def _scan(
        self,
        start: bytes,
        end: bytes | None,
        limit: float,
        *,
        reverse: bool = False,
        counts: Callable[[bytes], bool] = lambda key: True,
    ) -> int:
        counted = 0
        for key in sorted(self._keys, reverse=reverse):
            if key < start or (end is not None and key >= end):
                continue
            if self._meet(key):
                self._live_count += 1
                counted += counts(key)
                if counted >= limit + self._changed_count:
                    break
                if self._live_count > self._work_limit:
                    raise _TooManyKeys
            else:
                self._overdue_count += 1
                if self._overdue_count - self._live_count > self._allowance:
                    raise _TooManyKeys
        return counted

    def _meet(self, key: bytes) -> bool:
        """Record the key's lease, and return whether the key exists and isn't overdue."""
        if key not in self._keys:
            return False
        self._met_leases.append(self._keys[key].lease)
        return not self._is_overdue(self._keys[key].lease)


def _flatten(command: Any) -> Iterator[Any]:
    match command:
        case UserCommand() | IdempotentCommand() | SequencedCommand():
            yield from _flatten(command.command)
        case BatchCommand(commands):
            for inner in commands:
                yield from _flatten(inner)
        case Txn(compares, then, otherwise):
            for part in (*compares, *then, *otherwise):
                yield from _flatten(part)
        case _:
            yield command
