"""A simulator that can't fail is worth nothing: with a safeguard taken out it does.

These tests try the mutants that are noticed quickly. CI also tries all, with ``scripts/test --mutants``.
"""

from __future__ import annotations

from dataclasses import replace

import pytest

from raftkv.consensus.log import Log
from raftkv.sim.report import Report
from tools.mutants import calls, history, queues, refusals
from tools.mutants.mutant import Catch, Mutant, find_seed
from tools.mutants.search import SEEDS_FILE, search, with_seeds
from tools.mutants.seeds import SEEDS
from tools.mutants.table import MUTANTS

WITHIN_SEEDS = 60
# Several mutants may have the same scenario. One of them is enough to play it.
SCENARIOS = {each.scenario: each.name for each in MUTANTS if each.scenario}

SLOW_SCENARIOS = (*history.ALL, *calls.ALL, *queues.ALL, *refusals.ALL)
QUICK = (
    "vote not persisted",
    "two votes in a term",
    "sessions left out of snapshots",
    "history left out of snapshots",
    "a resumed watch leaves one revision out",
    *(each.name for each in MUTANTS if each.scenario and each not in SLOW_SCENARIOS),
)


def mutant(name: str) -> Mutant:
    return next(each for each in MUTANTS if each.name == name)


@pytest.mark.parametrize("name", QUICK)
def test_a_missing_safeguard_is_noticed(name: str) -> None:
    catch = find_seed(mutant(name), WITHIN_SEEDS, SEEDS[name])
    assert catch.is_notice, f"{WITHIN_SEEDS} seeds saw {catch.report and catch.report.failure}"


@pytest.mark.deep
@pytest.mark.parametrize("name", SCENARIOS.values())
@pytest.mark.parametrize("seed", range(3))
def test_a_scenario_passes_with_its_safeguard(name: str, seed: int) -> None:
    report = mutant(name).play(seed)
    assert report.failure is None, report.trace


def test_a_mutant_is_undone() -> None:
    before = Log.__dict__["matches"]
    with mutant("log check skipped").applied():
        assert Log.__dict__["matches"] is not before
    assert Log.__dict__["matches"] is before


def test_every_patch_still_has_its_target() -> None:
    """Also of the mutants that are too slow to be tried here."""
    lost = [each.name for each in MUTANTS for owner, name, _ in each.patches if name not in vars(owner)]
    assert not lost


def test_a_mutant_that_cannot_run_is_not_noticed() -> None:
    mutant = Mutant("no function at all", ((Log, "matches", None),))
    catch = find_seed(mutant, WITHIN_SEEDS)
    assert catch.report is not None
    assert not catch.is_notice


def test_names_are_unique() -> None:
    assert len({each.name for each in MUTANTS}) == len(MUTANTS)


def test_each_has_a_seed() -> None:
    assert SEEDS.keys() == {each.name for each in MUTANTS}, "run ./scripts/test --mutants --rewrite"


def failing_at(*seeds: int) -> Mutant:
    """Return a mutant that changes nothing, but whose runs with ``seeds`` fail."""

    def scenario(seed: int) -> Report:
        return Report(seed, "Broken: a" if seed in seeds else None, "", 0, 0.0, {}, 0)

    return Mutant("vote not persisted", (), scenario=scenario)


@pytest.mark.parametrize(("known", "found", "runs"), [(500, 500, 1), (7, 3, 5), (2, 3, 4)])
def test_the_search_begins_anew_if_the_known_seed_passes(known: int, found: int, runs: int) -> None:
    catch = find_seed(failing_at(3, 9, 500), WITHIN_SEEDS, known)
    assert catch.report is not None
    assert (catch.report.seed, catch.seeds) == (found, runs)


def test_a_seed_that_also_fails_with_the_safeguard_notices_nothing() -> None:
    catch = search(failing_at(3), WITHIN_SEEDS)
    assert catch.report is not None
    assert not catch.is_notice


def test_only_seeds_that_notice_their_mutant_are_saved() -> None:
    source = SEEDS_FILE.read_text()
    found = find_seed(failing_at(1234), 0, 1234)
    missed = [Catch("two votes in a term", 9, None), replace(found, fails_anyway=True)]
    assert with_seeds(source, {**SEEDS, "a mutant that is gone": 1}, missed) == source
    before = f'"{found.mutant}": {SEEDS[found.mutant]},'
    assert with_seeds(source, SEEDS, [found]) == source.replace(before, f'"{found.mutant}": 1234,')
