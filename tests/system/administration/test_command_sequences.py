"""Tests that no sequence of admin commands loses a write, grants a lock twice, or bypasses permissions."""

import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest
from hypothesis import Phase, seed
from hypothesis.stateful import run_state_machine_as_test

from raftkv.launcher import PROGRAM
from tests.support.administration.commands import Operator
from tests.support.administration.model import GUEST, TAGS
from tests.support.scale import examples


# On a busy machine, a long story takes a minute, so they are divided among tests.
# NB: Hypothesis begins each test with the same, simplest story. Only the others depend on the seed.
@pytest.mark.deep
@pytest.mark.timeout(540)
@pytest.mark.parametrize(
    ("stories", "steps", "part"),
    [(2, 6, None), (6, 20, 0), (6, 20, 1)],
)
def test_random_admin_command_sequences_preserve_invariants(
    tmp_path: Path, stories: int, steps: int, part: int | None
) -> None:
    def new_operator() -> Operator:
        return Operator(tmp_path)

    # NB: without shrinking, which would run hundreds of stories.
    settings = examples(
        stories, stateful_step_count=steps, phases=[Phase.generate], report_multiple_bugs=False
    )
    has_seed = part is not None and settings.derandomize
    run_state_machine_as_test(seed(part)(new_operator) if has_seed else new_operator, settings=settings)


@contextmanager
def store_operator(directory: Path, program: Sequence[str] = PROGRAM) -> Iterator[Operator]:
    """Yield an operator for a store with the groups g1 and g2, and a backup."""
    operator = Operator(directory, program)
    try:
        operator.create_store()
        yield operator
    finally:
        operator.teardown()


# -- fixed scenarios --


def test_group_and_store_restores_preserve_invariants(tmp_path: Path) -> None:
    with store_operator(tmp_path) as operator:
        operator.back_up(moving=TAGS[1:4], to=1)
        operator.revoke()
        operator.restore_groups(lost=[1], in_place=True, stops_old=True)
        operator.restore_groups(lost=[0], in_place=False, stops_old=False)
        operator.restore_store(in_place=False, stops_old=False)


def test_restore_drill_preserves_invariants_if_group_was_removed_after_backup(tmp_path: Path) -> None:
    with store_operator(tmp_path) as operator:
        operator.remove_group()
        operator.drill()


# -- the invariants can fail ---------------------------------------------------------------------------------


@pytest.mark.deep
@pytest.mark.parametrize(
    ("bug", "message"),
    [
        ("moves-lose-keys", "has lost acknowledged writes"),
        ("locks-without-queue", "has two holders"),
        ("permissions-ignored", "got 200, not 403"),
    ],
)
def test_invariant_checks_detect_injected_bug(tmp_path: Path, bug: str, message: str) -> None:
    program = (sys.executable, "-m", "tools.nemesis.planted", bug)
    with (
        pytest.raises(AssertionError, match=message) as failure,
        store_operator(tmp_path, program) as operator,
    ):
        operator.grant(user="bob", role=GUEST)
    assert "raftkv shards add g2 http://" in failure.value.__notes__[0]


@pytest.mark.deep
def test_invariant_checks_detect_fencing_token_reuse_after_restore(tmp_path: Path) -> None:
    with store_operator(tmp_path) as operator:
        operator.revoke()  # any step, for more fencing tokens
        operator.restore_options = ("--bump-revision", "0")
        with pytest.raises(AssertionError, match=r"fencing token \d+ of lock \S+ follows"):
            operator.restore_store(in_place=True, stops_old=True)
