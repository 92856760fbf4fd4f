"""Tests for the partition workload's checker."""

from __future__ import annotations

import pytest

from tests.support.tools.nemesis_histories import change_log, request, revision_times
from tools.nemesis import partitions
from tools.nemesis.request_log import Request


def seen(at: float, token: int, client: str, looked_s: float = 0.0) -> Request:
    """Return an ownership observation, during which the worker was paused for ``looked_s``."""
    return request("own partitions", at, at + looked_s, client=client, response={"owned": {"3": token}})


@pytest.mark.parametrize(
    "requests",
    [
        [seen(1.0, 5, "a"), seen(2.0, 5, "a"), seen(2.1, 7, "b"), seen(3.0, 8, "a")],
        [seen(1.0, 5, "a", looked_s=3.0), seen(2.0, 7, "b")],
    ],
    ids=["one after the other", "paused"],
)
def test_partition_checker_accepts_successive_owners(requests: list[Request]) -> None:
    assert partitions.check_responses(requests, {}) == []


@pytest.mark.parametrize(
    "requests",
    [
        [seen(1.0, 5, "a"), seen(2.0, 7, "b"), seen(2.1, 5, "a")],
        [seen(1.0, 7, "a"), seen(2.0, 5, "b")],
        [seen(1.0, 5, "a"), seen(2.0, 5, "b")],
        [seen(1.0, 5, "a"), seen(4.0, 5, "a"), seen(2.0, 6, "b"), seen(3.0, 7, "c")],
    ],
    ids=["overlap", "decreasing token", "same token", "long overlap"],
)
def test_partition_checker_reports_overlapping_owners_or_non_increasing_tokens(
    requests: list[Request],
) -> None:
    violations = partitions.check_responses(requests, {})
    assert violations
    assert all("partition 3 has two owners" in violation for violation in violations)


def test_partition_checker_reports_write_by_former_owner() -> None:
    key = f"{partitions.FENCED_KEYS}3"
    assert (
        partitions.check([], change_log((1, key, "05"), (2, key, "05"), (3, key, "07")), revision_times())
        == []
    )
    (violation,) = partitions.check([], change_log((1, key, "07"), (2, key, "05")), revision_times())
    assert "partition 3: a former owner has written" in violation
