"""Tests for the number of rounds in a nemesis run, and its exit code."""

from collections import Counter
from pathlib import Path

import pytest

from tools.nemesis import __main__ as nemesis
from tools.nemesis.report import NemesisReport
from tools.nemesis.workloads import REQUIRED_COVERAGE, SINGLE_GROUP_COVERAGE

COMPLETE = NemesisReport(workloads=Counter(REQUIRED_COVERAGE + SINGLE_GROUP_COVERAGE), seconds=30)
INCOMPLETE = NemesisReport(workloads=COMPLETE.workloads - Counter(["fenced writes rejected"]), seconds=30)
FAILED = NemesisReport(workloads=INCOMPLETE.workloads, seconds=30, violations=["a write is lost"])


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
    rounds: list[NemesisReport], exit_code: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    remaining = iter(rounds)
    monkeypatch.setattr(nemesis, "run_and_report_round", lambda *_: next(remaining))
    machine = nemesis.MachineCapabilities(frozenset(), namespaces=False, not_tested=[])
    assert nemesis.run_all_rounds(nemesis.parse_arguments(["--minutes", "1"]), tmp_path, machine) == exit_code
    assert list(remaining) == []
