"""Scenarios and mutants for the data directory checks of nodes that aren't voters, as far as they know.

The seed selects Paxos, Raft or Zab. See ``docs/internals/design.md#member-identity-and-fencing`` for the
rules.
"""

from collections.abc import Callable
from typing import Any
from unittest.mock import patch

from raftkv.consensus.core import RaftState
from raftkv.consensus.types import AddLearner, MembershipChange, PromoteLearner, RaftLimits
from raftkv.consensus.variants import paxos_voter
from raftkv.server.monitors.members import MembershipMonitor
from raftkv.sim.node.server import SimServer
from raftkv.sim.world.durable import DiskCopy
from tools.mutants.cluster import Scenario, Script, ScriptedCluster, checked_scenario
from tools.mutants.corruption import expect_all_data, expect_no_leader, power_off, write_values
from tools.mutants.mutant import Mutant, Patch
from tools.mutants.races import SETTLE_MS

_ALGORITHMS = ("paxos", "raft", "zab")


def _scenario_for_each_algorithm(**changes: Any) -> Callable[[Script], Scenario]:
    return lambda script: lambda seed: checked_scenario(_ALGORITHMS[seed % 3], **changes)(script)(seed)


def _change_members(cluster: ScriptedCluster, change: MembershipChange) -> None:
    cluster.call(
        cluster.leader,
        lambda db, until: db.node_interface.change_members(change, force=False, deadline=until),
    )


def _copy_disk_and_restart(cluster: ScriptedCluster, server: SimServer) -> DiskCopy:
    """Return a copy of ``server``'s disk that the log shows to be stale."""
    cluster.wait(SETTLE_MS)
    copy = server.copy_disk()
    power_off(cluster, server)
    cluster.start()
    cluster.wait(SETTLE_MS)
    return copy


def _add_learner(cluster: ScriptedCluster, replaces: SimServer | None = None) -> SimServer:
    """Add a spare server as a learner, and then start it."""
    learner = cluster.servers[cluster.plan.server_names[-1]]
    replaced_id = None if replaces is None else replaces.name
    _change_members(
        cluster, AddLearner(learner.name, f"{learner.name}:1", promote=False, replaces=replaced_id)
    )
    learner.starts_as_new_member = True
    learner.start()
    return learner


def _promote_unnoticed(cluster: ScriptedCluster, learner: SimServer) -> None:
    """Drop all messages to ``learner``, and promote it before the leader misses it."""
    cluster.network.cut_links([(server.name, learner.name) for server in cluster.nodes])
    cluster.wait(50)  # until the leader has the learner's last acknowledgement
    _change_members(cluster, PromoteLearner(learner.name))
    write_values(cluster, range(1))
    assert learner.name in cluster.safety_checker.committed_membership.voters
    assert learner.consensus is not None
    assert not learner.consensus.can_campaign, f"{learner.name} has heard of its promotion"
    # Like ``MemberReplacer``. From now on, the simulator checks which peers the new member accepts.
    learner.has_replaced_disk = False


@_scenario_for_each_algorithm(spare_count=1)
def stale_copy_meets_a_learner(cluster: ScriptedCluster) -> None:
    """Start a stale copy after a power cut, beside a learner that has missed its promotion."""
    stale = cluster.follower
    learner = _add_learner(cluster)
    copy = _copy_disk_and_restart(cluster, stale)
    _promote_unnoticed(cluster, learner)
    power_off(cluster, *cluster.nodes, learner)
    cluster.network.heal_all()
    stale.replace_disk(copy, is_detectable_by_all=True)
    learner.start()
    stale.start()
    expect_no_leader(cluster)
    assert stale.peer_transport is not None
    assert learner.name in stale.peer_transport.get_rejections(), f"{learner.name} accepts a stale copy"
    expect_all_data(cluster, [server for server in (*cluster.nodes, learner) if server is not stale], 0)


@_scenario_for_each_algorithm(spare_count=1)
def stale_copy_campaigns_among_non_voters(cluster: ScriptedCluster) -> None:
    """Let a stale copy reach only a removed member and its successor, neither of which verifies its peers.

    With the removed member's log, the copy would count the successor's vote, and lose the last write.
    """
    stale = cluster.follower
    copy = _copy_disk_and_restart(cluster, stale)
    leader = cluster.leader
    (removed,) = (server for server in cluster.nodes if server not in (leader, stale))
    power_off(cluster, removed)
    learner = _add_learner(cluster, replaces=removed)

    # Small steps stop before the learner receives the entry that registers its data directory.
    assert leader.consensus is not None
    deadline_ms = cluster.world.now_ms + SETTLE_MS
    while leader.consensus.membership.get_incarnation(learner.name) is None:
        assert cluster.world.now_ms < deadline_ms, f"{learner.name} doesn't register"
        cluster.wait(0.05)
    _promote_unnoticed(cluster, learner)

    # The removed member returns, and learns of its removal from the leader alone. It stops a second later.
    cluster.network.cut_links([(stale.name, removed.name), (removed.name, stale.name)])
    removed.start()
    cluster.wait(150)
    assert removed.consensus is not None
    assert not removed.consensus.can_campaign, f"{removed.name} hasn't heard of its removal"
    cluster.network.cut_links(cluster.network.node_links(removed.name))
    write_values(cluster, range(1, 2))
    power_off(cluster, leader, stale, learner)
    cluster.network.heal_all()
    stale.replace_disk(copy, is_detectable_by_all=True)
    stale.start()
    learner.start()
    expect_no_leader(cluster)
    expect_all_data(cluster, [leader, learner], 1)


@_scenario_for_each_algorithm(
    spare_count=1,
    replaces_members=True,
    outage_ms=10.0,
    request_timeout_ms=5_000.0,
    limits=RaftLimits(max_append_bytes=500, max_inflight_bytes=500),
)
def new_member_replays_old_memberships(cluster: ScriptedCluster) -> None:
    """Replace every member's data directory. A new member, whose log starts before that, must catch up."""
    operator = cluster.faults.member_replacer
    for server in cluster.nodes:
        operator.start_replacement(server)
        cluster.wait_until(lambda: operator.server_being_replaced is None, f"{server.name} isn't replaced")
        cluster.start()
    write_values(cluster, range(1))
    expect_all_data(cluster, [*cluster.nodes, _add_learner(cluster)], 0)


def _let_non_voters_send_entries() -> Patch:
    original = paxos_voter.can_promise

    def can_promise(*args: Any) -> bool:
        with patch.object(RaftState, "can_campaign", True):
            return original(*args)

    return paxos_voter, "can_promise", can_promise


ALL = (
    Mutant(
        "learners don't verify their peers",
        ((MembershipMonitor, "_verifies_peers", lambda self: self._node.can_campaign),),
        scenario=stale_copy_meets_a_learner,
    ),
    Mutant(
        "new members verify their peers by old memberships",
        ((MembershipMonitor, "_verifies_peers", lambda self: True),),
        scenario=new_member_replays_old_memberships,
    ),
    Mutant(
        "non-voters send entries to a candidate",
        (_let_non_voters_send_entries(),),
        scenario=stale_copy_campaigns_among_non_voters,
    ),
)
