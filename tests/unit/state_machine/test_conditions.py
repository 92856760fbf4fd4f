"""Tests for existence and revision conditions on puts, deletes and reads."""

import pytest

from raftkv.state_machine.commands.commands import BatchId
from raftkv.state_machine.commands.operations import Condition, ConditionKind
from raftkv.state_machine.commands.results import ConditionNotMet, DeleteResult, PutResult
from raftkv.state_machine.engine.machine import KvMachine
from tools.harness.encoded import encode_delete, encode_put

# Whether each condition is met, by the key's mod revision (0 if the key is absent).
TABLE = [
    (Condition(ConditionKind.EXISTS), {0: False, 2: True}),
    (Condition(ConditionKind.ABSENT), {0: True, 2: False}),
    (Condition(ConditionKind.REVISION_IN, ()), {0: False, 2: False}),
    (Condition(ConditionKind.REVISION_IN, (0,)), {0: True, 2: False}),
    (Condition(ConditionKind.REVISION_IN, (1,)), {0: False, 2: False}),
    (Condition(ConditionKind.REVISION_IN, (2,)), {0: False, 2: True}),
    (Condition(ConditionKind.REVISION_IN, (1, 2, 3)), {0: False, 2: True}),
    (Condition(ConditionKind.REVISION_NOT_IN, ()), {0: True, 2: True}),
    (Condition(ConditionKind.REVISION_NOT_IN, (0,)), {0: False, 2: True}),
    (Condition(ConditionKind.REVISION_NOT_IN, (2,)), {0: True, 2: False}),
    (Condition(ConditionKind.REVISION_NOT_IN, (1, 3)), {0: True, 2: True}),
]
CASES = [(condition, at, expected) for condition, row in TABLE for at, expected in row.items()]


def machine_with_key_at(revision: int) -> KvMachine:
    """Return a machine at revision 2 in which ``b"k"`` has mod revision ``revision``: 2, or 0 if absent."""
    machine = KvMachine()
    machine.store.put(b"other", b"", None)
    machine.store.put(b"k" if revision else b"other", b"old", None)
    return machine


def execute(machine: KvMachine, command: bytes) -> object:
    applied = machine.apply(0, machine.encode_batch(BatchId("n1", 1, 1, 1), [command]))
    assert applied is not None
    assert applied.results is not None
    return applied.results[0]


@pytest.mark.parametrize(("condition", "at", "expected"), CASES)
def test_conditional_put_writes_only_if_condition_is_met(
    condition: Condition, at: int, expected: bool
) -> None:
    machine = machine_with_key_at(at)
    before = machine.store.get(b"k")
    result = execute(machine, encode_put(b"k", b"new", None, condition))
    if expected:
        assert result == PutResult(3, 2 if at else 1)
        item = machine.store.get(b"k")
        assert item is not None
        assert item.value == b"new"
    else:
        assert result == ConditionNotMet(at, 2)
        assert (machine.store.get(b"k"), machine.store.revision) == (before, 2)


@pytest.mark.parametrize(("condition", "at", "expected"), CASES)
def test_conditional_delete_removes_key_only_if_condition_is_met(
    condition: Condition, at: int, expected: bool
) -> None:
    machine = machine_with_key_at(at)
    result = execute(machine, encode_delete(b"k", condition))
    if not expected:
        assert result == ConditionNotMet(at, 2)
        assert machine.store.get_mod_revision(b"k") == at
    else:
        assert result == (DeleteResult(1, 3) if at else DeleteResult(0, 2))
        assert machine.store.get(b"k") is None


@pytest.mark.parametrize(("condition", "at", "expected"), CASES)
def test_condition_is_met_matches_truth_table_for_absent_and_present_key(
    condition: Condition, at: int, expected: bool
) -> None:
    assert condition.is_met(at) is expected
