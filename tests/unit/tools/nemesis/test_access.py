"""The checker of the access workload accepts refusals and failures, and nothing else."""

from __future__ import annotations

import pytest

from raftkv.verify.history import RecordedOutcome
from tests.support.tools.nemesis_histories import change_log, final_data, request, unknown
from tools.nemesis import access

PARAMS = {"request": "GET /v1/kv/a"}


def test_refusals_and_failures_are_valid() -> None:
    requests = [
        *(request("intrude", 1, 2, status=status, params=PARAMS) for status in (401, 403)),
        request("intrude", 1, 2, status=503, outcome=RecordedOutcome.FAIL, params=PARAMS),
        unknown("intrude", 1, params=PARAMS),
    ]
    assert access.check_responses(requests, final_data(change_log((1, "w/other", "")))) == []


@pytest.mark.parametrize("status", [200, 201, 404, 409])
def test_any_other_response_is_a_violation(status: int) -> None:
    (violation,) = access.check_responses([request("intrude", 1, 2, status=status, params=PARAMS)], {})
    assert f"got {status} for GET /v1/kv/a" in violation


def test_a_write_without_a_response_is_found_in_the_data() -> None:
    (violation,) = access.check_responses([], final_data(change_log((1, f"{access.FORBIDDEN_KEYS}7", ""))))
    assert "was written without permission" in violation
