"""Tests for transactions (atomicity, compares and conditions), and for claiming queue keys."""

import pytest

from raftkv.state_machine.commands.operations import (
    Compare,
    CompareOperator,
    CompareTarget,
    Condition,
    ConditionKind,
)
from raftkv.state_machine.commands.results import (
    ConditionNotMet,
    GetResult,
    IncrementResult,
    RejectedResult,
    RejectionCode,
    TxnResult,
)
from tests.support.state_machine.harness import StateMachineHarness, export_chunks
from tools.harness.encoded import (
    encode_claim,
    encode_delete,
    encode_delete_range,
    encode_get,
    encode_grant,
    encode_increment,
    encode_put,
    encode_revoke,
    encode_txn,
)


def test_rejected_txn_leaves_store_and_leases_unchanged() -> None:
    harness = StateMachineHarness()
    harness.execute(encode_put(b"text", b"x"))
    before = export_chunks(harness.machine)[-1], dict(harness.machine.leases.iter_snapshot())
    result = harness.execute(
        encode_txn([], [encode_put(b"k", b"v", ttl_ms=500), encode_increment(b"text", 1)], [])
    )
    assert isinstance(result, RejectedResult)
    assert result.reason is RejectionCode.NOT_A_NUMBER
    assert (export_chunks(harness.machine)[-1], dict(harness.machine.leases.iter_snapshot())) == before
    assert harness.machine.store.revision == 1


def test_txn_operation_sees_effects_of_earlier_operations() -> None:
    """This includes range deletes, and the compares of nested transactions."""
    harness = StateMachineHarness()
    harness.execute(encode_put(b"a", b"old"))

    def encode_exists_txn(start: bytes, end: bytes) -> bytes:
        return encode_txn([Compare(start, CompareTarget.EXISTS, CompareOperator.EQUAL, 1, end)], [], [])

    result = harness.execute(
        encode_txn(
            [],
            [
                encode_delete(b"a"),
                encode_put(b"b", b"new"),
                encode_exists_txn(b"a", b"b"),
                encode_exists_txn(b"b", b"c"),
                encode_delete_range(b"", None),
                encode_exists_txn(b"", b""),
            ],
            [],
        )
    )
    deleted, _, gone, made, both, none = result.results
    assert (deleted.deleted, both.deleted) == (1, 1)
    assert [inner.succeeded for inner in (gone, made, none)] == [False, True, False]
    assert len(harness.machine.store) == 0


def test_txn_succeeds_only_if_all_compares_hold() -> None:
    harness = StateMachineHarness()
    for exists in ((1, 0), (0, 1), (0, 0)):
        compares = [
            Compare(b"none", CompareTarget.EXISTS, CompareOperator.EQUAL, operand) for operand in exists
        ]
        assert harness.execute(encode_txn(compares, [], [])).succeeded == (exists == (0, 0))
    assert harness.execute(encode_txn([], [], [])).succeeded


def test_failed_condition_in_txn_reports_unchanged_store_revision() -> None:
    harness = StateMachineHarness()
    harness.execute(encode_put(b"k", b"v"))
    conditional_put = encode_put(b"k", b"w", None, Condition(ConditionKind.ABSENT))
    assert harness.execute(
        encode_txn([], [encode_put(b"other", b"v"), conditional_put], [])
    ) == ConditionNotMet(1, 1)
    assert harness.machine.store.revision == 1


@pytest.mark.parametrize("there", [True, False])
def test_failed_condition_reports_key_revision_from_before_txn(there: bool) -> None:
    harness = StateMachineHarness()
    harness.execute(encode_put(b"k" if there else b"other", b"v"))
    conditional_put = encode_put(b"k", b"w", None, Condition(ConditionKind.REVISION_IN, (1,)))
    assert harness.execute(encode_txn([], [encode_put(b"k", b"v"), conditional_put], [])) == ConditionNotMet(
        int(there), 1
    )


@pytest.mark.parametrize("delete", [encode_delete(b"k"), encode_delete_range(b"k", b"l")])
def test_key_created_and_deleted_in_same_txn_records_no_change(delete: bytes) -> None:
    harness = StateMachineHarness()
    harness.execute(encode_put(b"other", b"v"))
    before = export_chunks(harness.machine)[-1]
    result = harness.execute(encode_txn([], [encode_put(b"k", b"v"), delete], []))
    assert (result.results[1].deleted, result.revision) == (1, 1)
    assert harness.machine.store.revision == 1, "a revision without a change"
    assert export_chunks(harness.machine)[-1] == before
    # Deleting an existing key, and putting a key again after its deletion, are recorded.
    operations = [encode_put(b"k", b"v"), delete, encode_delete(b"other"), encode_put(b"k", b"w")]
    assert harness.execute(encode_txn([], operations, [])).revision == 2
    assert harness.machine.store.history is not None
    changes = [(key, new is None) for _, key, _, new in harness.machine.store.history.changes_since(1)]
    assert changes == [(b"other", True), (b"k", False)]


def test_ttl_put_overwritten_or_deleted_in_same_txn_leaks_no_lease() -> None:
    harness = StateMachineHarness()
    ttl_put = encode_put(b"k", b"v", ttl_ms=500)
    result = harness.execute(encode_txn([], [ttl_put, ttl_put], []))
    leases = harness.machine.leases
    assert list(dict(leases.iter_snapshot())) == [result.results[1].lease]
    harness.execute(encode_txn([], [encode_put(b"new", b"v", ttl_ms=500), encode_delete(b"new")], []))
    assert list(dict(leases.iter_snapshot())) == [result.results[1].lease]
    harness.execute(encode_txn([], [ttl_put, encode_put(b"k", b"for ever")], []))
    assert not dict(leases.iter_snapshot())


@pytest.mark.parametrize(
    ("compare", "holds"),
    [
        (Compare(b"n", CompareTarget.VALUE, CompareOperator.EQUAL, b"5"), True),
        (Compare(b"n", CompareTarget.VALUE, CompareOperator.LESS, b"5"), False),
        (Compare(b"n", CompareTarget.VERSION, CompareOperator.GREATER, 0), True),
        (Compare(b"n", CompareTarget.MOD_REVISION, CompareOperator.NOT_EQUAL, 1), False),
        (Compare(b"n", CompareTarget.EXISTS, CompareOperator.EQUAL, 1), True),
        (Compare(b"none", CompareTarget.EXISTS, CompareOperator.EQUAL, 0), True),
        (Compare(b"none", CompareTarget.VALUE, CompareOperator.NOT_EQUAL, b"x"), False),
        (Compare(b"none", CompareTarget.VERSION, CompareOperator.EQUAL, 0), True),
        (Compare(b"", CompareTarget.LEASE, CompareOperator.EQUAL, 0, b""), True),
        (Compare(b"", CompareTarget.VALUE, CompareOperator.EQUAL, b"5", b""), False),
    ],
)
def test_compare_outcome_selects_success_or_failure_branch(compare: Compare, holds: bool) -> None:
    harness = StateMachineHarness()
    harness.execute(encode_put(b"n", b"5"))
    harness.execute(encode_put(b"z", b"6"))
    result = harness.execute(encode_txn([compare], [encode_get(b"n")], [encode_increment(b"n", -7)]))
    assert isinstance(result, TxnResult)
    assert result.succeeded == holds
    if holds:
        assert isinstance(result.results[0], GetResult)
    else:
        assert result.results == (IncrementResult(-2, 3, 2),)


def test_claimed_job_cannot_be_claimed_again_until_lease_is_revoked() -> None:
    harness = StateMachineHarness()
    for command in (
        encode_grant(1000, 7),
        encode_grant(1000, 8),
        encode_put(b"a", b"1", "text/plain"),
        encode_put(b"a.", b"2"),
    ):
        harness.execute(command)

    def claim(lease: int) -> tuple[bytes, int] | None:
        claimed = harness.execute(encode_claim(b"a", b"b", lease)).claimed
        assert claimed is None or claimed[1] == harness.machine.store.get(claimed[0])
        return claimed and (claimed[0], claimed[1].version)

    assert [claim(7), claim(8), claim(8)] == [(b"a", 2), (b"a.", 2), None]
    assert harness.machine.store.get(b"a/claim").lease == 7
    assert harness.machine.store.get(b"a").content_type == "text/plain"
    harness.execute(encode_revoke(7))
    assert harness.execute(encode_claim(b"a", b"b", 7)).reason is RejectionCode.NO_SUCH_LEASE
    assert claim(8) == (b"a", 3)


def test_job_is_not_claimed_if_claim_key_would_lie_outside_requested_range() -> None:
    """Permissions are checked for the range."""
    harness = StateMachineHarness()
    harness.execute(encode_grant(1000, 7))
    harness.execute(encode_put(b"a", b"1"))
    assert harness.execute(encode_claim(b"a", b"a/claim", 7)).claimed is None
    assert harness.machine.store.revision == 1


def make_harness_with_waiters(*leases: int) -> StateMachineHarness:
    harness = StateMachineHarness()
    for position, lease in enumerate(leases):
        harness.execute(encode_grant(1000, lease))
        assert harness.execute(encode_claim(b"q/", b"q0", lease, b"%d" % position)).claimed is None
    return harness


def test_new_job_is_claimed_for_first_waiting_worker_and_copied_to_workers_handoff_key() -> None:
    harness = make_harness_with_waiters(8, 7)
    for key, lease in ((b"q/a", 8), (b"q/z", 7), (b"q/b", None)):
        _, claim = harness.execute(
            encode_txn([], [encode_put(key, b"job"), encode_claim(b"q/", b"q0")], [])
        ).results
        if lease is None:
            assert claim.claimed is None
        else:
            assert (claim.claimed[0], claim.claimed[1].value, claim.claimed[1].version) == (key, b"", 2)
            receipt = b"q/handed/%d" % lease
            assert set(harness.machine.store.list_leased_keys(lease)) == {key + b"/claim", receipt}
            assert harness.machine.store.get(receipt).value == b"3:%bjob" % key
    restorer = StateMachineHarness().machine.create_restorer()
    for chunk in harness.machine.export():
        restorer.feed(chunk)
    assert restorer.finish().store.get(b"q/a").version == 2


@pytest.mark.parametrize(("value_bytes", "receipt_bytes"), [(2045, 2050), (2046, 0)])
def test_job_payload_is_copied_to_workers_handoff_key_only_within_size_limit(
    value_bytes: int, receipt_bytes: int
) -> None:
    harness = make_harness_with_waiters(7)
    harness.execute(encode_txn([], [encode_put(b"q/a", bytes(value_bytes)), encode_claim(b"q/", b"q0")], []))
    assert len(harness.machine.store.get(b"q/handed/7").value) == receipt_bytes


def test_previously_claimed_job_goes_to_waiting_worker_only_if_worker_claims_it_itself() -> None:
    harness = make_harness_with_waiters(7, 8)
    harness.execute(encode_txn([], [encode_put(b"q/a", b"job"), encode_claim(b"q/", b"q0")], []))
    harness.execute(encode_revoke(7))
    assert harness.execute(encode_claim(b"q/", b"q0")).claimed is None
    assert harness.execute(encode_claim(b"q/", b"q0", 8, b"1")).claimed[1].version == 3
    assert list(harness.machine.store.list_leased_keys(8)) == [b"q/a/claim"]


@pytest.mark.parametrize("end", [None, b"r"])
def test_job_claim_for_waiting_workers_is_rejected_if_key_range_is_not_a_prefix(end: bytes | None) -> None:
    assert "must begin with its start" in str(StateMachineHarness().execute(encode_claim(b"q/", end)))
