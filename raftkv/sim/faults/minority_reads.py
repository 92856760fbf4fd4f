"""A fault that partitions the leader together with a single peer, on which clients keep reading.

The peer is a learner, or a follower in a cluster of five or more voters. Its ``ReadIndex`` requests still
reach the old leader, but must not confirm the leadership, because the other nodes elect a new leader and
commit writes.

A stale read is only possible until CheckQuorum makes the old leader step down. To hit this short window, the
fault notifies the majority of the partition immediately. It also sends its own requests, because the regular
clients soon block on the minority side.
"""

from __future__ import annotations

from functools import partial

from raftkv.consensus.quorum import majority_size
from raftkv.consensus.types import AddLearner, Membership
from raftkv.sim.faults.injector import FaultInjector, FaultNotApplicable, format_links
from raftkv.sim.node.server import SimServer
from raftkv.sim.workloads.clients import ONE_SHOT_CLIENT, KeyValueWorkload

READS_PER_PARTITION = 12


class MinorityReadFaults:
    """Injects the "minority_reads" fault, which tries to provoke a stale read."""

    def __init__(self, injector: FaultInjector, clients: KeyValueWorkload) -> None:
        self._injector = injector
        self._clients = clients
        self._world = injector.world
        self._plan = injector.plan
        self._network = injector.network

    def inject_minority_reads(self) -> None:
        """Partition a leader with one peer. If none is suitable, try to add a learner for next time."""
        leader = self._injector.pick_replaceable_leader()
        assert leader.consensus is not None
        membership = leader.consensus.membership
        others = [server for server in self._injector.other_servers(leader) if server.accepts_requests]
        members = [server for server in others if server.name in membership.members]
        suitable_peers = [server for server in members if _has_quorum_without(membership, leader, server)]
        if suitable_peers:
            self._partition_and_schedule_reads(leader, self._injector.pick_server_from(suitable_peers))
            return
        if self._plan.spare_count:
            spare = self._injector.pick_server_from([server for server in others if server not in members])
            change = AddLearner(spare.name, address=f"{spare.name}:1", promote=False)
            self._world.trace(f"{leader.name} is asked for {change}")
            leader.change_members(change, force=False, timeout_ms=self._plan.request_timeout_ms)
        raise FaultNotApplicable

    def _partition_and_schedule_reads(self, leader: SimServer, peer: SimServer) -> None:
        minority = (leader.name, peer.name)
        cut_links = self._network.cut_links(
            (sender, receiver)
            for sender, receiver in self._network.links
            if (sender in minority) != (receiver in minority)
        )
        self._world.record_story_event("", f"cut {format_links(cut_links)}")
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
        node = old_leader.consensus
        # For coverage, count the reads that hit the window: the read is pending (it has no outcome), and the
        # old leader still leads, but lacks commits that preceded the read.
        if (
            node is not None
            and old_leader.is_leader
            and node.commit_index < read.commit_index_at_start
            and not read.outcome
        ):
            role = "learner" if node.membership.get_learner(peer.name) else "follower"
            self._world.probes[f"read at a {role} of a stale leader"] += 1


def _has_quorum_without(membership: Membership, leader: SimServer, peer: SimServer) -> bool:
    return all(
        len({*voters} - {leader.name, peer.name}) >= majority_size(len(voters))
        for voters in membership.voter_sets
    )
