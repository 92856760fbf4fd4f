"""A simulator that can't fail is worth nothing: with a safeguard taken out it does.

The suite tries those that few seeds catch, most of them only in depth; ``scripts/test --mutants`` tries all.
"""

from __future__ import annotations

import pytest

from raftkv.consensus.log import Log
from tests.mutants.mutant import Mutant, find_seed
from tests.mutants.table import MUTANTS

WITHIN_SEEDS = 60
# By name, the first seed that notices it. A change of the code may move it: so later ones are tried, too.
QUICK = {
    "vote not persisted": 0,
    "two votes in a term": 1,
    "sessions left out of snapshots": 1,
    "history left out of snapshots": 1,
    "a resumed watch leaves one revision out": 0,
    "no log is kept for a slow follower": 0,
    "no log is kept while a snapshot is sent": 0,
    "a full leader drops forwarded batches": 0,
    "transfer to an unreachable member begins": 0,
    "new idempotency keys evict old ones": 0,
    "a lease may have any number of keys": 0,
    "initial members don't compare their restored data": 0,
    "a second process on a copy is accepted": 0,
    "revisions from before a restore are accepted": 0,
    "a damaged node votes by what is left of its log": 0,
    "a damaged node stands for election": 0,
    "a restart forgets what a damaged node has lost": 0,
    "a damaged node stays in its term": 0,
    "scrubbing replaces no files": 0,
}
IN_DEPTH = {
    "each node goes by its own work limit": 3,
    "promises leave before the fsync": 0,
    "promises overtake earlier writes": 0,
    "leader counts itself before its fsync": 0,
    "fsync does nothing": 1,
    "directory never synced": 1,
    "vote without comparing logs": 1,
    "truncation without a conflict": 2,
    "acknowledgement beyond what was covered": 9,
    "follower commits its unchecked tail": 9,
    "no no-op at the begin of a term": 6,
    "ReadIndex before a commit of the own term": 5,
    "read answered before it is applied": 5,
    "duplicates applied again": 1,
    "log cut up to the newest snapshot": 1,
    "every life is the first": 1,
    "heartbeat commits an unchecked tail": 2,
    "unknown told as not applied": 5,
    "proposals taken during a transfer": 15,
    "told to stand, own vote not awaited": 0,
    "told to stand without the whole log": 12,
    "every vote request is for a transfer": 0,
    "snapshot installed before it is durable": 1,
    "snapshots hold later writes": 13,
    "machine not swapped at install": 1,
    "start applies what the snapshot has": 2,
    "log forgotten beyond the snapshot": 2,
    "installed boundary not written": 1,
    "pieces of two snapshots mixed": 4,
    "cluster time runs ahead of all clocks": 0,
    "lease reads granted without a lease": 7,
    "lease counted from the answer": 7,
    "lease without regard to drift": 1,
    "a broken link frees a voter": 1,
    "lease kept during a transfer": 8,
    "lease before a commit of the own term": 3,
    "nobody lets time pass": 1,
    "what is undone stays": 0,
    "a token is applied each time": 3,
    "a resumed watch tells of a revision again": 0,
    "the past lacks what was deleted": 2,
    "every initial member is let in later": 3,
    "starts of members are not compared": 16,
    "a learner votes before its start is registered": 2,
    "disk counted for a log that was replaced": 29,
    "promises without the log": 1,
    "a hung disk isn't noticed": 51,
    "heartbeats wait behind large entries": 14,
    "a leader stays though its disk is nearly full": 1,
    "no room is kept for a full disk": 1,
    "what costs too much is done in part": 3,
    "late copies of settled writes are applied": 14,
    "clients' own keys left out of snapshots": 1,
    "a new leader goes on from the last entry": 1,
    "a shard thaws without asking the target": 3,
    "epochs of moves aren't compared": 0,
    "a shard leaves its idempotency keys behind": 1,
    "a shard's new group keeps its revision": 1,
    "frozen shards are read": 1064,
    "a restored group serves at once": 0,
    "a copy replaces the store without being told to": 0,
    "groups don't report their addresses": 0,
}


def mutant(name: str) -> Mutant:
    return next(each for each in MUTANTS if each.name == name)


@pytest.mark.slow
@pytest.mark.parametrize("name", [*QUICK, *(pytest.param(name, marks=pytest.mark.deep) for name in IN_DEPTH)])
def test_a_missing_safeguard_is_noticed(name: str) -> None:
    catch = find_seed(mutant(name), WITHIN_SEEDS, {**QUICK, **IN_DEPTH}[name])
    assert catch.is_notice, f"{WITHIN_SEEDS} seeds saw {catch.report and catch.report.failure}"


@pytest.mark.deep
@pytest.mark.parametrize("name", [each.name for each in MUTANTS if each.scenario])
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
