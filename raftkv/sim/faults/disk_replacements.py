"""Replaces a member's disk by an empty one, or by an older copy of its own, also while all nodes are down.
The others must reject it, and no acknowledged write may be lost.

A majority of the disks is never replaced or damaged. An older copy is only restored where the other members
can notice it (docs/reference/guarantees.md, "What raftkv doesn't guarantee"):

- all of them have a later start of that node in their logs; or
- the leader knows what the node has acknowledged since. Other members may still accept the copy, so all of
  them have the entries that it lacks, and the node has cast no vote since.
"""

from __future__ import annotations

import math
from functools import partial

from raftkv.consensus.membership import decode_membership
from raftkv.consensus.roles import Leader
from raftkv.consensus.types import Entry, EntryKind, NodeId
from raftkv.sim.faults.injector import FaultInjector, FaultNotApplicable
from raftkv.sim.faults.operators import MemberReplacer
from raftkv.sim.node.bootstrap import DATA_DIRECTORY
from raftkv.sim.node.discovery import TIMEOUT_S
from raftkv.sim.node.server import SimServer
from raftkv.sim.world.durable import DiskCopy, DurableState
from raftkv.sim.world.files import TornWriteMode
from raftkv.sim.world.network import Link


class DiskReplacementFaults:
    def __init__(self, injector: FaultInjector, operator: MemberReplacer) -> None:
        self._injector = injector
        self._world = injector.world
        self._plan = injector.plan
        self._network = injector.network
        self.operator = operator
        self._created_ms: float | None = None

        # This records when initial members lost their disks before the cluster was created.
        self._wiped_ms: dict[NodeId, float] = {}

    def lost_disk(self) -> None:
        server = self._injector.pick_running_server()
        if not self._can_lose_disk(server):
            raise FaultNotApplicable
        self._maybe_stop_all()
        self._wipe_disk(server)

    def _wipe_disk(self, server: SimServer) -> None:
        self._world.probes["initial member lost its disk"] += server.durable.is_blank
        is_initial_member = not self._cluster_exists()
        self._replace_disk(server, None, "an empty disk", is_foreign=True)
        if is_initial_member:
            # The member counts as a new node, unless the cluster is being created (see ``on_log_created``).
            server.is_replaced = server.is_foreign = False
            self._wiped_ms[server.name] = self._world.now_ms

    def _can_lose_disk(self, server: SimServer) -> bool:
        """Whether a majority would keep its disks if ``server`` lost its disk."""
        # With spares, a forced membership change may need all disks.
        most = 0 if self._plan.spares else (self._plan.size - 1) // 2
        if self._plan.replaces_members:
            # The cluster has fewer members until the lost one is replaced.
            most = 1
        if not self._cluster_exists():
            return self._plan.size == 1 or len(self._find_recently_wiped()) < most
        return self.operator.replacing is None and not server.has_lost_data and self.count_lost_disks() < most

    def count_lost_disks(self) -> int:
        """Returns how many members have lost their data. A majority must keep its disks."""
        return sum(each.has_lost_data for each in self._injector.servers) + len(self._find_recently_wiped())

    def _maybe_stop_all(self) -> None:
        if self._injector.random.random() < 0.5:
            for server in self._injector.running_servers():
                server.cut_power(TornWriteMode.LOST)

    def _cluster_exists(self) -> bool:
        return any(
            name.endswith(".log")
            for each in self._injector.servers
            for name in each.files.list_directory(DATA_DIRECTORY)
        )

    def _replace_disk(self, server: SimServer, disk: DiskCopy | None, what: str, *, is_foreign: bool) -> None:
        server.kill()
        self._world.trace(f"{server.name} gets {what}")
        server.replace_disk(disk, is_foreign=is_foreign)
        if self._plan.replaces_members and self._cluster_exists():
            self.operator.replace(server)
            if self._plan.size >= 5:
                # The other members are still a majority if one more is cut off.
                other = self._injector.random.choice(self._injector.other_servers(server))
                self._keep_disconnected(server, self._network.cut_links(self._network.node_links(other.name)))

    def _keep_disconnected(self, replaced: SimServer, cut: list[Link]) -> None:
        """Keeps a node disconnected until the member is ``replaced``, so it doesn't learn of the new disk."""
        if self.operator.replacing is not None:
            self._injector.call_later(
                self._plan.outage_ms / 4, partial(self._keep_disconnected, replaced, cut)
            )
            return
        for each in self._injector.current_leaders():
            self._injector.request_transfer(each, replaced.name)
        self._injector.call_later(
            self._plan.timing.election_timeout_max_ms, partial(self._injector.heal_links, cut)
        )

    def _running_initial_members(self) -> list[SimServer]:
        """Returns the running initial members that haven't joined yet.

        The list is empty if all members that haven't joined have lost their disks.
        """
        waiting = [server for server in self._injector.servers if server.durable.is_blank]
        is_over = all(server.is_replaced for server in waiting)
        return [] if is_over else [server for server in waiting if server.is_up]

    def fail_initial_member(self) -> None:
        """Cuts the power of an initial member, or replaces its disk."""
        server = self._injector.pick_from(self._running_initial_members())
        if self._injector.random.random() < 0.5 and self._can_lose_disk(server):
            self._wipe_disk(server)
        else:
            server.cut_power(self._injector.random.choice(list(TornWriteMode)))

    def on_log_created(self) -> None:
        """Called when an initial member begins its log. Sometimes another one loses its disk at that moment,
        while the others still rely on its earlier answers.
        """
        if not self._plan.latest_start_ms:
            # In this plan, the cluster is created before the run.
            return
        if self._created_ms is None:
            self._created_ms = self._world.now_ms
        if self._injector.random.random() < 0.5:
            self._injector.call_later(0.0, self._wipe_and_restart_initial_member)

    def _wipe_and_restart_initial_member(self) -> None:
        if initial_members := [each for each in self._running_initial_members() if self._can_lose_disk(each)]:
            # The first initial member, which is often the creator, is chosen more often.
            server = self._injector.random.choice(
                (initial_members[0], self._injector.random.choice(initial_members))
            )
            self._wipe_disk(server)
            self._injector.restart(server)

    def may_reject_initial_member(self, server: SimServer) -> bool:
        """Whether an initial member was asked before it lost its disk, or removed before it joined."""
        if not self._plan.latest_start_ms:
            return False
        configs = [entry for entry in server.durable.committed if entry.kind is EntryKind.CONFIG]
        if any(server.name not in decode_membership(entry.data).members for entry in configs):
            # The removed node may be added again, as a new member.
            server.joins = True
            return True
        if server not in self._find_recently_wiped():
            return False
        server.is_replaced = True
        if self._plan.replaces_members:
            self.operator.replace(server)
        return True

    def _find_recently_wiped(self) -> list[SimServer]:
        """Returns the initial members that may have answered the creator last from their former disks."""
        asked_ms = (self._created_ms or self._world.now_ms) - TIMEOUT_S * 1000
        waiting = [
            server for server in self._injector.servers if server.durable.is_blank and not server.is_replaced
        ]
        return [server for server in waiting if self._wiped_ms.get(server.name, -math.inf) >= asked_ms]

    def restore_old_disk(self) -> None:
        """Copies a disk now, and restores it as soon as that is allowed. Half of the time, kills the node."""
        server = self._injector.pick_running_server()
        if server.node is None or server.has_lost_data:
            raise FaultNotApplicable
        if self._injector.random.random() < 0.5:
            self._injector.call_later(self._plan.outage_ms / 4, server.kill)
        self._schedule_restore(server, server.copy_disk())

    def _schedule_restore(self, server: SimServer, copy: DiskCopy) -> None:
        pause_ms = self._injector.random.uniform(0, self._plan.outage_ms / 2)
        self._injector.call_later(pause_ms, partial(self._try_restore_copy, server, copy))

    def _try_restore_copy(self, server: SimServer, copy: DiskCopy) -> None:
        if not self._can_lose_disk(server):
            if self._plan.replaces_members:
                # The restore may become possible later.
                self._schedule_restore(server, server.copy_disk() if server.is_replaced else copy)
        elif self._is_newer_incarnation_replicated(server, copy.durable):
            self._world.probes["copy from before a known start"] += 1
            self._maybe_stop_all()
            self._replace_disk(server, copy, "an older copy, as all know,", is_foreign=True)
        elif self._has_acked_later_entries(server, copy.durable):
            self._world.probes["copy from before an acknowledgement"] += 1
            self._replace_disk(server, copy, "an older copy, as the leader knows,", is_foreign=False)
        else:
            has_voted = copy.durable.hard_state != server.durable.hard_state
            if has_voted and copy.durable.incarnation == server.durable.incarnation and server.node:
                copy = server.copy_disk()
            self._schedule_restore(server, copy)

    def _is_newer_incarnation_replicated(self, server: SimServer, copy: DurableState) -> bool:
        """Whether all logs have an entry that registers a later start, or another data directory."""
        since: Entry | None = None
        for entry in copy.committed:
            if entry.kind is EntryKind.CONFIG:
                run = decode_membership(entry.data).get_incarnation(server.name)
                if run is None or (run.directory == copy.directory and run.number <= copy.incarnation):
                    since = None
                elif since is None:
                    since = entry
        members = [each for each in self._injector.servers if not each.is_foreign]
        return since is not None and all(each.durable.has_entry(since) for each in members)

    def _has_acked_later_entries(self, server: SimServer, copy: DurableState) -> bool:
        now = server.durable
        if (copy.hard_state, copy.incarnation) != (now.hard_state, now.incarnation) or not now.entries:
            return False
        others = [each for each in self._injector.other_servers(server) if not each.is_foreign]
        if not all(each.durable.has_entry(now.entries[-1]) for each in others):
            return False
        nodes = [each.consensus for each in others if each.consensus is not None]
        return any(
            min(node.role.progress[server.name].match_index, node.commit_index) > len(copy.entries)
            for node in nodes
            if isinstance(node.role, Leader) and server.name in node.role.progress
        )
