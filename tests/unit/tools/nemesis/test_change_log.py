"""Tests for checking the change log, both internally and against the clients' history."""

import math

import pytest

from raftkv.verify.history import Delete, DeleteResult, History, Operation, Put, RecordedOutcome, WriteResult
from tests.support.tools.nemesis_histories import make_change_log, make_request, make_revision_times
from tools.nemesis.change_log import Change, ChangeLog, check_history
from tools.nemesis.request_log import RevisionTimes

LOG = make_change_log((1, "w/x", "0"), (2, "a", "1"), (4, "a", "2"), (5, "a", None), (5, "w/x", "1"))


def put(revision: int, value: str, version: int, call: float = 0.0) -> Operation:
    return Operation(
        "c", Put(b"a", value.encode()), call, call + 1, RecordedOutcome.OK, WriteResult(revision, version)
    )


UNKNOWN_DELETE = Operation("c", Delete(b"a"), 0.0, math.inf, RecordedOutcome.UNKNOWN)
DELETED = Operation("c", Delete(b"a"), 0.0, 1.0, RecordedOutcome.OK, DeleteResult(1, 5))
NO_REVISION_TIMES = RevisionTimes([])


def test_change_log_returns_key_state_at_given_revision() -> None:
    assert LOG.get_at_revision("a", 1) is None
    assert LOG.get_at_revision("a", 3) == Change(2, "a", "1", 2, 1)
    assert LOG.get_at_revision("a", 4) == Change(4, "a", "2", 2, 2)
    assert LOG.get_at_revision("a", 5) is LOG.get_at_revision("a", 99) is None
    assert LOG.workload_revisions() == {1, 3}
    assert LOG.check() == []


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ([Change(2, "a", "1", 2, 1), Change(1, "b", "1", 1, 1)], "follows"),
        ([Change(1, "a", None)], "didn't exist"),
        ([Change(1, "a", "1", 1, 2)], "version"),
        ([Change(1, "a", "1", 1, 1), Change(2, "a", "2", 2, 1)], "create revision"),
        ([Change(1, "a", "1", 1, 1), Change(1, "a", "2", 1, 1)], "twice"),
    ],
)
def test_change_log_check_reports_impossible_change_sequences(changes: list[Change], message: str) -> None:
    assert any(message in violation for violation in ChangeLog(changes).check())


@pytest.mark.parametrize(
    "history",
    [
        [put(2, "1", 1), put(4, "2", 2), UNKNOWN_DELETE],
        [put(2, "1", 1), put(4, "2", 2), UNKNOWN_DELETE, UNKNOWN_DELETE],
    ],
)
def test_history_matching_change_log_has_no_violations(history: History) -> None:
    assert check_history(LOG, history, NO_REVISION_TIMES) == []


@pytest.mark.parametrize(
    ("history", "message"),
    [
        ([put(2, "1", 1), put(4, "2", 2)], "never requested"),
        ([put(2, "1", 1), put(4, "2", 3), UNKNOWN_DELETE], "acknowledged Change"),
        ([put(2, "1", 1), put(4, "3", 2), UNKNOWN_DELETE], "acknowledged Change"),
        ([put(2, "1", 1), put(4, "2", 2), put(3, "2", 1), UNKNOWN_DELETE], "acknowledged Change"),
        (
            [put(2, "1", 1), put(4, "2", 2), DELETED],
            "acknowledged Change",
        ),  # but that revision has another change, too
    ],
    ids=["not requested", "version", "value", "lost", "two changes"],
)
def test_history_contradicting_change_log_is_reported(history: History, message: str) -> None:
    violations = check_history(LOG, history, NO_REVISION_TIMES)
    assert violations
    assert all(message in violation for violation in violations)


def test_revision_seen_before_its_write_was_requested_is_violation() -> None:
    history = [put(2, "1", 1), put(4, "2", 2, call=5.0), UNKNOWN_DELETE]
    early = make_request("progress", 4.9, 4.9, response={"revision": 4})
    (violation,) = check_history(LOG, history, make_revision_times(early))
    assert "revision 4 was seen before" in violation


def test_revision_times_give_highest_revision_before_given_time_and_first_seen_time() -> None:
    times = make_revision_times(
        make_request("a", 0, 1.0, response={"revision": 3}),
        make_request("b", 0, 2.0, response={"revision": 2}),
        make_request("c", 0, 3.0, response={"revision": 5}),
        make_request("d", 0, 3.5),
    )
    assert [times.highest_before(time) for time in (1.0, 1.1, 3.0, 9.0)] == [0, 3, 3, 5]
    assert [times.first_seen(revision) for revision in (1, 3, 4, 5, 6)] == [1.0, 1.0, 3.0, 3.0, math.inf]
