"""The option ``--no-skips``: in the full run, a test that can't run is a failure."""

from __future__ import annotations

from collections.abc import Generator

import pytest

# A reason begins with these words if the test is meant for another Python, library or user.
NOT_APPLICABLE = "Not applicable"

Report = pytest.TestReport | pytest.CollectReport


class NoSkips:
    """A plug-in for pytest that turns skipped tests and modules into failures."""

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(self) -> Generator[None, Report, Report]:
        report = yield
        if report.skipped and isinstance(report.longrepr, tuple):
            reason = report.longrepr[2].removeprefix("Skipped: ")
            if not reason.startswith(NOT_APPLICABLE):
                report.outcome, report.longrepr = "failed", f"The test can't run here: {reason}"
        return report

    pytest_make_collect_report = pytest_runtest_makereport
