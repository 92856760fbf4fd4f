"""Smoke test for the consistency benchmark and its page update. The measurements aren't checked."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [
    pytest.mark.skipif(shutil.which("wrk") is None, reason="wrk isn't installed"),
]

ROOT = Path(__file__).parents[4]


@pytest.mark.deep
def test_consistency_benchmark_rewrites_only_its_section_of_page(tmp_path: Path) -> None:
    document = tmp_path / "document.md"
    text = (ROOT / "docs" / "reference" / "benchmarks.md").read_text()
    document.write_text(text)
    benchmark = [sys.executable, "-m", "tools.bench.consistency"]
    size = ["--seconds", "1", "--repetitions", "1", "--connections", "1", "--keys", "10", "--own-writes", "5"]
    paths = ["--write", str(document), "--directory", str(tmp_path)]
    subprocess.run([*benchmark, *size, "--only", "lease", *paths], check=True)
    before, _, rest = document.read_text().partition("| level | sent to |")
    rows = rest.splitlines()[2:4]
    assert [row.split(" | ")[:2] for row in rows] == [["| `lease`", "leader"], ["| `lease`", "follower"]]
    assert text.startswith(before)
    assert text.endswith(rest.partition("<!-- scripts/bench consistency: end -->")[2])
