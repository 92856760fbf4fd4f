"""Tests for the bank workload's checker."""

from typing import Any

import pytest

from raftkv.verify.history import RecordedOutcome
from tests.support.tools.nemesis_histories import (
    find_all_violations,
    make_change_log,
    make_request,
    make_unknown_request,
)
from tools.nemesis import bank
from tools.nemesis.bank import ACCOUNTS, INITIAL_BALANCE
from tools.nemesis.change_log import ChangeLog
from tools.nemesis.request_log import LoggedRequest

SOURCE = ACCOUNTS[0]
TARGET = ACCOUNTS[1]
COUNTER = "w/{bank}/counter/0"
SET_UP: dict[str, Any] = {"id": "set-up-0", "amounts": dict.fromkeys(ACCOUNTS, INITIAL_BALANCE)}
TRANSFER: dict[str, Any] = {"id": "c.1-1", "amounts": {SOURCE: -5, TARGET: 5}, "if_unchanged": [SOURCE, 1]}
COUNT: dict[str, Any] = {"id": "c.1-2", "amounts": {COUNTER: 1}}
REJECTED: dict[str, Any] = {"id": "c.1-3", "amounts": {SOURCE: -5, TARGET: 5}, "if_unchanged": [SOURCE, 1]}

LOG = make_change_log(
    *((1, key, "100") for key in ACCOUNTS),
    (1, "w/{bank}/done/set-up", "set-up-0"),
    (2, SOURCE, "95"),
    (2, TARGET, "105"),
    (2, "w/{bank}/done/c.1", "c.1-1"),
    (3, COUNTER, "1"),
    (3, "w/{bank}/done/c.1", "c.1-2"),
)


def succeeded(revision: int, *values: tuple[int, int]) -> dict[str, Any]:
    """``values``: (value, version) of each amount."""
    results = [{"increment": {"value": value, "version": version}} for value, version in values]
    return {"revision": revision, "succeeded": True, "results": [*results, {"put": {}}]}


def items(revision: int) -> list[dict[str, Any]]:
    changes = [LOG.get_at_revision(key, revision) for key in ACCOUNTS]
    return [
        {"key": change.key, "value": change.value, "mod_revision": change.revision, "version": change.version}
        for change in changes
        if change is not None
    ]


def not_succeeded(revision: int) -> dict[str, Any]:
    return {"revision": revision, "succeeded": False, "results": [{"get": {"items": items(revision)}}]}


def total(revision: int, shown: int, call: float = 4.0, **params: Any) -> LoggedRequest:
    """``shown``: the revision whose data it returns."""
    response = {"revision": revision, "items": items(shown)}
    return make_request("total", call, call + 1, params=params, response=response)


def txn(call: float, params: dict[str, Any], response: dict[str, Any]) -> LoggedRequest:
    return make_request("txn", call, call + 1, params=params, response=response)


def log_with(*changes: tuple[int, str, str]) -> ChangeLog:
    return make_change_log(*((change.revision, change.key, change.value) for change in LOG.changes), *changes)


SETUP = txn(0, SET_UP, succeeded(1, *[(100, 1)] * len(ACCOUNTS)))
DONE = succeeded(2, (95, 2), (105, 2))
TRANSFERRED = txn(1, TRANSFER, DONE)
COUNTED = txn(2, COUNT, succeeded(3, (1, 1)))
BOTH = [TRANSFERRED, COUNTED]


def violations(*requests: LoggedRequest, log: ChangeLog = LOG) -> list[str]:
    return find_all_violations(bank, [SETUP, *requests], log)


@pytest.mark.parametrize(
    "requests",
    [
        [*BOTH, txn(3, REJECTED, not_succeeded(3)), total(3, 3)],
        [make_unknown_request("txn", 1, params=TRANSFER), make_unknown_request("txn", 1, params=COUNT)],
        [TRANSFERRED, make_unknown_request("txn", 1, params=COUNT), txn(3, COUNT, succeeded(3, (1, 1)))],
        [*BOTH, make_unknown_request("txn", 1, params={**REJECTED, "id": "c.1-9"})],
        [*BOTH, total(1, 1, stale=True), total(3, 2, at=2), total(0, 0, stale=True)],
        [*BOTH, total(1, 1, call=0.5)],
    ],
    ids=["responses", "unknown", "retried", "not applied", "old revisions", "early"],
)
def test_bank_checker_accepts_requests_consistent_with_change_log(requests: list[LoggedRequest]) -> None:
    assert violations(*requests) == []


@pytest.mark.parametrize(
    ("requests", "changes", "message"),
    [
        (BOTH, [(4, COUNTER, "2"), (4, "w/{bank}/done/c.1", "c.1-2")], "c.1-2 was applied at [3, 4]"),
        (
            [*BOTH, make_unknown_request("txn", 3, params=REJECTED)],
            [(4, SOURCE, "90"), (4, "w/{bank}/done/c.1", "c.1-3")],
            "at revision 4, not",
        ),
        (BOTH, [(4, COUNTER, "2")], "was changed 2 times, not 1 to 1 times"),
        ([*BOTH, txn(3, {**COUNT, "id": "c.1-4"}, succeeded(4, (2, 2)))], [], "changed 1 times, not 2 to 2"),
        (BOTH, [(4, SOURCE, "90")], "the total of all accounts is 595"),
        (BOTH, [(4, SOURCE, "90")], "revision 4 isn't of a transaction"),
        ([TRANSFERRED], [], "c.1-2 was never requested"),
        ([*BOTH, txn(3, REJECTED, succeeded(4))], [], "but applied at []"),
        ([TRANSFERRED, txn(2, COUNT, not_succeeded(3))], [], "answered as not succeeded"),
        (
            [TRANSFERRED, LoggedRequest("c.1", "txn", 2, 3, RecordedOutcome.FAIL, params=COUNT)],
            [],
            "answered as not applied",
        ),
        ([*BOTH, txn(4, COUNT, succeeded(4, (2, 2)))], [], "different responses"),
        ([TRANSFERRED, txn(2, COUNT, succeeded(3, (2, 1)))], [], "returned [(2, 1)]"),
        ([COUNTED, txn(1, {**TRANSFER, "if_unchanged": [SOURCE, 0]}, DONE)], [], "its condition was false"),
        (
            [*BOTH, txn(3, {**REJECTED, "if_unchanged": [SOURCE, 2]}, not_succeeded(3))],
            [],
            "condition was true",
        ),
        ([TRANSFERRED, txn(6, COUNT, succeeded(3, (1, 1))), total(3, 3)], [], "requested after its revision"),
        ([COUNTED, txn(3.5, TRANSFER, DONE)], [], "3 was seen before"),
        ([*BOTH, total(2, 2)], [], "3 was seen before"),
        ([*BOTH, total(3, 1)], [], "returned {"),
        ([*BOTH, total(2, 1, stale=True)], [], "returned {"),
        ([*BOTH, total(3, 1, at=2)], [], "returned {"),
    ],
)
def test_bank_checker_reports_requests_inconsistent_with_change_log(
    requests: list[LoggedRequest], changes: list[tuple[int, str, str]], message: str
) -> None:
    reported = violations(*requests, log=log_with(*changes))
    assert any(message in violation for violation in reported), reported


def test_bank_checker_reports_wrong_total_even_if_read_matches_change_log() -> None:
    lost = make_change_log(
        *((1, key, "100") for key in ACCOUNTS[1:]), (1, "w/{bank}/done/set-up", "set-up-0")
    )
    rest = [{"key": key, "value": "100", "mod_revision": 1, "version": 1} for key in ACCOUNTS[1:]]
    read = make_request("total", 2, 3, response={"revision": 1, "items": rest})
    assert any("is 500" in violation for violation in violations(read, log=lost))
