"""``docs/internals/paper.md`` and ``docs/internals/paxos.md`` name symbols and tests: each must exist, and
each row has both.
"""

from __future__ import annotations

import importlib
import re
from pathlib import Path

import pytest

TESTS = Path(__file__).parent
SCRIPTS = TESTS.parent / "scripts"
DOCS = TESTS.parent.parent / "docs"


def rows(document: str) -> list[list[str]]:
    """Those of all tables whose last columns are Code and Tests."""
    found, is_named = [], False
    for line in next(DOCS.glob(f"*/{document}")).read_text(encoding="utf-8").splitlines():
        cells = [cell.strip() for cell in line.strip("|").split("|")]
        if cells[-2:] == ["Code", "Tests"]:
            is_named = True
        elif not line.startswith("|"):
            is_named = False
        elif is_named and not re.fullmatch(r"[|-]+", line):
            found.append(cells)
    return found


RAFT, PAXOS = rows("paper.md"), rows("paxos.md")


def quoted(cell: str) -> list[str]:
    return re.findall(r"`([^`]+)`", cell)


@pytest.mark.parametrize("row", RAFT + PAXOS, ids=[row[0][:60] for row in RAFT + PAXOS])
def test_what_a_line_names_exists(row: list[str]) -> None:
    _, code, tests = row
    assert quoted(code), "no symbol"
    assert quoted(tests), "no test"
    for symbol in quoted(code):
        module, *names = symbol.split(".")
        found: object = importlib.import_module(f"raftkv.consensus.{module}")
        for name in names:
            assert hasattr(found, name), f"{symbol} doesn't exist"
            found = getattr(found, name)
    for test in quoted(tests):
        if test.endswith(".txt"):
            assert (SCRIPTS / test).is_file(), f"no script {test}"
        else:
            file, name = test.split("::")
            source = (TESTS / file).read_text(encoding="utf-8")
            assert f"def {name}(" in source, f"{test} doesn't exist"


def test_all_of_figure_2_is_there() -> None:
    """Eight lines of state, five rules and three lines of interface for AppendEntries, and so on."""
    assert len(RAFT) >= 8 + 8 + 5 + 14 + 4 + 9


def test_both_phases_of_paxos_are_there() -> None:
    named = " ".join(row[0] for row in PAXOS)
    assert all(term in named for term in ("*prepare*", "*promise*", "*accept*", "*accepted*", "*Chosen*"))
