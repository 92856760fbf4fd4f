"""Tests for resignations and ``--avoid-leadership`` on simulated nodes, with each election algorithm."""

from random import Random

import pytest

from raftkv.consensus.leadership.campaign_delay import CampaignDelay
from raftkv.sim import simulate_seed
from raftkv.sim.faults.swarm import GRAY_FAILURE_TRIALS, THROTTLE_UPLINK, draw_plan
from raftkv.sim.run import Simulation
from tests.support.consensus.resignation import start_resignation_backoff
from tools.explore.rules import MUTANTS_BY_NAME
from tools.mutants import leaders
from tools.mutants.cluster import ScriptedCluster, checked_scenario
from tools.mutants.mutant import Mutant, edit

SEEDS = [
    pytest.param(seed, id=algorithm, marks=pytest.mark.deep if algorithm == "mixed" else pytest.mark.slow)
    for seed, algorithm in enumerate(leaders.ALGORITHMS)
]


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize(
    "name",
    [
        "throttled_leader_is_replaced",
        "entries_in_transit_do_not_delay_the_election",
        pytest.param("leader_stays_if_all_links_carry_one_megabit", marks=pytest.mark.deep),
        pytest.param("each_node_resigns_once_if_all_links_are_slow", marks=pytest.mark.deep),
        "throttled_leader_stays_if_the_others_need_it",
        "resigned_node_ranks_below_nodes_that_avoid_leadership",
        pytest.param("resigned_node_leads_again_after_its_backoff", marks=pytest.mark.deep),
        "resigned_node_also_yields_to_nodes_that_yield",
        "resigned_node_that_had_to_win_hands_over",
        "others_campaign_first",
        "node_that_had_to_win_hands_over",
        "leader_stays_if_all_avoid_leadership",
        "survivors_with_equal_priority_do_not_wait_for_each_other",
        "handover_chooses_it_last",
        "it_takes_over_from_a_hung_disk",
        pytest.param("failing_handovers_back_off", marks=pytest.mark.deep),
        pytest.param("handovers_to_a_node_that_is_deposed_again_back_off", marks=pytest.mark.deep),
    ],
)
def test_scenario(name: str, seed: int) -> None:
    assert getattr(leaders, name)(seed).failure is None


@pytest.mark.slow
def test_zab_may_elect_an_avoiding_node_that_has_more_entries_of_the_resigned_leader() -> None:
    assert leaders.resigned_node_also_yields_to_nodes_that_yield(78).failure is None


@pytest.mark.slow
def test_resignation_check_rejects_an_interim_leader_without_more_entries() -> None:
    """With this seed, the log of the interim leader is exactly as long as that of its successor."""
    patch = edit(CampaignDelay, "get_end_ms", "is Priority.NORMAL", ">= Priority.AVOIDS_LEADERSHIP")
    with Mutant("node that avoids leadership campaigns at once", (patch,)).applied():
        report = leaders.resigned_node_also_yields_to_nodes_that_yield(6)
    assert "replaced once, but the leaders were ['n1', 'n5', 'n2']" in str(report.failure)


@pytest.mark.deep
@pytest.mark.parametrize("consensus", ["raft", "paxos", "zab"])
def test_random_runs_replace_leader_with_throttled_uplink(consensus: str) -> None:
    plans = {seed: Simulation(seed, consensus=consensus).plan for seed in range(60)}
    seeds = [seed for seed, plan in plans.items() if plan.gray_failure == THROTTLE_UPLINK]
    reports = [simulate_seed(seed, consensus=consensus) for seed in seeds]
    assert [report.failure for report in reports] == [None] * len(seeds)
    assert any(report.probes["leader with a throttled uplink replaced"] for report in reports)


@pytest.mark.slow
def test_simulator_reports_the_resignations_of_0_8_0_as_needless() -> None:
    with MUTANTS_BY_NAME["commit timeout ignores the data's size"].applied():
        report = leaders.leader_stays_if_all_links_carry_one_megabit(0)
    assert "needless election" in str(report.failure)


@pytest.mark.slow
def test_warning_about_resignation_is_a_health_problem_unless_there_was_a_reason() -> None:
    @checked_scenario("raft")
    def script(cluster: ScriptedCluster) -> None:
        assert cluster.follower.consensus is not None
        start_resignation_backoff(cluster.follower.consensus)
        cluster.run_until_healthy(lambda: cluster.nodes, within_ms=1_000)

    assert "has resigned" in str(script(0).failure)


@pytest.mark.slow
@pytest.mark.parametrize("refuses_connections", [True, False])
def test_restarted_nodes_campaign_early_only_if_the_third_refuses_connections(
    refuses_connections: bool,
) -> None:
    @checked_scenario("raft")
    def script(cluster: ScriptedCluster) -> None:
        for server in cluster.nodes:
            server.kill()
        cluster.wait(100)
        cluster.nodes[2].refuses_connections = refuses_connections
        cluster.heal_servers(cluster.nodes[:2])
        cluster.wait(cluster.plan.timing.election_timeout_min_ms - 10)
        assert any(server.is_leader for server in cluster.nodes) is refuses_connections

    assert script(0).failure is None


def test_nodes_avoid_leadership_in_every_kind_of_trial() -> None:
    plans = [draw_plan(seed, Random(seed)) for seed in range(500)]
    assert {plan.gray_failure for plan in plans if plan.avoiding_leadership} >= set(GRAY_FAILURE_TRIALS)
