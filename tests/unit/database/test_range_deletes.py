"""Tests for finding the range deletes whose keys are counted before a command is proposed."""

import pytest

from raftkv.database.write_admission import find_unconditional_range_deletes
from raftkv.state_machine.commands.commands import BatchCommand, RequestCommand
from raftkv.state_machine.commands.operations import Compare, CompareOperator, CompareTarget, DeleteRange, Txn

ALL = DeleteRange(b"a", b"b")
EXISTS = Compare(b"k", CompareTarget.EXISTS, CompareOperator.EQUAL, 1)


@pytest.mark.parametrize(
    ("command", "is_counted"),
    [
        (ALL, True),
        (DeleteRange(b"a", b"b", limit=5), False),
        (Txn([], [Txn([], [ALL], [])], []), True),
        (Txn([], [], [ALL]), False),
        (Txn([], [Txn([EXISTS], [ALL], [ALL])], []), False),
        (BatchCommand([ALL]), False),
    ],
    ids=["range", "limited", "nested", "never run", "conditional", "its operations fail one by one"],
)
def test_find_unconditional_range_deletes_skips_conditional_limited_and_batched_deletes(
    command: RequestCommand, is_counted: bool
) -> None:
    assert find_unconditional_range_deletes(command) == ([(b"a", b"b")] if is_counted else [])
