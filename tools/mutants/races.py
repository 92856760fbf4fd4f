"""Scenarios for races that random runs rarely reach. The seed only varies the timing and the leader."""

from collections.abc import Sequence
from unittest.mock import patch

from raftkv.consensus.messages import AppendEntries, Envelope
from raftkv.consensus.types import AddLearner, NodeId, RaftLimits, RaftTiming, RemoveMember
from raftkv.database import NodeDatabase
from raftkv.database.consistency import Consistency, wait_until_fresh
from raftkv.database.reads import read_key
from raftkv.sim.node.server import SimServer
from raftkv.state_machine.commands.operations import Put
from tools.mutants.cluster import ScriptedCluster, bootstrap_scenario, checked_scenario, scenario
from tools.mutants.corruption import (
    corrupt_value,
    expect_all_data,
    expect_no_leader,
    power_off,
    take_snapshots,
    write_values,
)

# After this time, all incarnations are registered, and the leader appends no entries without a request.
SETTLE_MS = 2_000


def _list_nodes_leader_first(cluster: ScriptedCluster) -> list[SimServer]:
    return sorted(cluster.nodes, key=lambda server: not server.is_leader)


def _transfer_to(cluster: ScriptedCluster, target: SimServer) -> None:
    cluster.leader.transfer_leadership(target.name, 1_000)
    cluster.wait_until(lambda: target.is_leader, f"{target.name} doesn't take over")


@checked_scenario()
def two_transfer_targets(cluster: ScriptedCluster) -> None:
    """Send TimeoutNow to two disconnected nodes in one term. Only one may get the third node's vote."""
    leader, first, second = _list_nodes_leader_first(cluster)
    network = cluster.network
    elections = cluster.safety_checker.election_count
    network.cut_links([(first.name, second.name), (second.name, first.name)])
    network.clog_links(network.outgoing_links(leader.name), cluster.world.now_ms + 50)
    for target in (first, second):
        leader.transfer_leadership(target.name, 1_000)
        cluster.wait(10)
    cluster.wait(200)
    assert cluster.safety_checker.election_count > elections, "no target has taken over"
    network.heal_all()
    cluster.start()


@scenario(timing=RaftTiming(lease_ms=300.0))
def target_takes_over_late(cluster: ScriptedCluster) -> None:
    """Deliver TimeoutNow after the transfer has timed out. The old leader must not serve lease reads."""
    leader, target, other = _list_nodes_leader_first(cluster)
    network = cluster.network
    delay_ms = cluster.plan.timing.election_timeout_min_ms + 100
    cluster.put(leader, b"old")
    cluster.wait(SETTLE_MS)
    network.clog_links([(leader.name, target.name)], cluster.world.now_ms + delay_ms)
    leader.transfer_leadership(target.name, 1_000)
    cluster.wait(delay_ms - 1)
    network.cut_links([*network.incoming_links(leader.name), (leader.name, other.name)])
    cluster.wait_until(lambda: target.is_leader, f"{target.name} doesn't take over")
    cluster.put(target, b"new")
    assert leader.is_leader, f"{leader.name} already knows that it was replaced"
    read = cluster.send(
        leader, lambda db, until: read_key(db, b"k", deadline=until, consistency=Consistency("lease"))
    )
    cluster.wait(10)
    network.heal_all()
    cluster.wait_until(read.done, "the read doesn't end")
    item = read.result()
    assert item is not None
    assert item.value == b"new", f"{leader.name} reads {item.value!r} after b'new' was acknowledged"


@checked_scenario(timing=RaftTiming(lease_ms=300.0))
def voter_enters_a_later_term(cluster: ScriptedCluster) -> None:
    """Move a voter to a later term through a failed transfer, without the leader noticing.

    The voter's lease grant must stay valid.
    """
    leader, target, voter = _list_nodes_leader_first(cluster)
    network = cluster.network
    term = voter.expected_disk.hard_state.current_term
    cluster.wait(SETTLE_MS)
    network.cut_links([*network.incoming_links(leader.name), (voter.name, target.name)])
    leader.transfer_leadership(target.name, 1_000)
    cluster.wait(2 * cluster.plan.timing.heartbeat_ms)
    assert voter.expected_disk.hard_state.current_term > term, f"{voter.name} is still in the leader's term"
    assert leader.is_leader, f"{leader.name} has heard of the later term"
    network.heal_all()
    cluster.start()


@checked_scenario()
def deposed_leader_returns(cluster: ScriptedCluster) -> None:
    """Re-elect a leader whose cluster time ran ahead of its successor's during a partition.

    The leader must discard the extra time.
    """
    leader, *others = _list_nodes_leader_first(cluster)
    cluster.wait(SETTLE_MS)
    cluster.network.cut_links(cluster.network.node_links(leader.name))
    cluster.wait_until(lambda: cluster.has_converged(others), f"no member replaces {leader.name}")
    cluster.network.heal_all()
    cluster.start()
    _transfer_to(cluster, leader)
    cluster.put(leader, b"new")


@checked_scenario()
def read_during_an_earlier_round(cluster: ScriptedCluster) -> None:
    """Acknowledge a write during a heartbeat round. A later read must not get that round's read index."""
    leader, other, lagging = _list_nodes_leader_first(cluster)
    network = cluster.network
    replies = [(other.name, leader.name)]
    cluster.put(leader, b"old")
    cluster.wait(SETTLE_MS)
    cut_links = network.cut_links([(leader.name, lagging.name)])
    started_ms = cluster.world.now_ms

    # The reply to the entry is sent before the round begins, and arrives long before the reply to the round.
    network.clog_links(replies, started_ms + 150)
    put = cluster.send(leader, lambda db, until: db.execute(Put(b"k", b"new"), deadline=until))
    cluster.wait(140)
    network.clog_links(replies, started_ms + 200)
    earlier_read = cluster.send(leader, lambda db, until: read_key(db, b"k", deadline=until))
    cluster.wait_until(put.done, "the write isn't acknowledged")
    put.result()
    read = cluster.send(lagging, lambda db, until: read_key(db, b"k", deadline=until))
    cluster.wait(started_ms + 199 - cluster.world.now_ms)
    assert not earlier_read.done(), "the round has ended too early to show anything"
    network.heal_links(cut_links)
    cluster.wait_until(read.done, "the read doesn't end")
    item = read.result()
    assert item is not None
    assert item.value == b"new", f"{lagging.name} reads {item.value!r} after b'new' was acknowledged"


@scenario(limits=RaftLimits(max_apply_bytes=1))
def stale_read_while_catching_up(cluster: ScriptedCluster) -> None:
    """Read from a follower that applies one missed entry per turn. It must not understate its data's age."""
    leader = cluster.leader
    follower = cluster.follower
    cluster.network.cut_links(cluster.network.node_links(follower.name))
    first, *_, last = [cluster.put(leader, b"missed") for _ in range(20)]
    written_ms = cluster.world.now_ms
    cluster.wait(1_000)

    async def read(db: NodeDatabase, deadline: float) -> None:
        store = follower.machine.store
        _, claimed_ms = await wait_until_fresh(
            db.node_interface, store, Consistency("stale", first), deadline
        )
        assert store.revision < last, "the read came too late to show anything"
        age_ms = cluster.world.now_ms - written_ms
        assert claimed_ms is not None
        assert claimed_ms >= age_ms, f"data is {age_ms:.0f} ms old, but claims {claimed_ms:.0f} ms"

    cluster.network.heal_all()
    cluster.call(follower, read)


@checked_scenario(limits=RaftLimits(max_urgent_bytes=1_000))
def small_entry_behind_large_ones(cluster: ScriptedCluster) -> None:
    """Write an entry that would fit on the urgent connection while an earlier entry is in flight in bulk.

    If the small entry arrives first, the followers reject it, and entries are resent over links that are
    already slow.
    """
    leader = cluster.leader
    network = cluster.network
    store = leader.machine.store
    rejection_count = network.append_rejections.total()
    revision = store.revision
    network.limit_bandwidth(network.links, bytes_per_ms=50.0)
    for size in (1_100, 700):
        leader.put(b"k", bytes(size), 5_000)
        cluster.wait(1)
    cluster.wait_until(lambda: store.revision > revision, "the large entry isn't committed")
    leader.put(b"k", b"small", 5_000)
    cluster.wait(500)
    assert network.append_rejections.total() == rejection_count, (
        "entries overtook earlier ones on a slow link"
    )
    assert store.revision == revision + 3


@checked_scenario(limits=RaftLimits(max_urgent_bytes=1_000))
def bulk_entry_behind_an_urgent_one(cluster: ScriptedCluster) -> None:
    """Write a second entry that exceeds the urgent limit. If sent in bulk, it would overtake the first."""
    leader = cluster.leader
    network = cluster.network
    cluster.wait(SETTLE_MS)
    store = leader.machine.store
    rejection_count = network.append_rejections.total()
    revision = store.revision
    network.limit_bandwidth(network.links, bytes_per_ms=10.0)
    for size in (700, 350):
        leader.put(b"k", bytes(size), 5_000)
        cluster.wait(5)
    cluster.wait(500)
    assert network.append_rejections.total() == rejection_count, (
        "entries overtook earlier ones on a slow link"
    )
    assert store.revision == revision + 2


@checked_scenario()
def one_disk_is_full(cluster: ScriptedCluster) -> None:
    """Fill one follower's disk. A majority has space, so even that follower must accept writes."""
    full = cluster.follower
    full.files.fill_disk(1_000)
    cluster.wait(SETTLE_MS)
    cluster.put(full, b"new")


@checked_scenario(spare_count=1)
def membership_change_is_truncated(cluster: ScriptedCluster) -> None:
    """Append a membership change only on a deposed leader. Truncating its log must undo the change."""
    leader, *others = _list_nodes_leader_first(cluster)
    node = leader.consensus
    spare = cluster.plan.server_names[-1]
    assert node is not None
    cluster.wait(SETTLE_MS)
    cluster.network.cut_links(cluster.network.node_links(leader.name))
    leader.change_members(AddLearner(spare, f"{spare}:1", promote=False), force=False, timeout_ms=100)
    cluster.wait_until(lambda: spare in node.membership.members, f"{leader.name} doesn't add {spare}")
    cluster.wait_until(lambda: cluster.has_converged(others), f"no member replaces {leader.name}")
    cluster.network.heal_all()
    cluster.start()
    assert spare not in cluster.safety_checker.committed_membership.members, "the change was committed"
    assert node.membership == cluster.safety_checker.committed_membership, (
        f"{leader.name} keeps a membership that was cut"
    )


@checked_scenario(spare_count=1)
def candidate_learns_of_a_new_voter(cluster: ScriptedCluster) -> None:
    """Let a Paxos candidate learn of a fourth voter from a promise. Two votes must no longer be enough."""
    leader, _, lagging = _list_nodes_leader_first(cluster)
    spare = cluster.servers[cluster.plan.server_names[-1]]
    cluster.wait(SETTLE_MS)
    power_off(cluster, lagging)
    spare.starts_as_new_member = True
    spare.start()
    leader.change_members(
        AddLearner(spare.name, f"{spare.name}:1", promote=True), force=False, timeout_ms=5_000
    )
    cluster.wait_until(
        lambda: spare.name in cluster.safety_checker.committed_membership.voters, f"{spare.name} doesn't vote"
    )
    write_values(cluster, range(1))
    power_off(cluster, leader, spare)
    lagging.start()
    expect_no_leader(cluster)
    expect_all_data(cluster, cluster.list_member_servers(), 0)


@checked_scenario(size=5)
def best_log_arrives_second(cluster: ScriptedCluster) -> None:
    """Let a Paxos candidate adopt its first promise's log. Only the second has all committed entries."""
    leader, other, up_to_date, lagging, candidate = _list_nodes_leader_first(cluster)
    cluster.wait(SETTLE_MS)
    power_off(cluster, candidate)
    cluster.put(leader, b"on four nodes")
    cluster.wait(SETTLE_MS)
    power_off(cluster, lagging)
    cluster.put(leader, b"on three nodes")
    power_off(cluster, leader, other)

    # Only the candidate reaches a majority, and a slow disk delays the better promise.
    cluster.network.cut_links([(up_to_date.name, lagging.name), (lagging.name, up_to_date.name)])
    up_to_date.extra_fsync_delay_ms = 20.0
    lagging.start()
    candidate.start()
    cluster.wait(SETTLE_MS)
    cluster.network.heal_all()
    cluster.start()


@checked_scenario(size=5, replaces_members=True, outage_ms=10.0, request_timeout_ms=5_000.0)
def replaced_member_leads(cluster: ScriptedCluster) -> None:
    """Replace a member's data directory while another member is down, which must then accept it as leader."""
    _, replaced, offline, *_ = _list_nodes_leader_first(cluster)
    operator = cluster.faults.member_replacer
    power_off(cluster, replaced, offline)
    operator.start_replacement(replaced)
    cluster.wait_until(lambda: operator.server_being_replaced is None, f"{replaced.name} isn't replaced")
    _transfer_to(cluster, replaced)
    cluster.start()
    assert replaced.is_leader, f"{offline.name} has needed another leader"


@checked_scenario()
def follower_disk_is_rolled_back(cluster: ScriptedCluster) -> None:
    """Roll a follower's disk back to a copy made since startup. Only its acknowledgements reveal the loss."""
    leader, follower, other = _list_nodes_leader_first(cluster)
    cluster.wait(SETTLE_MS)
    old_disk = follower.copy_disk()
    write_values(cluster, range(2))
    power_off(cluster, follower)
    follower.replace_disk(old_disk, is_detectable_by_all=False)
    follower.start()
    cluster.wait_until(
        lambda: (
            follower.peer_transport is not None and leader.name in follower.peer_transport.get_rejections()
        ),
        f"{leader.name} accepts {follower.name}, which has lost acknowledged entries",
    )
    expect_all_data(cluster, [leader, other], 1)


@bootstrap_scenario
def disk_is_lost_during_bootstrap(cluster: ScriptedCluster) -> None:
    """Wipe an initial member's disk while the first entries are in flight. It must not accept them."""
    creator, wiped, other = cluster.nodes
    network = cluster.network
    link = network.links[creator.name, wiped.name]

    def delay_first_entries() -> None:
        network.clog_links(network.outgoing_links(creator.name), cluster.world.now_ms + 100)

    with patch.object(cluster.faults.disk_replacements, "on_log_created", delay_first_entries):
        cluster.heal_servers(cluster.nodes)
        cluster.wait_until(lambda: link.clogged_until_ms > 0, "the cluster isn't created")
    assert wiped.expected_disk.is_blank, f"{wiped.name} has already joined"
    wiped.kill()
    wiped.replace_disk(None, is_detectable_by_all=True)
    wiped.start()
    cluster.wait_until(lambda: not wiped.is_up, f"{wiped.name} isn't rejected")
    cluster.run_until_converged([creator, other])


@checked_scenario()
def leader_is_removed(cluster: ScriptedCluster) -> None:
    """Remove the leader. One of the remaining members must take over immediately."""
    leader, *others = _list_nodes_leader_first(cluster)
    write_values(cluster, range(2))
    change = RemoveMember(leader.name)
    cluster.call(
        others[0], lambda db, until: db.node_interface.change_members(change, force=False, deadline=until)
    )
    cluster.wait(cluster.plan.timing.election_timeout_min_ms / 2)
    assert not leader.is_leader, f"{leader.name} is removed, but still leads"
    assert any(server.is_leader for server in others), f"no member has taken over from {leader.name}"
    expect_all_data(cluster, others, 1)


@checked_scenario()
def leader_is_removed_during_a_partition(cluster: ScriptedCluster) -> None:
    """Remove the leader while a follower is partitioned. The other follower alone is no majority of two."""
    leader, *others = _list_nodes_leader_first(cluster)
    cluster.wait(SETTLE_MS)
    membership = cluster.safety_checker.committed_membership
    cluster.network.cut_links(cluster.network.node_links(others[0].name))
    leader.change_members(RemoveMember(leader.name), force=True, timeout_ms=100)
    cluster.wait(SETTLE_MS)
    assert cluster.safety_checker.committed_membership == membership, "the change was committed"
    cluster.network.heal_all()
    cluster.wait_until(lambda: cluster.has_converged(others), f"no member replaces {leader.name}")


@checked_scenario()
def leader_can_only_send(cluster: ScriptedCluster) -> None:
    """Cut the leader's incoming links. It must step down, or its heartbeats would prevent an election."""
    leader, *others = _list_nodes_leader_first(cluster)
    cluster.network.cut_links(cluster.network.incoming_links(leader.name))
    cluster.wait_until(
        lambda: any(server.is_leader for server in others), f"no member replaces {leader.name}"
    )
    cluster.put(others[0], b"new")


@checked_scenario()
def newest_snapshot_is_corrupt(cluster: ScriptedCluster) -> None:
    """Corrupt a node's newest snapshot. The node must start from its older snapshot and the log after it."""
    follower = cluster.follower
    for numbers in (range(2), range(2, 4)):
        write_values(cluster, numbers)
        take_snapshots(cluster, [follower])
    power_off(cluster, follower)
    corrupt_value(follower, 3, ".snap")
    follower.start()
    cluster.wait_until(lambda: cluster.has_converged(cluster.nodes), f"{follower.name} doesn't catch up")
    assert not follower.installed_snapshot_count, f"{follower.name} has needed the leader's snapshot"


def _compact_log_past_follower(cluster: ScriptedCluster, follower: SimServer) -> None:
    """Partition ``follower``, compact the leader's log, and heal the network."""
    leader = cluster.leader
    network = cluster.network
    network.cut_links(network.node_links(follower.name))
    network.disconnect(leader.name, follower.name, notified=[leader.name])
    cluster.wait(20)
    take_snapshots(cluster, [leader])
    network.heal_all()


@checked_scenario()
def snapshot_after_redundant_snapshot(cluster: ScriptedCluster) -> None:
    """Make an incoming snapshot redundant with late entries. It must not be installed instead of the next."""
    cluster.wait(SETTLE_MS)
    follower = cluster.follower
    network = cluster.network
    deliver = network.deliver
    probes = cluster.world.probes
    delayed: list[Envelope] = []

    def delay_entries(receiver: NodeId, frame: Sequence[Envelope]) -> None:
        for envelope in frame:
            if (
                receiver == follower.name
                and isinstance(envelope.message, AppendEntries)
                and envelope.message.entries
            ):
                delayed.append(envelope)
            else:
                deliver(receiver, [envelope])

    with patch.object(network, "deliver", delay_entries):
        write_values(cluster, range(3))
        _compact_log_past_follower(cluster, follower)
        follower.extra_fsync_delay_ms = 100.0
        transport = follower.peer_transport
        assert transport is not None
        cluster.wait_until(
            lambda: bool(transport._incoming_snapshots), f"{follower.name} is offered no snapshot"
        )
    deliver(follower.name, delayed)
    follower.extra_fsync_delay_ms = 0.0
    cluster.wait(1_000)
    assert not follower.installed_snapshot_count, "the first snapshot was needed"
    assert not probes["snapshot not needed"] + probes["snapshot matched the log"], "it wasn't received"
    network.cut_links(network.node_links(follower.name))
    write_values(cluster, range(3, 6))
    _compact_log_past_follower(cluster, follower)
    expect_all_data(cluster, cluster.nodes, 5)
    assert follower.installed_snapshot_count, "the second snapshot wasn't needed"
