"""Tests for the output of examples/single_decree_paxos.py, and for its excerpt in paxos-and-zab.md."""

import re
import runpy
from pathlib import Path

import pytest

from tests.support.examples.programs import EXAMPLES

GOLDEN_FILE = Path(__file__).with_name("single_decree_paxos.txt")
PAGE = EXAMPLES.parent / "docs/internals/paxos-and-zab.md"


@pytest.fixture
def output(capsys: pytest.CaptureFixture[str]) -> str:
    runpy.run_path(str(EXAMPLES / "single_decree_paxos.py"), run_name="__main__")
    return capsys.readouterr().out.rstrip()


def test_output_matches_golden_file(output: str, rewrite: bool) -> None:
    if rewrite:
        GOLDEN_FILE.write_text(f"{output}\n")
    assert GOLDEN_FILE.read_text() == f"{output}\n", "run this test with --rewrite"


def test_second_value_is_chosen_only_after_acceptor_forgets_its_state(output: str) -> None:
    chosen = [re.findall(r"learns that (\w+) is chosen", scenario) for scenario in output.split("\n\n")]
    assert chosen == [["tea"], ["tea", "tea"], ["tea"], ["tea", "coffee"]]


def test_page_begins_with_second_scenario(output: str) -> None:
    first_block = PAGE.read_text(encoding="utf-8").split("```")[1]
    assert output.split("\n\n")[1] in first_block
