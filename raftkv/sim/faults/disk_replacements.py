"""Faults that replace a member's disk with an empty disk, or with an older copy of the same disk.

Sometimes this happens while all nodes are down. The cluster must reject the replaced disk, and no
acknowledged write may be lost. A majority of the disks always stays intact.

An older copy is restored only if all members, or at least the leader, can detect that it is stale
(docs/reference/guarantees.md, "What raftkv doesn't guarantee").
"""

import math
from functools import partial

from raftkv.consensus.membership import decode_membership
from raftkv.consensus.roles import Leader
from raftkv.consensus.types import Entry, EntryKind, NodeId
from raftkv.sim.faults.injector import FaultInjector, FaultNotApplicable
from raftkv.sim.faults.operators import MemberReplacer
from raftkv.sim.node.bootstrap import DATA_DIRECTORY
from raftkv.sim.node.discovery import DISCOVERY_TIMEOUT_S
from raftkv.sim.node.server import SimServer
from raftkv.sim.world.durable import DiskCopy, ExpectedDiskState
from raftkv.sim.world.files import TornWriteMode
from raftkv.sim.world.network import Link


class DiskReplacementFaults:
    """Faults that wipe a disk or restore an old copy, including disk loss during bootstrap."""

    def __init__(self, injector: FaultInjector, member_replacer: MemberReplacer) -> None:
        self._injector = injector
        self._world = injector.world
        self._plan = injector.plan
        self._network = injector.network
        self.member_replacer = member_replacer
        # When the first initial member created its log, and thereby the cluster.
        self._cluster_created_at_ms: float | None = None

        # When each initial member's disk was wiped, if that happened before the cluster was created.
        self._wiped_at_ms: dict[NodeId, float] = {}

    def _flip_coin(self) -> bool:
        return self._injector.random.random() < 0.5

    # -- replacing a disk ----------------------------------------------------------------------------------

    def inject_lost_disk(self) -> None:
        server = self._injector.pick_running_server()
        if not self._is_safe_to_lose_disk(server):
            raise FaultNotApplicable
        self._maybe_cut_all_power()
        self._wipe_disk(server)

    def _wipe_disk(self, server: SimServer) -> None:
        if server.expected_disk.is_blank:
            self._world.probes["initial member lost its disk"] += 1
        is_before_bootstrap = not self._is_cluster_bootstrapped()
        self._replace_disk(server, disk=None, description="an empty disk", is_detectable_by_all=True)
        if is_before_bootstrap:
            # No cluster knows the old disk yet, so don't expect a rejection. If one happens after all,
            # ``try_handle_join_rejection`` sets ``has_replaced_disk`` again.
            server.has_replaced_disk = server.has_detectably_replaced_disk = False
            self._wiped_at_ms[server.name] = self._world.now_ms

    def _is_safe_to_lose_disk(self, server: SimServer) -> bool:
        """Return whether a majority of the disks would stay intact if ``server`` lost its disk."""
        if self._plan.replaces_members:
            # The cluster has one member fewer during a replacement.
            max_lost_disks = 1
        elif self._plan.spare_count:
            # Plans with spare servers force random membership changes, after which any disk may be essential.
            max_lost_disks = 0
        else:
            max_lost_disks = (self._plan.size - 1) // 2
        if not self._is_cluster_bootstrapped():
            # A single node has nothing to lose before bootstrap.
            return self._plan.size == 1 or len(self._find_members_wiped_during_bootstrap()) < max_lost_disks
        return (
            self.member_replacer.server_being_replaced is None
            and not server.has_lost_data
            and self.count_disks_with_data_loss() < max_lost_disks
        )

    def count_disks_with_data_loss(self) -> int:
        """Count the members whose disk is replaced, corrupt or under repair. They must remain a minority."""
        lost = [server for server in self._injector.servers if server.has_lost_data]
        return len(lost) + len(self._find_members_wiped_during_bootstrap())

    def _maybe_cut_all_power(self) -> None:
        if self._flip_coin():
            for server in self._injector.running_servers():
                server.cut_power(TornWriteMode.LOST)

    def _is_cluster_bootstrapped(self) -> bool:
        return any(
            name.endswith(".log")
            for server in self._injector.servers
            for name in server.files.list_directory(DATA_DIRECTORY)
        )

    def _replace_disk(
        self, server: SimServer, disk: DiskCopy | None, description: str, *, is_detectable_by_all: bool
    ) -> None:
        """Kill ``server`` and replace its disk with ``disk``, or with an empty disk if that is None.

        If ``plan.replaces_members`` is set and the cluster exists, also start to remove and re-add the
        member.
        """
        server.kill()
        self._world.trace(f"{server.name} gets {description}")
        server.replace_disk(disk, is_detectable_by_all=is_detectable_by_all)
        if self._plan.replaces_members and self._is_cluster_bootstrapped():
            self.member_replacer.start_replacement(server)
            if self._plan.size >= 5:
                # With five or more members, a majority remains even if a second member is partitioned.
                bystander = self._injector.random.choice(self._injector.other_servers(server))
                cut_links = self._network.cut_links(self._network.node_links(bystander.name))
                self._transfer_and_heal_after_replacement(server, cut_links)

    def _transfer_and_heal_after_replacement(self, replaced: SimServer, cut_links: list[Link]) -> None:
        """Wait for the replacement to end, transfer leadership to ``replaced``, and then heal ``cut_links``.

        Until then, the partitioned node can't learn of the new disk.
        """
        if self.member_replacer.server_being_replaced is not None:
            self._injector.call_later(
                self._plan.outage_ms / 4,
                partial(self._transfer_and_heal_after_replacement, replaced, cut_links),
            )
            return
        for leader in self._injector.current_leaders():
            self._injector.request_leadership_transfer(leader, replaced.name)
        self._injector.call_later(
            self._plan.timing.election_timeout_max_ms, partial(self._injector.heal_links, cut_links)
        )

    # -- faults during bootstrap ---------------------------------------------------------------------------

    def _find_unjoined_members(self) -> list[SimServer]:
        return [server for server in self._injector.servers if server.expected_disk.is_blank]

    def _find_bootstrap_fault_targets(self) -> list[SimServer]:
        """Return the running initial members that haven't joined yet, unless no member can still join."""
        unjoined = self._find_unjoined_members()
        can_any_join = any(not server.has_replaced_disk for server in unjoined)
        return [server for server in unjoined if server.is_up] if can_any_join else []

    def inject_fail_initial_member(self) -> None:
        """Cut the power of an initial member that hasn't joined yet, or wipe its disk."""
        server = self._injector.pick_server_from(self._find_bootstrap_fault_targets())
        if self._flip_coin() and self._is_safe_to_lose_disk(server):
            self._wipe_disk(server)
        else:
            server.cut_power(self._injector.random.choice(list(TornWriteMode)))

    @property
    def _plan_includes_bootstrap(self) -> bool:
        """Whether the nodes bootstrap the cluster during the run, instead of starting in an existing one."""
        return self._plan.bootstrap_window_ms > 0

    def on_log_created(self) -> None:
        """Randomly wipe the disk of an unjoined initial member. Called when a member creates its log.

        At this point of the bootstrap, the other members still rely on the wiped member's earlier responses.
        """
        if not self._plan_includes_bootstrap:
            return
        if self._cluster_created_at_ms is None:
            self._cluster_created_at_ms = self._world.now_ms
        if self._flip_coin():
            self._injector.call_later(0.0, self._wipe_and_restart_initial_member)

    def _wipe_and_restart_initial_member(self) -> None:
        candidates = [
            member for member in self._find_bootstrap_fault_targets() if self._is_safe_to_lose_disk(member)
        ]
        if candidates:
            # Favor the first initial member, because it often creates the cluster.
            random_candidate = self._injector.random.choice(candidates)
            server = self._injector.random.choice((candidates[0], random_candidate))
            self._wipe_disk(server)
            self._injector.restart_if_down(server)

    def try_handle_join_rejection(self, server: SimServer) -> bool:
        """Handle the rejection of the initial member ``server``, and return whether it was expected.

        There are two valid reasons:

        - The member was removed before it joined. From now on, it starts as a joining node.
        - It lost its disk after it was queried during bootstrap. The disk is marked as replaced, and the
          operator replaces the member if the plan allows that.
        """
        if not self._plan_includes_bootstrap:
            return False
        configs = [
            entry for entry in server.expected_disk.committed_entries if entry.kind is EntryKind.CONFIG
        ]
        was_removed = any(server.name not in decode_membership(entry.data).members for entry in configs)
        if was_removed:
            server.starts_as_new_member = True
            return True
        if server not in self._find_members_wiped_during_bootstrap():
            return False
        server.has_replaced_disk = True
        if self._plan.replaces_members:
            self.member_replacer.start_replacement(server)
        return True

    def _find_members_wiped_during_bootstrap(self) -> list[SimServer]:
        """Return the unjoined members that may have been wiped too late in the bootstrap to join.

        One initial member queries the others for their disks' ids, and then creates the cluster. A member
        that is wiped after its response is rejected, because the cluster has registered its old disk.
        """
        earliest_creation_at_ms = self._cluster_created_at_ms or self._world.now_ms
        # The cluster is created from responses that are at most one query timeout old.
        earliest_query_at_ms = earliest_creation_at_ms - DISCOVERY_TIMEOUT_S * 1000
        return [
            server
            for server in self._find_unjoined_members()
            if not server.has_replaced_disk
            and self._wiped_at_ms.get(server.name, -math.inf) >= earliest_query_at_ms
        ]

    # -- restoring an older copy ---------------------------------------------------------------------------

    def inject_restore_old_disk(self) -> None:
        """Copy a disk now, and restore the copy once the other members can detect that it is stale.

        In half of the cases, also kill the node, so that it restarts with a later incarnation.
        """
        server = self._injector.pick_running_server()
        if server.node is None or server.has_lost_data:
            raise FaultNotApplicable
        if self._flip_coin():
            self._injector.call_later(self._plan.outage_ms / 4, server.kill)
        self._schedule_restore(server, server.copy_disk())

    def _schedule_restore(self, server: SimServer, copy: DiskCopy) -> None:
        delay_ms = self._injector.random.uniform(0, self._plan.outage_ms / 2)
        self._injector.call_later(delay_ms, partial(self._try_restore_copy, server, copy))

    def _try_restore_copy(self, server: SimServer, copy: DiskCopy) -> None:
        """Restore ``copy`` if that is safe and detectable. Otherwise, retry later or give up."""
        if not self._is_safe_to_lose_disk(server):
            # The restore may become safe once the member that lost its data has been replaced.
            if self._plan.replaces_members:
                is_copy_of_former_disk = server.has_replaced_disk
                self._schedule_restore(server, server.copy_disk() if is_copy_of_former_disk else copy)
        elif self._can_all_members_detect_stale_copy(server, copy.expected_disk):
            self._world.probes["copy from before a known start"] += 1
            self._maybe_cut_all_power()
            self._replace_disk(server, copy, "an older copy, as all know,", is_detectable_by_all=True)
        elif self._can_leader_detect_stale_copy(server, copy.expected_disk):
            self._world.probes["copy from before an acknowledgement"] += 1
            self._replace_disk(
                server, copy, "an older copy, as the leader knows,", is_detectable_by_all=False
            )
        else:
            has_voted = copy.expected_disk.hard_state != server.expected_disk.hard_state
            has_restarted = copy.expected_disk.incarnation != server.expected_disk.incarnation
            if has_voted and not has_restarted and server.node:
                # After a vote, this copy is safe to restore only once the node has restarted. Take a new copy
                # instead of waiting for that.
                copy = server.copy_disk()
            self._schedule_restore(server, copy)

    def _can_all_members_detect_stale_copy(self, server: SimServer, copy_state: ExpectedDiskState) -> bool:
        """Return whether all logs register a later incarnation or another data directory than the copy's.

        For example, the copy is from incarnation 3 of ``server``, but every log has registered incarnation 4.
        """
        # The membership entry that made the copy stale, or None while the copy is acceptable.
        superseding_entry: Entry | None = None
        for entry in server.expected_disk.committed_entries:
            if entry.kind is EntryKind.CONFIG:
                registered = decode_membership(entry.data).get_incarnation(server.name)
                is_copy_acceptable = registered is None or (
                    registered.directory_id == copy_state.directory_id
                    and registered.number <= copy_state.incarnation
                )
                if is_copy_acceptable:
                    superseding_entry = None
                elif superseding_entry is None:
                    superseding_entry = entry
        members = [member for member in self._injector.servers if not member.has_detectably_replaced_disk]
        return superseding_entry is not None and all(
            member.expected_disk.has_entry(superseding_entry) for member in members
        )

    def _can_leader_detect_stale_copy(self, server: SimServer, copy_state: ExpectedDiskState) -> bool:
        """Return whether a leader knows that ``server`` acknowledged committed entries that the copy lacks.

        The other members may still accept the copy. That is safe only if they all have the missing entries,
        and the node has neither voted nor restarted since the copy was made.
        """
        current_state = server.expected_disk
        has_voted_or_restarted = (
            copy_state.hard_state != current_state.hard_state
            or copy_state.incarnation != current_state.incarnation
        )
        if has_voted_or_restarted or not current_state.entries:
            return False
        others = [
            other for other in self._injector.other_servers(server) if not other.has_detectably_replaced_disk
        ]
        if not all(other.expected_disk.has_entry(current_state.entries[-1]) for other in others):
            return False
        copy_last_index = len(copy_state.entries)
        nodes = [other.consensus for other in others if other.consensus is not None]
        for node in nodes:
            if isinstance(node.role, Leader) and server.name in node.role.progress:
                acked_index = node.role.progress[server.name].match_index
                if min(acked_index, node.commit_index) > copy_last_index:
                    return True
        return False
