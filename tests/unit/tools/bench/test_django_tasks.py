"""Tests that the Django tasks benchmark only accepts a result if each task ran exactly once."""

import pytest

from tools.bench.common.harness import RunError
from tools.bench.django_tasks.bench import parse_run_times


def test_task_run_times_are_returned_sorted() -> None:
    assert parse_run_times("0 10.5\n1 9.5\n", 2) == [9.5, 10.5]


@pytest.mark.parametrize(("runs", "count"), [("0 1\n", 0), ("0 1\n1 2\n1 3\n", 2)])
def test_lost_or_repeated_task_raises_run_error(runs: str, count: int) -> None:
    with pytest.raises(RunError, match=f"Task 1 has run {count} times"):
        parse_run_times(runs, 2)
