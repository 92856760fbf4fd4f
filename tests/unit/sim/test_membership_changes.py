"""Tests for simulated membership changes, and the plans that include them."""

from random import Random

import pytest

from raftkv.consensus.membership import encode_membership
from raftkv.consensus.types import Entry, EntryKind, Index, Membership, NodeId, Term
from raftkv.sim import simulate_seed
from raftkv.sim.checks.safety_checks import SafetyChecker
from raftkv.sim.faults.operators import draw_membership_change
from raftkv.sim.faults.swarm import MEMBER_CHANGE_FAULT, draw_base_plan, maybe_add_spare_servers
from raftkv.sim.run import Simulation
from raftkv.sim.world.world import SimWorld


def test_plans_with_spare_servers_have_membership_changes_and_no_bit_flips() -> None:
    plans = [maybe_add_spare_servers(draw_base_plan(Random(seed)), Random(seed)) for seed in range(200)]
    changing = [plan for plan in plans if plan.spare_count]
    assert 30 < len(changing) < 90
    for plan in plans:
        kinds = {kind for kind, _ in plan.fault_rates}
        assert (MEMBER_CHANGE_FAULT in kinds) == bool(plan.spare_count)
        assert not (plan.spare_count and "flipped_bit" in kinds)
        assert len(plan.server_names) == plan.size + plan.spare_count
        assert plan.server_names[: plan.size] == plan.membership.voters


def test_most_simulation_plans_get_no_spare_servers() -> None:
    plans = [draw_base_plan(Random(seed)) for seed in range(50)]
    assert sum(maybe_add_spare_servers(plan, Random(seed)) is plan for seed, plan in enumerate(plans)) > 25


def test_safety_checker_uses_last_committed_membership_or_else_initial_membership() -> None:
    one_voter = Membership.from_voters("n1")
    two_voters = Membership.from_voters("n1", "n2")
    log = [
        Entry(Index(1), Term(1), EntryKind.CONFIG, 0, encode_membership(one_voter)),
        Entry(Index(2), Term(1), EntryKind.CONFIG, 0, encode_membership(two_voters)),
        Entry(Index(3), Term(1), EntryKind.NOOP, 0, b""),
    ]
    assert SafetyChecker(SimWorld(0), {}, log, one_voter).committed_membership == two_voters
    assert SafetyChecker(SimWorld(0), {}, log[:1], one_voter).committed_membership == one_voter
    assert SafetyChecker(SimWorld(0), {}, [], two_voters).committed_membership == two_voters


def test_random_membership_changes_cover_add_promote_remove_and_update() -> None:
    random = Random(1)
    names = [NodeId("n1"), NodeId("n2")]
    drawn = {type(draw_membership_change(random, names)).__name__ for _ in range(100)}
    assert drawn == {"AddLearner", "PromoteLearner", "RemoveMember", "UpdateAddress"}


@pytest.mark.deep
def test_cluster_keeps_invariants_and_serves_clients_after_random_membership_changes() -> None:
    """Each run ends by checking that the final members serve clients."""
    seeds = [seed for seed in range(60) if Simulation(seed).plan.spare_count][:6]
    reports = [simulate_seed(seed) for seed in seeds]
    assert [report.failure for report in reports] == [None] * 6
    assert sum(report.probes["members changed"] for report in reports) > 5
