"""Tests for the condition that guards a whole range."""

from hashlib import sha256

import pytest

from raftkv.errors import UpgradeUnfinished
from raftkv.protocol.revisions_hash import hash_revisions
from raftkv.state_machine.commands.commands import (
    Command,
    Compact,
    ErasePrefix,
    PurgeKeyHistory,
    Tick,
    encode,
)
from raftkv.state_machine.commands.feature_levels import TRANSACTION_READS_LEVEL
from raftkv.state_machine.commands.operations import (
    Compare,
    CompareOperator,
    CompareTarget,
    Delete,
    DeleteRange,
    Put,
    Touch,
    Txn,
)
from raftkv.state_machine.commands.results import RejectionCode
from raftkv.state_machine.engine.restore import convert_for_new_cluster
from tests.support.state_machine.harness import StateMachineHarness, copy_via_snapshot, export_chunks
from tests.support.state_machine.snapshots import restore_from_chunks


def make_store() -> StateMachineHarness:
    harness = StateMachineHarness()
    harness.execute(encode(Txn([], [Put(b"t/a", b""), Put(b"t/b", b"", ttl_ms=1_000), Put(b"t/c", b"")], [])))
    return harness


def build_guard(harness: StateMachineHarness) -> bytes:
    items = harness.machine.store.read_page(b"t/", b"t0", 1_000).items
    operand = hash_revisions((key, item.mod_revision) for key, item in items)
    compare = Compare(b"t/", CompareTarget.REVISIONS_HASH, CompareOperator.EQUAL, operand, b"t0")
    return encode(Txn([compare], [], []))


def test_hash_has_the_documented_format() -> None:
    lines = b"42 6 cart/1\n7 6 cart/2\n"
    assert hash_revisions([(b"cart/2", 7), (b"cart/1", 42)]) == sha256(lines).hexdigest().encode()


@pytest.mark.mostly_slow
@pytest.mark.parametrize("afterwards", ["nothing", "compaction", "snapshot"])
@pytest.mark.parametrize(
    ("changes", "time_ms", "holds"),
    [
        ([], 999, True),
        ([Put(b"t0", b""), Put(b"t", b""), Touch(b"t/b")], 0, True),
        ([Put(b"t/x", b""), Delete(b"t/x")], 0, True),
        ([Put(b"t/a", b"")], 0, False),
        ([Put(b"t/x", b"")], 0, False),
        ([Delete(b"t/a")], 0, False),
        ([Delete(b"t/c"), Put(b"t/c", b"")], 0, False),
        ([DeleteRange(b"t/", b"t0")], 0, False),
        ([Delete(b"t/a"), PurgeKeyHistory(b"t/a")], 0, False),
        ([ErasePrefix("t/", may_finish=True)], 0, False),
        ([ErasePrefix("u/", may_finish=True)], 0, True),
        ([], 1_000, False),
        ([Tick()], 1_000, False),
    ],
)
def test_guard_holds_only_while_the_range_is_unchanged(
    changes: list[Command], time_ms: int, holds: bool, afterwards: str
) -> None:
    harness = make_store()
    guard = build_guard(harness)
    harness.time_ms = time_ms
    for change in changes:
        harness.execute(encode(change))
    if afterwards == "compaction":
        harness.execute(encode(Compact(harness.machine.store.revision)))
    if afterwards == "snapshot":
        harness.machine = copy_via_snapshot(harness.machine)
    assert harness.execute(guard).succeeded == holds


def test_guard_notices_an_overdue_key_that_the_sweep_has_not_reached() -> None:
    harness = make_store()
    harness.execute_batch([encode(Txn([], [Put(b"a%d" % n, b"", ttl_ms=500) for n in range(600)], []))])
    guard = build_guard(harness)
    harness.time_ms = 1_000
    assert not harness.execute(guard).succeeded
    assert harness.machine.may_have_overdue_keys


@pytest.mark.parametrize(("lost_write", "holds"), [(b"t/a", False), (b"other", True)])
def test_guard_notices_that_a_restore_has_brought_back_an_older_version(
    lost_write: bytes, holds: bool
) -> None:
    harness = make_store()
    backup = export_chunks(harness.machine)
    harness.execute(encode(Put(lost_write, b"new")))
    guard = build_guard(harness)
    harness.machine = restore_from_chunks(convert_for_new_cluster(backup, 1_000))
    assert harness.execute(guard).succeeded == holds


def test_guard_is_bound_by_the_work_budget() -> None:
    harness = StateMachineHarness()
    harness.execute_batch([encode(Put(b"t/%d" % number, b"")) for number in range(100)])
    harness.machine.work_limit = 466
    assert harness.execute(build_guard(harness)).succeeded
    harness.machine.work_limit -= 1
    assert harness.execute(build_guard(harness)).reason is RejectionCode.WORK_BUDGET_EXCEEDED


def test_guard_waits_for_its_feature_level() -> None:
    harness = StateMachineHarness(TRANSACTION_READS_LEVEL - 1)
    with pytest.raises(UpgradeUnfinished):
        harness.machine.check_command_supported(build_guard(harness))
