"""Tests for the partition workload's checker."""

import pytest

from tests.support.tools.nemesis_histories import make_change_log, make_request, make_revision_times
from tools.nemesis import partitions
from tools.nemesis.request_log import LoggedRequest


def ownership_observation(at: float, token: int, client: str, looked_s: float = 0.0) -> LoggedRequest:
    """Return an ownership observation, during which the worker was paused for ``looked_s``."""
    return make_request("own partitions", at, at + looked_s, client=client, response={"owned": {"3": token}})


@pytest.mark.parametrize(
    "requests",
    [
        [
            ownership_observation(1.0, 5, "a"),
            ownership_observation(2.0, 5, "a"),
            ownership_observation(2.1, 7, "b"),
            ownership_observation(3.0, 8, "a"),
        ],
        [ownership_observation(1.0, 5, "a", looked_s=3.0), ownership_observation(2.0, 7, "b")],
    ],
    ids=["one after the other", "paused"],
)
def test_partition_checker_accepts_successive_owners(requests: list[LoggedRequest]) -> None:
    assert partitions.check_responses(requests, {}) == []


@pytest.mark.parametrize(
    "requests",
    [
        [
            ownership_observation(1.0, 5, "a"),
            ownership_observation(2.0, 7, "b"),
            ownership_observation(2.1, 5, "a"),
        ],
        [ownership_observation(1.0, 7, "a"), ownership_observation(2.0, 5, "b")],
        [ownership_observation(1.0, 5, "a"), ownership_observation(2.0, 5, "b")],
        [
            ownership_observation(1.0, 5, "a"),
            ownership_observation(4.0, 5, "a"),
            ownership_observation(2.0, 6, "b"),
            ownership_observation(3.0, 7, "c"),
        ],
    ],
    ids=["overlap", "decreasing token", "same token", "long overlap"],
)
def test_partition_checker_reports_overlapping_owners_or_non_increasing_tokens(
    requests: list[LoggedRequest],
) -> None:
    violations = partitions.check_responses(requests, {})
    assert violations
    assert all("partition 3 has two owners" in violation for violation in violations)


def test_partition_checker_reports_write_by_former_owner() -> None:
    key = f"{partitions.FENCED_KEYS}3"
    assert (
        partitions.check(
            [], make_change_log((1, key, "05"), (2, key, "05"), (3, key, "07")), make_revision_times()
        )
        == []
    )
    (violation,) = partitions.check(
        [], make_change_log((1, key, "07"), (2, key, "05")), make_revision_times()
    )
    assert "partition 3: a former owner has written" in violation
