"""The alert rules for Prometheus: ``deploy/alerts.yml``.

``tests/unit/api/test_metrics.py`` checks the names of their metrics.
"""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

ROOT = Path(__file__).parents[3]
CASES = Path(__file__).with_name("alerts_test.yml")


def alerts() -> set[str]:
    document = yaml.safe_load((ROOT / "deploy" / "alerts.yml").read_text())
    return {rule["alert"] for group in document["groups"] for rule in group["rules"]}


def test_every_alert_has_a_runbook_entry() -> None:
    pages = (ROOT / "docs" / "operations" / "troubleshooting.md").read_text().split("\n## ")
    (section,) = (page for page in pages if page.startswith("Alerts\n"))
    assert set(re.findall(r"^\| `(\w+)` \|", section, re.MULTILINE)) == alerts()


def test_every_alert_is_tested() -> None:
    assert set(re.findall(r'alertname="(\w+)"', CASES.read_text())) == alerts()


@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool isn't installed (Debian: prometheus)")
def test_alerts_are_raised_by_their_problems() -> None:
    done = subprocess.run(["promtool", "test", "rules", CASES], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
