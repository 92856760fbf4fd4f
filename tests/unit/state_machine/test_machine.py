"""Tests for ``KvMachine`` with arbitrary and malformed entries: it stays deterministic and doesn't raise."""

from typing import Any

import msgpack
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.state_machine.commands import steps
from raftkv.state_machine.commands.commands import BATCH_VERSION, BatchId, encode_batch
from raftkv.state_machine.commands.cost import DEFAULT_WORK_LIMIT
from raftkv.state_machine.commands.interface import ApplyResult
from raftkv.state_machine.commands.results import MalformedResult, PutResult
from raftkv.state_machine.engine.machine import KvMachine
from tests.support.state_machine.dump import get_visible_state
from tests.support.state_machine.strategies import COMMANDS, SCALARS, VALUES, discard_unsupported_level
from tools.harness.encoded import encode_put, encode_step


def machine_with_key() -> KvMachine:
    """A machine with ``b"k"`` at revision 1, put by the first batch of ``n1``."""
    machine = KvMachine()
    assert apply(machine, 1, encode_put(b"k", b"first")) == [PutResult(1, 1)]
    return machine


def apply(machine: KvMachine, seq: int, *commands: bytes) -> Any:
    applied = machine.apply(0, machine.encode_batch(BatchId("n1", 1, seq, 1), commands))
    assert applied is not None
    return applied.results


def check_agreement(data: bytes) -> None:
    """Check that two machines apply ``data`` identically at different times, and remain usable.

    If ``data`` is not a batch, it must change nothing.
    """
    first = machine_with_key()
    second = machine_with_key()
    before = get_visible_state(first)
    with discard_unsupported_level():
        result = first.apply(1, data)
    assert result == second.apply(2, data)
    assert get_visible_state(first) == get_visible_state(second)
    if result is None:
        assert get_visible_state(first) == before
    assert apply(first, 99, encode_put(b"z", b"")) == apply(second, 99, encode_put(b"z", b""))


@given(st.binary(max_size=60))
def test_state_machine_applies_random_bytes_deterministically_without_raising(data: bytes) -> None:
    check_agreement(data)


@given(VALUES)
def test_state_machine_applies_random_msgpack_deterministically_without_raising(value: Any) -> None:
    check_agreement(msgpack.packb(value))


@given(
    st.tuples(
        st.just(BATCH_VERSION) | SCALARS, st.just("n1") | SCALARS, SCALARS, SCALARS, SCALARS, SCALARS, VALUES
    )
)
def test_batch_with_random_fields_is_applied_deterministically_without_raising(value: Any) -> None:
    check_agreement(msgpack.packb(value))


@pytest.mark.slow
@given(st.lists(COMMANDS, max_size=3), st.binary(max_size=3))
def test_state_machine_applies_random_commands_deterministically_without_raising(
    commands: list[Any], junk: bytes
) -> None:
    data = msgpack.packb(
        [BATCH_VERSION, "n1", 1, 2, 1, DEFAULT_WORK_LIMIT, [msgpack.packb(command) for command in commands]]
    )
    check_agreement(data)
    check_agreement(data + junk)


@pytest.mark.slow
@given(st.lists(COMMANDS, min_size=1, max_size=4))
def test_malformed_command_uses_no_revision_and_next_command_in_batch_succeeds(commands: list[Any]) -> None:
    machine = machine_with_key()
    for command in commands:
        seq = machine.store.revision + 1
        before = get_visible_state(machine)
        batch = BatchId("n2", seq, seq, 1)
        data = machine.encode_batch(batch, [msgpack.packb(command), encode_put(b"s", b"")])
        with discard_unsupported_level():
            applied = machine.apply(0, data)
        assert applied is not None
        assert applied.results is not None
        result, put_result = applied.results
        if isinstance(result, MalformedResult):
            assert put_result == PutResult(before[0] + 1, put_result.version)
        assert isinstance(put_result, PutResult)


BROKEN: list[Any] = [
    [],
    [1],
    [1, b"k"],
    [1, b"k", b"v", None, None, 0, 0, 0],
    [1, b"k", b"v", None, None, None],
    [1, 7, b"v", None, None],
    [1, "k", b"v", None, None],
    [1, b"k", "v", None, None],
    [1, b"k", None, None, None],
    [1, b"k", b"v", b"text/plain", None],
    [1, b"k", b"v", 1, None],
    [True, b"k", b"v", None, None],
    [1.0, b"k", b"v", None, None],
    [0, b"k", b"v", None, None],
    [-1, b"k", None],
    [2**64 - 1, b"k", None],
    [2],
    [2, b"k", b"v", None, None],
    [2, None, None],
    [3, b"k", None],
    {"1": 2},
    "put",
    None,
    msgpack.ExtType(2, b"k"),
    *(
        [2, b"k", condition]
        for condition in (
            True,
            0,
            b"",
            [],
            [1, None],
            [1, {}],
            [2, 1],
            [2, [True]],
            [2, [1.0]],
            [2, [None]],
            [2, [[1]]],
            [2, ["1"]],
            [True, []],
            [1.0, []],
            [0, []],
            [5, []],
            [-1, [1]],
            [2**63, [1]],
            [2, [1], 0],
            msgpack.ExtType(1, b""),
        )
    ),
]


@pytest.mark.mostly_slow
@pytest.mark.parametrize("command", BROKEN, ids=repr)
def test_malformed_command_returns_malformed_result_and_changes_nothing(command: Any) -> None:
    machine = machine_with_key()
    before = get_visible_state(machine)
    (result,) = apply(machine, 2, msgpack.packb(command))
    assert isinstance(result, MalformedResult)
    assert get_visible_state(machine) == before


@pytest.mark.mostly_slow
@pytest.mark.parametrize("command", BROKEN, ids=repr)
def test_malformed_command_returns_malformed_result_in_sharded_store(command: Any) -> None:
    machine = machine_with_key()
    begin = encode_step("home", steps.BeginSharding, "g1", [])
    *_, result = apply(machine, 2, begin, msgpack.packb(command))
    assert isinstance(result, MalformedResult)


def test_condition_with_negative_or_huge_revision_is_not_met() -> None:
    machine = machine_with_key()
    for i, revision in enumerate((-(2**63), -1, 2**63, 2**64 - 1)):
        (not_met,) = apply(machine, 2 + i, msgpack.packb([2, b"k", [2, [revision]]]))
        assert not_met.mod_revision == 1


def as_batch(command: bytes) -> bytes:
    return encode_batch(BatchId("n1", 1, 2, 1), [command])


BEFORE_COMMANDS = encode_batch(BatchId("n1", 1, 2, 1), [])[:-1]


def test_put_with_trailing_optional_fields_omitted_is_applied() -> None:
    """So a later release can add a field with a default, and still read the logs of this one."""
    assert apply(machine_with_key(), 2, msgpack.packb([1, b"k", b"v"])) == [PutResult(2, 2)]


@pytest.mark.parametrize("txn", [b"\x94\x09", b"\x94\x04"], ids=["own", "etcd"])
def test_deeply_nested_transaction_is_rejected_as_malformed(txn: bytes) -> None:
    for depth in (40, 500, 5_000, 100_000):
        nested = (txn + b"\x90\x90\x91") * depth + txn + b"\x90\x90\x90"
        (result,) = apply(machine_with_key(), 2, nested if txn == b"\x94\x09" else b"\x92\x12" + nested)
        assert isinstance(result, MalformedResult)
        assert "nested" in result.reason


def test_state_machine_handles_deeply_nested_msgpack_deterministically_without_raising() -> None:
    for depth in (500, 5_000, 100_000):
        check_agreement(b"\x91" * depth + b"\xc0")
        check_agreement(BEFORE_COMMANDS + b"\x91" * depth + b"\xc0")
        check_agreement(as_batch(b"\x91" * depth + b"\xc0"))


def test_state_machine_handles_msgpack_with_huge_declared_length_without_raising() -> None:
    for head in (b"\xdd", b"\xdf", b"\xc6", b"\xdb", b"\xc9"):
        check_agreement(head + b"\xff\xff\xff\xff")
        check_agreement(BEFORE_COMMANDS + head + b"\xff\xff\xff\xff")
        check_agreement(as_batch(b"\x92\x0a" + head + b"\xff\xff\xff\xff"))


def test_duplicate_batch_returns_its_id_without_being_reapplied() -> None:
    machine = machine_with_key()
    data = machine.encode_batch(BatchId("n1", 1, 2, 1), [encode_put(b"k", b"second")])
    assert machine.apply(0, data) == ApplyResult(BatchId("n1", 1, 2, 1), [PutResult(2, 2)])
    assert machine.apply(5, data) == ApplyResult(BatchId("n1", 1, 2, 1), None)
    assert machine.store.revision == 2
