"""Tests for the limits on the bytes that a command reads, and on the lookback steps of a history read."""

import pytest

from raftkv.state_machine.commands import cost
from raftkv.state_machine.commands.results import (
    GetResult,
    RangeResult,
    RejectedResult,
    RejectionCode,
    TxnResult,
)
from raftkv.state_machine.store import history
from tests.support.state_machine.harness import StateMachineHarness
from tools.harness.encoded import (
    encode_batch_command,
    encode_delete,
    encode_get,
    encode_put,
    encode_range,
    encode_txn,
)

VALUE = b"v" * 100


@pytest.fixture
def harness(monkeypatch: pytest.MonkeyPatch) -> StateMachineHarness:
    """A machine with three keys, and a read limit that fits two of them."""
    monkeypatch.setattr(cost, "MAX_READ_BYTES", 300)
    harness = StateMachineHarness()
    for key in (b"a", b"b", b"c"):
        harness.execute(encode_put(key, VALUE))
    return harness


def test_transaction_over_read_limit_is_rejected_without_writing(harness: StateMachineHarness) -> None:
    gets = [encode_get(key) for key in (b"a", b"b", b"c")]
    put = encode_put(b"new", b"")
    rejected = harness.execute(encode_txn([], [put, *gets], []))
    assert isinstance(rejected, RejectedResult)
    assert rejected.reason is RejectionCode.ANSWER_TOO_LARGE
    assert harness.machine.store.get(b"new") is None
    assert isinstance(harness.execute(encode_txn([], [put, *gets[:2]], [])), TxnResult)
    nested = encode_txn([], [gets[0], encode_txn([], gets[1:], [])], [])
    assert isinstance(harness.execute(nested), RejectedResult)


def test_range_is_truncated_at_read_limit_and_reports_more(harness: StateMachineHarness) -> None:
    result = harness.execute(encode_txn([], [encode_range(b"", None, 10)], []))
    (page,) = result.results
    assert isinstance(page, RangeResult)
    assert ([key for key, _ in page.items], page.more) == ([b"a", b"b"], True)


def test_operations_in_batch_share_read_limit(harness: StateMachineHarness) -> None:
    gets = [encode_get(key) for key in (b"a", b"none", b"b", b"c")]
    result = harness.execute(encode_batch_command([*gets, encode_put(b"new", b"")]))
    result_types = [type(operation_result) for operation_result in result.results[:4]]
    assert result_types == [GetResult, GetResult, GetResult, RejectedResult]
    assert harness.machine.store.get(b"new") is not None
    assert isinstance(harness.execute(encode_batch_command(gets[:3])).results[2], GetResult), (
        "each command anew"
    )


@pytest.mark.parametrize("steps", [1, 2, 3, 16])
def test_get_at_revision_returns_every_version_regardless_of_lookback_limit(
    monkeypatch: pytest.MonkeyPatch, steps: int
) -> None:
    monkeypatch.setattr(history, "_MAX_LOOKBACK_STEPS", steps)
    harness = StateMachineHarness()
    store = harness.machine.store
    expected: list[bytes | None] = [None]
    for number in range(60):
        value = None if number % 5 == 4 else b"%d" % number
        harness.execute(encode_delete(b"k") if value is None else encode_put(b"k", value))
        harness.execute(encode_put(b"other", b""))
        expected += [value, value]
    for revision, value in enumerate(expected):
        item = store.get_at_revision(b"k", revision)
        assert (item and item.value) == value, revision
