"""Tests that the golden scripts detect each membership mutant in ``tools/mutants/members.py``."""

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path

import pytest

from raftkv.consensus import InvariantViolation, Log
from tests.support.consensus.script_runner import render_script
from tools.mutants.members import ALL
from tools.mutants.mutant import Mutant

SCRIPTS = sorted((Path(__file__).parents[1] / "golden" / "members").glob("*.txt"))


@contextmanager
def without(rule: str) -> Iterator[None]:
    with Mutant(rule, (ALL[rule],)).applied():
        yield


def differs(path: Path) -> bool:
    script = path.read_text(encoding="utf-8")
    try:
        return render_script(script) != script
    except InvariantViolation:
        return True


@cache
def passing_scripts() -> list[Path]:
    """Return the scripts that pass without a mutant."""
    return [path for path in SCRIPTS if not differs(path)]


@pytest.mark.mostly_slow
@pytest.mark.parametrize("rule", ALL)
def test_golden_script_fails_when_membership_rule_is_removed(rule: str) -> None:
    scripts = passing_scripts()
    assert scripts == SCRIPTS
    with without(rule):
        assert any(differs(path) for path in scripts)


def test_patch_with_stale_signature_does_not_count_as_detected() -> None:
    stale_patch = (Log, "matches", lambda self: True)
    with Mutant("stale signature", (stale_patch,)).applied(), pytest.raises(TypeError):
        differs(SCRIPTS[0])
