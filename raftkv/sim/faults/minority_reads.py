"""A fault that tries to provoke a stale read, by partitioning the leader and one peer from the majority.

The majority elects a new leader and commits writes. The peer's ``ReadIndex`` requests still reach the old
leader, which must not take them as proof that it still leads.

The fault sends its own reads to the peer, because the regular clients soon block on the minority side.
"""

from functools import partial

from raftkv.consensus.quorum import majority_size
from raftkv.consensus.types import AddLearner, Membership
from raftkv.sim.faults.injector import FaultInjector, FaultNotApplicable, format_links
from raftkv.sim.node.server import SimServer
from raftkv.sim.workloads.clients import ONE_SHOT_CLIENT, KeyValueWorkload
from raftkv.sim.world.world import NO_PARTICULAR_NODE

READS_PER_PARTITION = 12


class MinorityReadFaults:
    """Injects the "minority_reads" fault."""

    def __init__(self, injector: FaultInjector, clients: KeyValueWorkload) -> None:
        self._injector = injector
        self._clients = clients
        self._world = injector.world
        self._plan = injector.plan
        self._network = injector.network

    def inject_minority_reads(self) -> None:
        """Partition a leader and one of its peers from the other nodes.

        If no peer is suitable and there are spare servers, try to add a learner for next time.
        """
        leader = self._injector.pick_leader_for_failover()
        assert leader.consensus is not None
        membership = leader.consensus.membership
        others = [server for server in self._injector.other_servers(leader) if server.accepts_requests]
        members = [server for server in others if server.name in membership.members]
        suitable_peers = [server for server in members if _has_quorum_without(membership, leader, server)]
        if not suitable_peers:
            if self._plan.spare_count:
                non_members = [server for server in others if server not in members]
                self._add_learner(leader, self._injector.pick_server_from(non_members))
            raise FaultNotApplicable
        self._partition_and_schedule_reads(leader, self._injector.pick_server_from(suitable_peers))

    def _add_learner(self, leader: SimServer, learner: SimServer) -> None:
        change = AddLearner(learner.name, address=f"{learner.name}:1", promote=False)
        self._world.trace(f"{leader.name} is asked for {change}")
        leader.change_members(change, force=False, timeout_ms=self._plan.request_timeout_ms)

    def _partition_and_schedule_reads(self, leader: SimServer, peer: SimServer) -> None:
        minority = (leader.name, peer.name)
        cut_links = self._network.cut_links(
            (sender, receiver)
            for sender, receiver in self._network.links
            if (sender in minority) != (receiver in minority)
        )
        self._world.record_timeline_event(NO_PARTICULAR_NODE, f"cut {format_links(cut_links)}")
        # A stale read is only possible until CheckQuorum makes the old leader step down. To get a new leader
        # before that, let the majority see its connections to the old one break.
        for name in self._injector.server_names:
            if name not in minority:
                self._network.disconnect(leader.name, name, notified=[name])
        duration_ms = self._plan.timing.election_timeout_max_ms
        for number in range(READS_PER_PARTITION):
            self._injector.call_later(
                number * duration_ms / READS_PER_PARTITION, partial(self._attempt_stale_read, leader, peer)
            )
        self._injector.call_later(duration_ms, partial(self._injector.heal_links, cut_links))

    def _attempt_stale_read(self, old_leader: SimServer, peer: SimServer) -> None:
        """Send a write to the new leader, if there is one, and a read to ``peer``."""
        for leader in self._injector.current_leaders():
            if leader is not old_leader:
                self._clients.send_random_request(
                    ONE_SHOT_CLIENT, leader, self._plan.request_timeout_ms, is_read=False
                )
        read = self._clients.send_random_request(
            ONE_SHOT_CLIENT, peer, self._plan.request_timeout_ms, is_read=True
        )
        old_node = old_leader.consensus
        if old_node is None or not old_leader.is_leader:
            return
        # For the coverage statistics, count the reads that could have been stale.
        is_read_pending = not read.outcome
        if is_read_pending and old_node.commit_index < read.commit_index_at_start:
            role = "learner" if old_node.membership.get_learner(peer.name) else "follower"
            self._world.probes[f"read at a {role} of a stale leader"] += 1


def _has_quorum_without(membership: Membership, leader: SimServer, peer: SimServer) -> bool:
    return all(
        len({*voters} - {leader.name, peer.name}) >= majority_size(len(voters))
        for voters in membership.voter_sets
    )
