"""Operators of a simulated sharded store who restore groups, start a copy, and move groups to new addresses.

They are as careless as the commands allow: each group's backup is from another moment, old incarnations keep
running, and the first confirmation of a copy may not name all of its groups.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial

from raftkv.database.sharding.shard_admin import HOME_GROUP_NAME
from raftkv.sim.sharding.group_clusters import ClusterRegistry, GroupBackup, SimGroup
from raftkv.state_machine.store.ring import SHARDS

_CONFIRM_EVERY_MS = 500.0

# On average, one of the groups is backed up this often.
_BACKUP_EVERY_MS = 150.0
_COPY_COMMANDS = 10
_COPY_COMMAND_EVERY_MS = 150.0


class RestoreWorkload:
    def __init__(self, clusters: ClusterRegistry, on_lost: Callable[[bytes], None]) -> None:
        """``on_lost`` is called with the shards that lose writes by a restore, as in ``GroupShardState.serving``."""
        self._clusters = clusters
        self._world = clusters.world
        self._on_writes_lost = on_lost
        self._backups: dict[str, GroupBackup] = {}

        # These restored groups of the live store don't serve yet.
        self.unconfirmed: list[SimGroup] = []
        self.cloned_groups: dict[str, SimGroup] = {}
        self.is_stopped = False

    def start(self, duration_ms: float) -> None:
        """Schedules the operators' actions. Half of the runs have none, so that no write may ever be lost."""
        random = self._world.random
        kinds = [self._restore_groups, self._restore_groups, self._start_clone, self._relocate_group]
        for kind in random.sample(kinds, random.choice((0, 0, 0, 1, 2, 3))):
            self._world.call_at(
                random.uniform(0.4, 1) * duration_ms, partial(self._call_unless_stopped, kind)
            )
        self._back_up_random_group()

    def on_state_change(self) -> None:
        """Notices restored groups that begin to serve. Called after each change of a state machine."""
        for group in [group for group in self.unconfirmed if group.is_member]:
            self.unconfirmed.remove(group)
            self._world.probes["group replaced"] += 1
            self._on_writes_lost(group.served_shards)

    def _call_unless_stopped(self, call: Callable[[], None]) -> None:
        if not self.is_stopped:
            call()

    def _back_up_random_group(self) -> None:
        """Backs up a random group, repeatedly.

        A backup of the home cluster may be from before it was sharded.
        """
        random = self._world.random
        group = random.choice(list(self._clusters.live_groups.values()))
        if group.is_member or (group.name == HOME_GROUP_NAME and group.cluster_id and not self.unconfirmed):
            self._backups[group.name] = group.take_backup()
        self._world.call_later(
            random.expovariate(1 / _BACKUP_EVERY_MS),
            partial(self._call_unless_stopped, self._back_up_random_group),
        )

    def _restore_groups(self) -> None:
        """Restores some groups, at their old addresses or at new addresses."""
        random = self._world.random
        clusters = self._clusters
        table = clusters.live_groups[HOME_GROUP_NAME].shard_table
        known = {} if table is None else table.groups
        names = [name for name in self._backups if name in known and clusters.live_groups[name].is_member]
        if (
            self.unconfirmed
            or not names
            or not any(clusters.live_groups[name].is_member for name in known if name != HOME_GROUP_NAME)
        ):
            return
        for name in random.sample(names, random.randint(1, len(names))):
            old = clusters.live_groups[name]
            how = random.choice(("in place", "elsewhere", "beside the old one"))
            self._world.record_step("", f"{name} is restored {how}")
            self._on_writes_lost(old.served_shards if old.is_member else bytes(SHARDS))
            if how != "beside the old one":
                clusters.destroy_group(old)
            new = clusters.live_groups[name] = clusters.create_group(
                name, self._backups[name], old.site * (how == "in place")
            )
            self.unconfirmed.append(new)
            new.start()
        self._confirm_replacement()

    def _confirm_replacement(self) -> None:
        if self.unconfirmed:
            live = self._clusters.live_groups
            random = self._world.random
            joined = [group for group in live.values() if group.machine.shards is not None]
            named = [group for group in joined if group in self.unconfirmed or random.random() < 0.7]
            _confirm_restore(live[HOME_GROUP_NAME], {group.name: group for group in named}, replace=True)
            self._world.call_later(_CONFIRM_EVERY_MS, self._confirm_replacement)

    def _start_clone(self) -> None:
        """Restores all groups as a copy, as for a drill."""
        live = self._clusters.live_groups
        if live[HOME_GROUP_NAME].is_member:
            self._world.record_step("", "a copy is restored")
            for name, group in live.items():
                if group.is_member:
                    self.cloned_groups[name] = self._clusters.create_group(name, group.take_backup())
                    self.cloned_groups[name].start()
            for number in range(1, _COPY_COMMANDS):
                self._world.call_later(number * _COPY_COMMAND_EVERY_MS, self._confirm_or_rebalance_clone)

    def _confirm_or_rebalance_clone(self) -> None:
        random = self._world.random
        home = self.cloned_groups[HOME_GROUP_NAME]
        if home.is_member:
            self._world.probes["copy used"] += 1
            home.send_admin_request("rebalance the copy", lambda admin, deadline: admin.rebalance(deadline))
        else:
            _confirm_restore(
                home,
                {name: each for name, each in self.cloned_groups.items() if random.random() < 0.7},
                replace=False,
            )

    def _relocate_group(self) -> None:
        """Restarts all nodes of a group at new addresses."""
        members = [group for group in self._clusters.live_groups.values() if group.is_member]
        if self.unconfirmed or not members:
            return
        group = self._world.random.choice(members)
        self._world.record_step("", f"{group.name} gets new addresses")
        self._world.probes["group at new addresses"] += 1
        for server in group.servers.values():
            server.kill()
        self._clusters.assign_addresses(group)
        for server in group.servers.values():
            server.start()


def _confirm_restore(home: SimGroup, groups: Mapping[str, SimGroup], *, replace: bool) -> None:
    addresses = {name: group.urls for name, group in groups.items() if name != HOME_GROUP_NAME}
    home.send_admin_request(
        f"confirm {list(addresses)}, replace={replace}",
        lambda admin, deadline: admin.confirm_restore(deadline, replace=replace, addresses=addresses),
    )
