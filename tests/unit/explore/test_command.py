"""Tests for the output and the exit codes of ``./scripts/explore``. The gate runs all its scopes."""

import re
from dataclasses import replace
from pathlib import Path

import pytest

from tools.explore.__main__ import EXIT_INCOMPLETE, EXIT_VIOLATION, main
from tools.explore.check import ProgressDisplay
from tools.explore.rules import RULES
from tools.explore.scopes import SCOPES

STORIES = Path(__file__).with_name("stories")

Capture = pytest.CaptureFixture[str]


@pytest.mark.slow
@pytest.mark.parametrize("rule", RULES)
def test_removed_rule_gives_counterexample_in_golden_file(rule: str, capsys: Capture, rewrite: bool) -> None:
    assert main(["--without", rule]) == EXIT_VIOLATION
    output = capsys.readouterr().out
    golden_file = STORIES / f"{rule}.txt"
    if rewrite:
        golden_file.write_text(output, encoding="utf-8")
    assert output == golden_file.read_text(encoding="utf-8"), (
        "run this test with --rewrite, and read the diff"
    )
    assert "!! With the rule" in output
    assert output.split("\n\n")[-1].startswith("No shorter run goes wrong within these bounds: ")
    assert not re.search(r"n\d@", output), "@ is only for an entry's index and term"


@pytest.mark.slow
def test_story_without_one_vote_marks_second_vote(capsys: Capture) -> None:
    main(["--without", "one-vote"])
    steps = [" ".join(paragraph.split()) for paragraph in capsys.readouterr().out.split("\n\n")]
    assert ["!!" in step for step in steps if "and votes for" in step] == [False, True]


def test_help_lists_rules_and_scopes(capsys: Capture) -> None:
    with pytest.raises(SystemExit):
        main(["--help"])
    assert {*RULES, *SCOPES} <= set(capsys.readouterr().out.split())


@pytest.mark.slow
def test_complete_search_prints_its_bounds_and_succeeds(capsys: Capture) -> None:
    assert main(["votes"]) == 0
    output = " ".join(capsys.readouterr().out.split())
    assert "Bounds: 3 nodes; terms up to 2;" in output
    assert "Reached: a second candidate asks a node for its vote. Complete" in output


@pytest.mark.slow
@pytest.mark.parametrize(
    "name", ["promote", "promote-snapshot", "promote-repair", "promote-again", "replace"]
)
def test_learner_that_gets_ahead_fails_recovery_check(name: str, capsys: Capture) -> None:
    with RULES["learners-wait"].mutant.applied():
        assert main([name, "--recovery"]) == EXIT_VIOLATION
    story, _, last_paragraph = capsys.readouterr().out.rpartition("\n\n")
    assert "it violates recovery" in story
    assert "Bounds: " not in story
    assert last_paragraph.startswith("Bounds: ")


def test_search_that_runs_out_of_time_says_so_and_fails(capsys: Capture) -> None:
    assert main(["votes", "--seconds", "-1"]) == EXIT_INCOMPLETE
    assert "CUT SHORT" in capsys.readouterr().out


def test_interrupted_search_says_so_and_fails(capsys: Capture, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(*_: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(ProgressDisplay, "update", interrupt)
    assert main(["votes"]) == EXIT_INCOMPLETE
    assert "CUT SHORT" in capsys.readouterr().out


def test_scope_that_misses_its_goal_fails(capsys: Capture, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(SCOPES, "votes", replace(SCOPES["votes"], budget={"timeout": 1}))
    assert main(["votes"]) == EXIT_INCOMPLETE
    assert "the bounds are too tight" in capsys.readouterr().out
