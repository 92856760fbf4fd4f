"""Tests for the nemesis final-state checks, recovery time limits and report."""

import math

import pytest

from raftkv.verify.history import (
    Delete,
    DeleteResult,
    Get,
    History,
    Item,
    Operation,
    Put,
    ReadResult,
    RecordedOutcome,
    WriteResult,
)
from tools.nemesis.final_state import ItemsByKey, NodeState, compare_states, find_lost_writes
from tools.nemesis.recovery import RecoveryTimes, compute_recovery_times
from tools.nemesis.report import NemesisReport, classify_action, classify_outcome

DATA = {b"a": Item(b"1", 1, 1, 1), b"b": Item(b"2", 2, 5, 3)}


def state(data: ItemsByKey = DATA, revision: int = 5) -> NodeState:
    return NodeState((revision, data), (revision, data))


def test_nodes_with_equal_final_state_have_no_violations() -> None:
    assert compare_states({"n1": state(), "n2": state(dict(DATA))}) == []


@pytest.mark.parametrize(
    ("other", "message"),
    [
        (state({b"a": DATA[b"a"]}), "b'b'"),
        (state(DATA | {b"c": Item(b"3", 3, 3, 1)}), "b'c'"),
        (state(DATA | {b"a": Item(b"x", 1, 1, 1)}), "b'a'"),
        (state(DATA | {b"a": Item(b"1", 1, 4, 1)}), "b'a'"),
        (state(DATA | {b"a": Item(b"1", 1, 1, 2)}), "b'a'"),
        (state(DATA | {b"a": Item(b"1", 0, 1, 1)}), "b'a'"),
        (state(revision=6), "revision 6"),
    ],
    ids=["less", "more", "value", "mod_revision", "version", "create_revision", "store"],
)
@pytest.mark.parametrize("level", ["stale", "linearizable"])
def test_node_with_different_data_or_revision_is_reported(other: NodeState, message: str, level: str) -> None:
    same = state().stale
    different = other.stale
    node_state = NodeState(different, same) if level == "stale" else NodeState(same, different)
    (violation,) = compare_states({"n1": state(), "n2": node_state})
    assert message in violation
    assert f"n2's {level}" in violation


def test_mismatch_between_stale_and_linearizable_data_is_reported() -> None:
    assert compare_states({"n1": NodeState((5, DATA), (5, {})), "n2": state()})


def put(value: bytes, revision: int | None, version: int = 1) -> Operation:
    """Return a put of the key ``a``. Without a revision, its outcome is unknown."""
    if revision is None:
        return Operation("c", Put(b"a", value), 0.0, math.inf, RecordedOutcome.UNKNOWN)
    return Operation("c", Put(b"a", value), 0.0, 1.0, RecordedOutcome.OK, WriteResult(revision, version))


def delete(revision: int) -> Operation:
    return Operation("c", Delete(b"a"), 0.0, 1.0, RecordedOutcome.OK, DeleteResult(1, revision))


TWO_NODES = ("n1", "n2")
DATA_AT_REVISION_2 = {b"a": Item(b"y", 1, 2, 2)}


@pytest.mark.parametrize(
    ("history", "data"),
    [
        ([put(b"y", 2, 2), put(b"x", 1)], DATA_AT_REVISION_2),
        ([put(b"x", 1), delete(2)], {}),
        ([put(b"x", 1), put(b"y", None)], DATA_AT_REVISION_2),  # the unknown write came later
        ([put(b"x", 1), put(b"y", None)], {}),  # this is left to the linearizability checker
        ([Operation("c", Get(b"z"), 0.0, 1.0, RecordedOutcome.OK, ReadResult(None, 9))], {}),
    ],
    ids=["put", "delete", "unknown put", "unknown", "read"],
)
def test_final_data_consistent_with_history_has_no_lost_writes(history: History, data: ItemsByKey) -> None:
    assert find_lost_writes(history, data) == []


@pytest.mark.parametrize(
    ("history", "data"),
    [
        ([put(b"x", 1)], {}),
        ([put(b"x", 1), put(b"y", 2, 2)], {b"a": Item(b"x", 1, 1, 1)}),
        ([put(b"z", 2, 2)], DATA_AT_REVISION_2),
        ([put(b"y", 2, 3)], DATA_AT_REVISION_2),
        ([put(b"y", 1), delete(3)], DATA_AT_REVISION_2),
        ([put(b"x", 3), put(b"y", None)], DATA_AT_REVISION_2),
    ],
    ids=["gone", "older", "value", "version", "deleted", "older than acknowledged"],
)
def test_acknowledged_write_not_reflected_in_final_data_is_reported_lost(
    history: History, data: ItemsByKey
) -> None:
    (violation,) = find_lost_writes(history, data)
    assert "b'a'" in violation


def test_recovery_time_is_measured_from_when_node_and_majority_are_up() -> None:
    """n1 was always up. n5 completed the majority, and n2 started last."""
    names = ("n1", "n2", "n5")
    recovery = compute_recovery_times([{"n1": (0.0, 3.5), "n2": (4.0, 4.5), "n5": (3.0, 3.25)}])
    assert recovery == RecoveryTimes(3.25, (0.0, 4.0, 3.0), (0.5, 0.5, 0.25), names)
    assert "n5 0.25 s (start 3.00 s)" in str(recovery)
    assert compute_recovery_times([{"n1": (0.0, 5.5), "n2": (0.0, 0.5), "n5": (6.0, 7.0)}]).responses_s == (
        5.5,
        0.5,
        1.0,
    )


def test_recovery_time_is_measured_from_when_every_group_has_majority() -> None:
    assert compute_recovery_times([{"a": (0.0, 4.5), "b": (0.0, 4.0)}, {"c": (4.0, 5.0)}]).responses_s == (
        0.5,
        0.0,
        1.0,
    )


@pytest.mark.parametrize(
    ("recovery", "ok"),
    [
        (RecoveryTimes(5.0, (0.0, 6.0), (5.0, 1.0), TWO_NODES), True),
        (RecoveryTimes(0.1, (0.0, 0.0), (0.0, 5.1), TWO_NODES), False),
        (RecoveryTimes(0.1, (30.0, 0.0), (0.0, 0.0), TWO_NODES), False),
        (RecoveryTimes(5.1, (5.0, 5.0), (0.1, 0.1), TWO_NODES), False),
    ],
)
def test_recovery_is_ok_only_within_startup_and_response_time_limits(
    recovery: RecoveryTimes, ok: bool
) -> None:
    assert recovery.ok == ok


def test_merged_report_combines_operations_faults_and_violations() -> None:
    report = NemesisReport(recoveries=[RecoveryTimes(1.0, (0.0,), (1.0,), ("n1",))], seconds=10.0)
    other = NemesisReport(violations=["bad"])
    other.recoveries.append(RecoveryTimes(0.5, (0.0, 0.0), (0.5, 2.5), TWO_NODES))
    report.operations.update(
        (classify_action(o.action), classify_outcome(o)) for o in (put(b"x", 1), put(b"y", None))
    )
    other.operations["put", "ok"] += 1
    other.faults["kill"] += 1
    report.add(other)
    document = report.to_json()
    assert document["operations"] == {"put": {"ok": 2, "unknown": 1}}
    assert (document["rounds"], document["total_faults"], document["slowest_recovery_s"]) == (2, 1, 2.5)
    table = report.format_table(["slow-disk: strace is not installed"])
    assert "bad" in table
    assert "NOT TESTED: slow-disk" in table
