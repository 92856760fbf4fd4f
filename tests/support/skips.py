"""The ``--no-skips`` option: in the full run, a skipped test counts as a failure."""

from collections.abc import Generator

import pytest

# Prefix of the skip reason for tests that are meant for another Python, library or user.
NOT_APPLICABLE = "Not applicable"

Report = pytest.TestReport | pytest.CollectReport


class NoSkipsPlugin:
    """A pytest plugin that turns skipped tests and modules into failures."""

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(self) -> Generator[None, Report, Report]:
        report = yield
        if report.skipped and isinstance(report.longrepr, tuple):
            reason = report.longrepr[2].removeprefix("Skipped: ")
            if not reason.startswith(NOT_APPLICABLE):
                report.outcome = "failed"
                report.longrepr = f"The test can't run here: {reason}"
        return report

    pytest_make_collect_report = pytest_runtest_makereport
