"""The alert rules for Prometheus: ``deploy/alerts.yml``.

``tests/unit/api/test_metrics.py`` checks the names of their metrics.
"""

from __future__ import annotations

import shutil
import subprocess
from pathlib import Path

import pytest

CASES = Path(__file__).with_name("alerts_test.yml")


@pytest.mark.skipif(shutil.which("promtool") is None, reason="promtool isn't installed (Debian: prometheus)")
def test_alerts_are_raised_by_their_problems() -> None:
    done = subprocess.run(["promtool", "test", "rules", CASES], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
