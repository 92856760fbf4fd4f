"""Tests that run the golden scripts. ``pytest --rewrite`` updates them; review the diff afterwards."""

from pathlib import Path

import pytest

from tests.support.consensus.script_runner import render_script

HERE = Path(__file__).parent
SCRIPTS = sorted(HERE.glob("*/*.txt"))


@pytest.mark.parametrize("path", SCRIPTS, ids=[f"{path.parent.name}/{path.stem}" for path in SCRIPTS])
def test_script_output_matches_golden_file(path: Path, rewrite: bool) -> None:
    script = path.read_text(encoding="utf-8")
    output = render_script(script)
    if rewrite:
        path.write_text(output, encoding="utf-8")
    else:
        assert output == script, f"{path.name} plays differently; pytest --rewrite shows how in git diff"


def test_script_runner_detects_wrong_expected_output() -> None:
    script = "A lone node.\n\n> cluster 1\n> campaign n1\nn1@2 leader\n"
    assert render_script(script) != script
