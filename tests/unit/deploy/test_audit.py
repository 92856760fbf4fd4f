"""Tests for how ``scripts/lock --audit`` reports pip-audit's results."""

from typing import Any

import pytest

from tools.audit import EXIT_UNCHECKED, report_vulnerabilities

CLEAN = {"name": "click", "version": "8.5.1", "vulns": []}
VULNERABLE = {"name": "idna", "version": "3.1", "vulns": [{"id": "CVE-1", "fix_versions": ["3.7"]}]}
UNKNOWN = {"name": "rich", "skip_reason": "not found"}


@pytest.mark.parametrize(
    ("packages", "code", "said"),
    [
        ([CLEAN, CLEAN], 0, "No known vulnerabilities in 2 packages"),
        ([CLEAN, VULNERABLE, UNKNOWN], 1, "idna 3.1: CVE-1, fixed in 3.7"),
        ([CLEAN, UNKNOWN], EXIT_UNCHECKED, "The vulnerability database doesn't know rich"),
        ([UNKNOWN], EXIT_UNCHECKED, "The vulnerability database doesn't know any package"),
    ],
)
def test_audit_output_and_exit_code_distinguish_clean_vulnerable_and_unknown(
    packages: list[dict[str, Any]], code: int, said: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert report_vulnerabilities(packages) == code
    assert capsys.readouterr().out == f"{said}\n"
