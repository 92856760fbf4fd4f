"""Without any one rule of membership changes (``tools/mutants/members.py``), a golden script fails."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path

import pytest

from tests.support.consensus.script_runner import rendered
from tools.mutants.members import ALL
from tools.mutants.mutant import Mutant

SCRIPTS = sorted((Path(__file__).parents[1] / "scripts" / "members").glob("*.txt"))


@contextmanager
def without(rule: str) -> Iterator[None]:
    with Mutant(rule, (ALL[rule],)).applied():
        yield


def differs(path: Path) -> bool:
    script = path.read_text(encoding="utf-8")
    try:
        return rendered(script) != script
    except Exception:
        return True  # it can't even be played


@cache
def sound_scripts() -> list[Path]:
    """Those that play as they are written while nothing is broken."""
    return [path for path in SCRIPTS if not differs(path)]


@pytest.mark.parametrize("rule", ALL)
def test_a_script_misses_it(rule: str) -> None:
    scripts = sound_scripts()
    assert scripts == SCRIPTS
    with without(rule):
        assert any(differs(path) for path in scripts)
