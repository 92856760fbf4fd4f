"""The shard owner table, and the logic that plans each step of a shard's move.

A *group* is a Raft cluster that serves some of the shards. One group, the *home cluster*, maintains the
table. A group's *incarnation* is its cluster id, which changes when it is restored from a backup. A new or
restored group serves nothing until the home cluster has *confirmed* it.

A *mover* drives a shard from its source group to a target group. Movers are stateless: a mover reads the
table and the shard's state in both groups, performs the ``next_action``, and repeats. It is safe to run two
movers concurrently.

Each move of a shard has a higher *epoch* than the last. A move from group A to group B takes these actions:

1. ``PrepareShard`` in B, which is then STAGING: it accepts a copy of the shard.
2. ``FreezeShard`` in A, which is then FROZEN: it stops serving the shard.
3. ``ActivateShard`` in B, which is then SERVING.
4. The table records B as the owner, and A as the former group.
5. ``DropShard`` and ``SweepShard`` in A, which release the shard and delete its leftover keys.

To abort the move, B applies ``AbortMove`` (REFUSED), and then A applies ``UnfreezeShard`` (SERVING again).
See ``state_machine/engine/shards.py`` for details.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple

import msgpack

from raftkv.state_machine.commands import steps
from raftkv.state_machine.engine.shards import LocalShardState, ShardStage
from raftkv.state_machine.store.ring import SHARDS

# The home cluster stores its table under this key, and the other groups store their copies.
TABLE_KEY = b"\x00shards/table"

# The epoch of a shard that has never moved.
FIRST_EPOCH = 1
# The value of an optional group name that isn't set.
_NO_GROUP = ""


class ShardOwner(NamedTuple):
    """A shard's entry in the owner table: the group that owns it, and the state of its move."""

    group: str
    # The epoch of the shard's last move.
    epoch: int = FIRST_EPOCH
    # The destination of the move in progress, if any.
    target_group: str = _NO_GROUP
    is_aborting: bool = False
    # A group that may still have leftover keys of the shard.
    former_group: str = _NO_GROUP
    # Where the shard should end up. A move there starts once any current move and its cleanup are done.
    desired_group: str = _NO_GROUP
    # A short explanation for the operator of why the last move was rejected, or "" if it wasn't.
    rejection_reason: str = ""


class GroupIdentity(NamedTuple):
    """The ids by which groups identify each other (docs/decisions/48-identity-of-groups.md).

    An unsharded cluster has only an incarnation.
    """

    store: str
    group: str
    # The group's cluster id.
    incarnation: str

    def __str__(self) -> str:
        return "/".join(self)

    def matches(self, cluster: GroupIdentity) -> bool:
        """Return whether a request addressed to this identity is meant for ``cluster``.

        An identity without an incarnation matches every incarnation of this group in this store.
        """
        if self.incarnation:
            return cluster.incarnation == self.incarnation
        return (cluster.store, cluster.group) == (self.store, self.group)

    @staticmethod
    def parse(text: str) -> GroupIdentity:
        """Parse the output of ``str(identity)``. Raises ValueError if ``text`` is malformed."""
        store, group, incarnation = text.split("/")
        return GroupIdentity(store, group, incarnation)


class GroupEntry(NamedTuple):
    """A group's entry in the owner table."""

    id: str
    # The group's current incarnation.
    cluster_id: str
    # The last known addresses of the group's nodes.
    urls: tuple[str, ...]
    # Whether the group is to be removed once it owns no shard.
    is_leaving: bool = False


class ShardOwnerTable(NamedTuple):
    """A sharded store's groups, and the owner of each shard. ``home`` is the home cluster's group name."""

    home: str
    groups: Mapping[str, GroupEntry]
    # Indexed by shard.
    owners: Sequence[ShardOwner]
    store_id: str = ""
    # Lease ids from this value onward encode their shard. Lower ids predate sharding.
    first_sharded_lease_id: int = 0
    # The incarnations that were replaced by restored clusters.
    fenced_incarnations: Sequence[str] = ()
    # In another group's copy of the table: the home cluster's revision at which the table was stored. The
    # home cluster itself stores 0 here.
    version: int = 0
    # In another group's copy of the table: the version of the users, roles and tokens copied along with it.
    accounts_version: int = 0
    # A group that leaves the store takes the change history of its keys with it. These fields record when
    # that last happened: as a wall time (only for display), as the home cluster's revision, and on the clock
    # of the home cluster's ``Timeline``. They aren't encoded if it never happened.
    history_lost_wall_ms: int = 0
    history_lost_revision: int = 0
    history_lost_timeline_ms: int = 0

    @property
    def home_incarnation(self) -> str:
        """The incarnation of the home cluster that wrote this table."""
        return self.groups[self.home].cluster_id

    def group_identity(self, name: str) -> GroupIdentity:
        group = self.groups[name]
        return GroupIdentity(self.store_id, group.id, group.cluster_id)

    def find_group_name(self, incarnation: str) -> str | None:
        """Return the name of the group whose current incarnation is ``incarnation``, or None."""
        return next((name for name, group in self.groups.items() if group.cluster_id == incarnation), None)

    def encode(self) -> bytes:
        """Serialize the table. Owners refer to groups by their index in the group list."""
        names = list(self.groups)
        indexes = {name: index for index, name in enumerate(names)} | {_NO_GROUP: None}
        owners = [
            (indexes[group], epoch, indexes[target], is_aborting, indexes[former], indexes[desired], reason)
            for group, epoch, target, is_aborting, former, desired, reason in self.owners
        ]
        groups = [(name, *self.groups[name]) for name in names]
        other_fields = [
            self.store_id,
            self.first_sharded_lease_id,
            self.fenced_incarnations,
            self.version,
            self.accounts_version,
        ]
        if self.history_lost_wall_ms:
            other_fields += [
                self.history_lost_wall_ms,
                self.history_lost_revision,
                self.history_lost_timeline_ms,
            ]
        return bytes(msgpack.packb((self.home, groups, owners, *other_fields)))

    @staticmethod
    def decode(data: bytes) -> ShardOwnerTable:
        home, encoded_groups, encoded_owners, *other_fields = msgpack.unpackb(data, use_list=False)
        names: dict[int | None, str] = {index: name for index, (name, *_) in enumerate(encoded_groups)}
        names[None] = _NO_GROUP
        groups = {name: GroupEntry(*fields) for name, *fields in encoded_groups}
        owners = [
            ShardOwner(names[group], epoch, names[target], is_aborting, names[former], names[desired], reason)
            for group, epoch, target, is_aborting, former, desired, reason in encoded_owners
        ]
        return ShardOwnerTable(home, groups, owners, *other_fields)

    def involved_groups(self) -> set[str]:
        """Return the names of the groups that own a shard or take part in a move, and maybe ``_NO_GROUP``."""
        return {
            name
            for owner in self.owners
            for name in (owner.group, owner.target_group, owner.former_group, owner.desired_group)
        }

    def with_group_urls(self, incarnation: str, urls: Sequence[str]) -> ShardOwnerTable:
        """Return the table with a group's URLs replaced, unless ``urls`` is empty or the group is unknown."""
        name = self.find_group_name(incarnation)
        if name is None or not urls:
            return self
        return self._replace(groups={**self.groups, name: self.groups[name]._replace(urls=tuple(urls))})

    def with_owners(self, changed: Mapping[int, ShardOwner]) -> ShardOwnerTable:
        return self._replace(owners=[changed.get(shard, self.owners[shard]) for shard in range(SHARDS)])


class SendStepAction(NamedTuple):
    """An instruction for the mover to send a command, such as ``FreezeShard``, to ``group``.

    The command gets its epoch from the shard's ``ShardOwner``.
    """

    group: str
    step_type: type[steps.MoveStep]


def next_action(
    owner: ShardOwner, get_local_shard: Callable[[str], LocalShardState]
) -> SendStepAction | ShardOwner | None:
    """Return what the mover must do next for a shard.

    - A ``SendStepAction``: send that command to a group.
    - A ``ShardOwner``: store it as the shard's new entry in the table.
    - None: nothing is left to do.

    ``get_local_shard`` returns the shard's current state in the named group. Before sending ``FreezeShard``
    or ``ActivateShard``, the caller must copy any data that the target is missing.
    """
    source = owner.group
    target = owner.target_group
    epoch = owner.epoch
    if not target:
        if not owner.former_group:
            return None
        return _next_cleanup_action(owner, get_local_shard(owner.former_group))
    target_state = get_local_shard(target)
    source_state = get_local_shard(source)
    if target_state.epoch == epoch and target_state.stage is ShardStage.SERVING:
        # The move has succeeded.
        return ShardOwner(target, epoch, former_group=source, desired_group=owner.desired_group)
    if target_state.epoch == epoch and target_state.stage is ShardStage.REFUSED:
        # The move was aborted. Once the source serves the shard again, record that in the table.
        is_unfrozen = source_state.stage is ShardStage.SERVING and source_state.epoch == epoch
        if not is_unfrozen:
            return SendStepAction(source, steps.UnfreezeShard)
        return ShardOwner(
            source,
            epoch,
            former_group=target,
            desired_group=owner.desired_group,
            rejection_reason=owner.rejection_reason,
        )
    if owner.is_aborting:
        return SendStepAction(target, steps.AbortMove)
    if target_state.epoch != epoch:
        return SendStepAction(target, steps.PrepareShard)
    if target_state.may_have_keys:
        # Leftovers from an earlier move must be deleted before the copy starts.
        return SendStepAction(target, steps.SweepShard)
    is_frozen = source_state.stage is ShardStage.FROZEN and source_state.epoch == epoch
    if not is_frozen:
        return SendStepAction(source, steps.FreezeShard)
    return SendStepAction(target, steps.ActivateShard)


def _next_cleanup_action(owner: ShardOwner, former_state: LocalShardState) -> SendStepAction | ShardOwner:
    """Return the next action for removing the shard's leftover data from ``owner.former_group``."""
    if former_state.stage is ShardStage.FROZEN and former_state.epoch <= owner.epoch:
        return SendStepAction(owner.former_group, steps.DropShard)
    # A home cluster that has since been replaced may have left a copy unfinished.
    if former_state.stage is ShardStage.STAGING and former_state.epoch <= owner.epoch:
        return SendStepAction(owner.former_group, steps.AbortMove)
    if former_state.may_have_keys and former_state.stage not in (ShardStage.FROZEN, ShardStage.SERVING):
        return SendStepAction(owner.former_group, steps.SweepShard)
    return owner._replace(former_group=_NO_GROUP)


def has_leftover_data(owner: ShardOwner, shard_state: LocalShardState) -> bool:
    """Return whether a non-owner group has leftover shard data to delete, for example after a restore."""
    match shard_state.stage:
        case ShardStage.FROZEN | ShardStage.STAGING:
            return shard_state.epoch <= owner.epoch
        case _:
            return shard_state.may_have_keys and shard_state.stage is not ShardStage.SERVING


def plan_shard_confirmation(
    owner: ShardOwner, group: str, shard_state: LocalShardState
) -> tuple[ShardStage, ShardOwner]:
    """Return the stage that a shard gets when ``group`` is confirmed, and the shard's updated owner.

    A shard that the group doesn't own becomes REFUSED, so that the group rejects any remaining steps of the
    shard's last move. The exception is a move's target that has already activated the shard.

    The caller must store the owner before confirming the group. The group's current ``shard_state`` may come
    from a backup.
    """
    if not owner.target_group:
        stage = ShardStage.SERVING if group == owner.group else ShardStage.REFUSED
        return stage, owner
    # If the group is the move's source, abort the move. Otherwise, the copy would mix the source's states
    # from before and after the confirmation.
    if group == owner.group:
        return ShardStage.FROZEN, owner._replace(is_aborting=True)
    was_activated = shard_state.stage is ShardStage.SERVING and shard_state.epoch == owner.epoch
    stage = ShardStage.SERVING if group == owner.target_group and was_activated else ShardStage.REFUSED
    return stage, owner


class _ShardCopyRank(NamedTuple):
    """How current a group's copy of a shard is. The highest rank wins, and earlier fields matter more."""

    # A group is live if it wasn't restored from a backup.
    is_live_and_serving: bool
    epoch: int
    is_serving: bool


def recover_owner(
    owner: ShardOwner,
    home_group: str,
    state_by_group: Mapping[str, LocalShardState],
    live_groups: Collection[str],
) -> ShardOwner:
    """Determine a shard's owner from its state in every group, after the home cluster was restored.

    ``owner`` is the shard's entry in the old table. A group is *live* if it wasn't restored.

    A live group that serves the shard keeps it. Failing that, the group that had it most recently becomes the
    owner, because restored groups may have a copy from before the shard moved.
    """
    highest_epoch = max(owner.epoch, *(state.epoch for state in state_by_group.values()))
    groups_by_rank: dict[_ShardCopyRank, str] = {}
    for name, shard_state in state_by_group.items():
        if shard_state.has_complete_copy:
            is_serving = shard_state.stage is ShardStage.SERVING
            rank = _ShardCopyRank(name in live_groups and is_serving, shard_state.epoch, is_serving)
            groups_by_rank[rank] = name
    if not groups_by_rank:
        # No group has the shard's data. Assign it to a restored group, which will serve it once confirmed.
        was_owner_restored = owner.group in state_by_group and owner.group not in live_groups
        return ShardOwner(owner.group if was_owner_restored else home_group, highest_epoch)
    best_group = groups_by_rank[max(groups_by_rank)]
    # If the shard is frozen, record a fictitious move to the home cluster that is being aborted. The mover
    # then unfreezes the shard, as after any aborted move.
    if best_group in live_groups and state_by_group[best_group].stage is ShardStage.FROZEN:
        return ShardOwner(
            best_group, state_by_group[best_group].epoch, target_group=home_group, is_aborting=True
        )
    # Keep the highest epoch, because a group only accepts moves with a higher epoch than its last move.
    return ShardOwner(best_group, highest_epoch)


def maybe_start_move(owner: ShardOwner) -> ShardOwner:
    """Return ``owner`` with a move to its desired group started, or unchanged if no move can start now."""
    if owner.target_group or owner.former_group or owner.desired_group in (_NO_GROUP, owner.group):
        return owner
    return ShardOwner(
        owner.group, owner.epoch + 1, target_group=owner.desired_group, desired_group=owner.desired_group
    )
