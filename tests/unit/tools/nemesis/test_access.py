"""Tests for the access workload's checker: unauthorized requests must be rejected or fail."""

import pytest

from raftkv.verify.history import RecordedOutcome
from tests.support.tools.nemesis_histories import (
    compute_final_data,
    make_change_log,
    make_request,
    make_unknown_request,
)
from tools.nemesis import access

PARAMS = {"request": "GET /v1/kv/a"}


def test_access_checker_accepts_401_403_and_failed_requests() -> None:
    requests = [
        *(make_request("intrude", 1, 2, status=status, params=PARAMS) for status in (401, 403)),
        make_request("intrude", 1, 2, status=503, outcome=RecordedOutcome.FAIL, params=PARAMS),
        make_unknown_request("intrude", 1, params=PARAMS),
    ]
    assert access.check_responses(requests, compute_final_data(make_change_log((1, "w/other", "")))) == []


@pytest.mark.parametrize("status", [200, 201, 404, 409])
def test_access_checker_reports_unauthorized_request_that_was_served(status: int) -> None:
    (violation,) = access.check_responses([make_request("intrude", 1, 2, status=status, params=PARAMS)], {})
    assert f"got {status} for GET /v1/kv/a" in violation


def test_access_checker_reports_forbidden_key_in_final_data() -> None:
    (violation,) = access.check_responses(
        [], compute_final_data(make_change_log((1, f"{access.FORBIDDEN_KEYS}7", "")))
    )
    assert "was written without permission" in violation
