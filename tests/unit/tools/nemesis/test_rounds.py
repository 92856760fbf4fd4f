"""Tests for the number of rounds in a nemesis run, and its exit code."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

from tools.nemesis import __main__ as nemesis
from tools.nemesis.report import Report
from tools.nemesis.workloads import REQUIRED, REQUIRED_OF_ONE_GROUP

COMPLETE = Report(workloads=Counter(REQUIRED + REQUIRED_OF_ONE_GROUP), seconds=30)
INCOMPLETE = Report(workloads=COMPLETE.workloads - Counter(["fenced writes rejected"]), seconds=30)
FAILED = Report(workloads=INCOMPLETE.workloads, seconds=30, violations=["a write is lost"])


@pytest.mark.parametrize(
    ("rounds", "exit_code"),
    [
        pytest.param([COMPLETE, INCOMPLETE], 0, id="all cases have happened"),
        pytest.param([INCOMPLETE, INCOMPLETE, COMPLETE], 0, id="a case happens late"),
        pytest.param([INCOMPLETE] * 4, 1, id="a case never happens"),
        pytest.param([FAILED, INCOMPLETE], 1, id="a violation"),
        pytest.param([INCOMPLETE, INCOMPLETE, FAILED], 1, id="a violation in an extra round"),
    ],
)
def test_extra_rounds_run_only_while_coverage_is_missing_and_nothing_failed(
    rounds: list[Report], exit_code: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    remaining = iter(rounds)
    monkeypatch.setattr(nemesis, "run_one", lambda *_: next(remaining))
    machine = nemesis.Machine(frozenset(), namespaces=False, not_tested=[])
    assert nemesis.run_all(nemesis.parse_arguments(["--minutes", "1"]), tmp_path, machine) == exit_code
    assert list(remaining) == []
