"""The nemesis finds a planted bug, and reports no violations without one."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from tools.nemesis.__main__ import window_of
from tools.nemesis.plan import Kind
from tools.nemesis.round import CLIENT_VIOLATIONS, Settings, run_round


def settings(directory: Path, bug: str | None) -> Settings:
    return Settings(directory, 1, 3, use_namespaces=False, capabilities=frozenset(), clients=8, bug=bug)


@pytest.mark.deep
def test_a_planted_bug_is_found(tmp_path: Path) -> None:
    windows = [window_of((Kind.ISOLATE,))]
    lines: list[str] = []
    report = asyncio.run(run_round(settings(tmp_path, "reads-without-readindex"), windows, lines.append))
    assert any(violation.startswith(CLIENT_VIOLATIONS) for violation in report.violations), report
    assert (tmp_path / "picture.html").exists()


@pytest.mark.deep
def test_without_a_bug_there_are_no_violations(tmp_path: Path) -> None:
    windows = [window_of((Kind.ISOLATE,))]
    lines: list[str] = []
    report = asyncio.run(run_round(settings(tmp_path, None), windows, lines.append))
    assert report.violations == []
    assert report.operations["put", "ok"] > 0
    assert report.faults == {"isolate": 1}
    assert all(
        report.workloads[what] for what in ("transactions succeeded", "locks acquired", "events received")
    )
    assert len(report.recoveries) == len(lines) == 1
