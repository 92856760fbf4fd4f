"""Random runs in which members change, too; see ``chaos_members.py``. A failing seed is replayed by
``play(seed)``.
"""

from __future__ import annotations

import pytest

from raftkv.consensus.membership import decode_membership
from raftkv.consensus.types import ChangeStatus
from tests.support.consensus.chaos_members import play
from tests.support.scale import scaled, spread

TESTS = 4  # that share the seeds, so that workers can share them, too


@pytest.mark.parametrize("first", spread(range(TESTS), 4))
def test_safe_under_every_fault_and_live_after_it(first: int) -> None:
    for seed in range(first, scaled(80), TESTS):
        try:
            play(seed, steps=500)
        except Exception as error:
            error.add_note(f"seed {seed}")
            raise


@pytest.mark.deep
def test_the_runs_are_worth_something() -> None:
    """Changes of every kind are begun, committed and rejected, and joint memberships are left."""
    runs = [play(seed, steps=500) for seed in range(500, 530)]
    decided = [decode_membership(each.data) for run in runs for each in run.configs()]
    verdicts = [status for run in runs for status in run.verdicts()]
    assert all(verdicts.count(status) > 5 for status in ChangeStatus)
    assert sum(each.is_joint for each in decided) > 10
    assert sum(bool(each.learners) for each in decided) > 10
    assert sum(run.membership.voters != run.cluster.membership.voters for run in runs) > 10
    assert sum(run.installed for run in runs) > 0
