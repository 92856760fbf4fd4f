"""The table of owners, which the home cluster keeps, and what the next step of a move is.

Movers are stateless. A mover reads the table and what both groups have, takes the next step, and looks again.
Two movers at once do no harm.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple

import msgpack

from raftkv.state_machine.commands import steps
from raftkv.state_machine.engine.shards import LocalShard, ShardStage
from raftkv.state_machine.store.ring import SHARDS

# The home cluster stores its table under this key, and the other groups store their copies.
TABLE_KEY = b"\x00shards/table"

# This is the epoch of a shard that has never moved.
FIRST_EPOCH = 1


class ShardOwner(NamedTuple):
    """The group that owns a shard, and the state of the shard's move."""

    group: str
    # The epoch of the shard's last move.
    epoch: int = FIRST_EPOCH
    # The group that the shard is moving to, or "" if it isn't moving.
    target: str = ""
    # Whether the move is being undone.
    is_aborting: bool = False
    # A group that may still have rows of the shard.
    former_group: str = ""
    # The group that the shard should move to next, or "" if it stays.
    desired_group: str = ""
    # Why the last move was refused, in a few words for the operator, or "" if it wasn't.
    rejection_reason: str = ""


class GroupIdentity(NamedTuple):
    """The ids by which groups know each other (decision 48). A cluster without shards has only an
    incarnation.
    """

    store: str
    group: str
    # The incarnation is the group's cluster id.
    incarnation: str

    def __str__(self) -> str:
        return "/".join(self)

    def matches(self, cluster: GroupIdentity) -> bool:
        """Whether a request for this identity is meant for ``cluster``.

        An identity without an incarnation matches every incarnation of this group in this store.
        """
        if self.incarnation:
            return cluster.incarnation == self.incarnation
        return (cluster.store, cluster.group) == (self.store, self.group)

    @staticmethod
    def parse(text: str) -> GroupIdentity:
        """The reverse of ``str``. Raises ValueError."""
        store, group, incarnation = text.split("/")
        return GroupIdentity(store, group, incarnation)


class GroupEntry(NamedTuple):
    """A group in the table."""

    id: str
    # The group's current incarnation.
    cluster_id: str
    # The last known addresses of the group's nodes.
    urls: tuple[str, ...]
    # Whether the group is to be removed once it owns no shard.
    is_leaving: bool = False


class ShardOwnerTable(NamedTuple):
    """The table of a store's groups and of the shards' owners. ``home`` names the group that keeps it."""

    home: str
    groups: Mapping[str, GroupEntry]
    # There is one owner for each shard.
    owners: Sequence[ShardOwner]
    store_id: str = ""
    # See ``GroupMembership.first_lease``.
    first_lease: int = 0
    # The incarnations that were replaced.
    fenced: Sequence[str] = ()
    # The home cluster's revision at which the table was stored. The home cluster itself stores 0 here.
    version: int = 0
    # In a copy of the table, this is the version of the users, roles and tokens that came with it.
    accounts_version: int = 0
    # The last three fields say when a group last left with its history, and aren't stored if none has. The
    # first is the wall time, which is only shown to users.
    lost_ms: int = 0
    # The home cluster's revision at that moment.
    lost_revision: int = 0
    # ``lost_history_ms`` is the same moment as ``lost_ms``, in the home cluster's history time.
    lost_history_ms: int = 0

    @property
    def home_incarnation(self) -> str:
        """The incarnation of the home cluster that has written this table."""
        return self.groups[self.home].cluster_id

    def group_identity(self, name: str) -> GroupIdentity:
        group = self.groups[name]
        return GroupIdentity(self.store_id, group.id, group.cluster_id)

    def find_group_name(self, incarnation: str) -> str | None:
        """The name of the group whose current incarnation this is."""
        return next((name for name, group in self.groups.items() if group.cluster_id == incarnation), None)

    def encode(self) -> bytes:
        names = list(self.groups)
        number = {name: at for at, name in enumerate(names)} | {"": None}
        owners = [
            (number[a], epoch, number[b], gives_up, number[c], number[d], refusal)
            for a, epoch, b, gives_up, c, d, refusal in self.owners
        ]
        groups = [(name, *self.groups[name]) for name in names]
        return bytes(msgpack.packb((self.home, groups, owners, *self[3 : None if self.lost_ms else -3])))

    @staticmethod
    def decode(data: bytes) -> ShardOwnerTable:
        home, groups, owners, *rest = msgpack.unpackb(data, use_list=False)
        names: dict[int | None, str] = {at: name for at, (name, *_) in enumerate(groups)} | {None: ""}
        return ShardOwnerTable(
            home,
            {name: GroupEntry(*fields) for name, *fields in groups},
            [
                ShardOwner(names[a], epoch, names[b], gives_up, names[c], names[d], refusal)
                for a, epoch, b, gives_up, c, d, refusal in owners
            ],
            *rest,
        )

    def involved_groups(self) -> set[str]:
        """The names of the groups that own a shard, or take part in a move."""
        return {
            name
            for each in self.owners
            for name in (each.group, each.target, each.former_group, each.desired_group)
        }

    def with_group_urls(self, incarnation: str, urls: Sequence[str]) -> ShardOwnerTable:
        """Returns the table with these addresses of a group. It is unchanged without ``urls`` or such a
        group.
        """
        name = self.find_group_name(incarnation)
        if name is None or not urls:
            return self
        return self._replace(groups={**self.groups, name: self.groups[name]._replace(urls=tuple(urls))})

    def with_owners(self, changed: Mapping[int, ShardOwner]) -> ShardOwnerTable:
        return self._replace(owners=[changed.get(shard, self.owners[shard]) for shard in range(SHARDS)])


class SendStepAction(NamedTuple):
    """Send ``step`` of the owner's epoch to ``group``."""

    group: str
    step: type[steps.OfMove]


def next_action(owner: ShardOwner, held: Callable[[str], LocalShard]) -> SendStepAction | ShardOwner | None:
    """Returns what to do next for a shard: a step to send, a new owner for the table, or None if all is done.

    ``held`` returns what a group has of the shard now. Before ``Freeze`` and ``Activate``, the caller must
    copy what the target lacks.
    """
    group, epoch, target, gives_up, former, *_ = owner
    if not target:
        return _next_cleanup_action(owner, held(former)) if former else None
    there = held(target)
    here = held(group)
    if there.epoch == epoch and there.stage is ShardStage.SERVING:
        return ShardOwner(target, epoch, former_group=group, desired_group=owner.desired_group)
    if there.epoch == epoch and there.stage is ShardStage.REFUSED:
        has_thawed = here.stage is ShardStage.SERVING and here.epoch == epoch
        stays = ShardOwner(
            group,
            epoch,
            former_group=target,
            desired_group=owner.desired_group,
            rejection_reason=owner.rejection_reason,
        )
        return stays if has_thawed else SendStepAction(group, steps.Thaw)
    if gives_up:
        return SendStepAction(target, steps.Refuse)
    if there.epoch != epoch:
        return SendStepAction(target, steps.Prepare)
    if there.has_rows:
        return SendStepAction(target, steps.Sweep)
    is_frozen = here.stage is ShardStage.FROZEN and here.epoch == epoch
    return SendStepAction(target, steps.Activate) if is_frozen else SendStepAction(group, steps.Freeze)


def _next_cleanup_action(owner: ShardOwner, left: LocalShard) -> SendStepAction | ShardOwner:
    if left.stage is ShardStage.FROZEN and left.epoch <= owner.epoch:
        return SendStepAction(owner.former_group, steps.Drop)
    # A home cluster that has since been replaced may have left a copy unfinished.
    if left.stage is ShardStage.STAGING and left.epoch <= owner.epoch:
        return SendStepAction(owner.former_group, steps.Refuse)
    if left.has_rows and left.stage not in (ShardStage.FROZEN, ShardStage.SERVING):
        return SendStepAction(owner.former_group, steps.Sweep)
    return owner._replace(former_group="")


def has_leftover_data(owner: ShardOwner, held: LocalShard) -> bool:
    """Whether a group that doesn't own a shard has a part of it that must be deleted, as after a restore."""
    match held.stage:
        case ShardStage.FROZEN | ShardStage.STAGING:
            return held.epoch <= owner.epoch
        case _:
            return held.has_rows and held.stage is not ShardStage.SERVING


def plan_confirmation(owner: ShardOwner, name: str, held: LocalShard) -> tuple[ShardStage, ShardOwner]:
    """Returns the shard's stage in the group ``name`` once that is confirmed, and the shard's owner.

    The owner must be stored before the group is confirmed. ``held`` is what the group has now, such as from a
    backup.
    """
    if not owner.target:
        return ShardStage.SERVING if name == owner.group else ShardStage.REFUSED, owner
    # Give the move up, because the copy would mix the source's states from before and after.
    if name == owner.group:
        return ShardStage.FROZEN, owner._replace(is_aborting=True)
    was_activated = held.stage is ShardStage.SERVING and held.epoch == owner.epoch
    return ShardStage.SERVING if name == owner.target and was_activated else ShardStage.REFUSED, owner


def recover_owner(
    owner: ShardOwner, home: str, held: Mapping[str, LocalShard], live: Collection[str]
) -> ShardOwner:
    """Returns the owner of a shard after a restore of the home cluster, judged by what all groups have of it.

    ``live`` names the groups that weren't restored. If one of them serves the shard, it keeps the shard.
    Other groups may have the shard from before it moved: the last group to have it is its owner.
    """
    epoch = max(owner.epoch, *(each.epoch for each in held.values()))
    having = {
        (
            name in live and each.stage is ShardStage.SERVING,
            each.epoch,
            each.stage is ShardStage.SERVING,
        ): name
        for name, each in held.items()
        if each.is_complete
    }
    if not having:
        return ShardOwner(owner.group if owner.group in held and owner.group not in live else home, epoch)
    last = having[max(having)]
    # Give the move up, so that the shard is thawed as after any refused move.
    if last in live and held[last].stage is ShardStage.FROZEN:
        return ShardOwner(last, held[last].epoch, home, is_aborting=True)
    # Keep the highest epoch: a group only takes part in moves that are later than its last move.
    return ShardOwner(last, epoch)


def start_move(owner: ShardOwner) -> ShardOwner:
    """Returns ``owner`` with the move to the wanted group begun, or unchanged if that can't begin now."""
    group, epoch, target, _, former, wanted, _ = owner
    if target or former or wanted in ("", group):
        return owner
    return ShardOwner(group, epoch + 1, wanted, desired_group=wanted)
