"""The checker of the partition workload accepts valid observations, and rejects invalid ones."""

from __future__ import annotations

import pytest

from tests.support.tools.nemesis_histories import change_log, request, revision_times
from tools.nemesis import partitions
from tools.nemesis.request_log import Request


def seen(at: float, token: int, client: str, looked_s: float = 0.0) -> Request:
    """``looked_s``: for how long the worker was paused while it looked."""
    return request("own partitions", at, at + looked_s, client=client, response={"owned": {"3": token}})


@pytest.mark.parametrize(
    "requests",
    [
        [seen(1.0, 5, "a"), seen(2.0, 5, "a"), seen(2.1, 7, "b"), seen(3.0, 8, "a")],
        [seen(1.0, 5, "a", looked_s=3.0), seen(2.0, 7, "b")],
    ],
    ids=["one after the other", "paused"],
)
def test_valid_owners(requests: list[Request]) -> None:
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
def test_invalid_owners(requests: list[Request]) -> None:
    violations = partitions.check_responses(requests, {})
    assert violations
    assert all("partition 3 has two owners" in violation for violation in violations)


def test_late_writes() -> None:
    key = f"{partitions.FENCED_KEYS}3"
    assert (
        partitions.check([], change_log((1, key, "05"), (2, key, "05"), (3, key, "07")), revision_times())
        == []
    )
    (violation,) = partitions.check([], change_log((1, key, "07"), (2, key, "05")), revision_times())
    assert "partition 3: a former owner has written" in violation
