"""The table of owners, which the home cluster keeps, and what the next step of a move is.

Movers are stateless. A mover reads the table and what both groups have, takes the next step, and looks again.
Two movers at once do no harm.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NamedTuple

import msgpack

from raftkv.kv.commands import steps
from raftkv.kv.machine.shards import Holding, Stage
from raftkv.kv.store.ring import SHARDS

TABLE_KEY = b"\x00shards/table"  # of the home cluster's table, and of the other groups' copies


class Owner(NamedTuple):
    """Who owns a shard."""

    group: str
    epoch: int = 1  # of its last move
    target: str = ""  # the group that it moves to; "": it doesn't move
    gives_up: bool = False  # the move is being undone
    former: str = ""  # a group that may still have rows of it
    wanted: str = ""  # the group that it shall move to next; "": it stays
    refusal: str = ""  # why its last move was refused, in a few words for the operator; "": it wasn't


class GroupIdentity(NamedTuple):
    """What groups know each other by (decision 48). A cluster without shards has only an incarnation."""

    store: str
    group: str
    incarnation: str  # its cluster id

    def __str__(self) -> str:
        return "/".join(self)

    def means(self, cluster: GroupIdentity) -> bool:
        """Whether a request for this identity is for ``cluster``. Without an incarnation, it is for any of
        this group in this store.
        """
        if self.incarnation:
            return cluster.incarnation == self.incarnation
        return (cluster.store, cluster.group) == (self.store, self.group)

    @staticmethod
    def parse(text: str) -> GroupIdentity:
        """The reverse of ``str``. Raises ValueError."""
        store, group, incarnation = text.split("/")
        return GroupIdentity(store, group, incarnation)


class Group(NamedTuple):
    """A group in the table."""

    id: str
    cluster_id: str  # its current incarnation
    urls: tuple[str, ...]  # where its nodes were last known to be
    leaves: bool = False  # it is removed once it owns nothing


class Table(NamedTuple):
    """``home``: the name of the group that keeps the table."""

    home: str
    groups: Mapping[str, Group]
    owners: Sequence[Owner]  # one for each shard
    store_id: str = ""
    first_lease: int = 0  # see ``Affiliation.first_lease``
    fenced: Sequence[str] = ()  # the incarnations that were replaced
    version: int = 0  # the home cluster's revision at which it was stored. There, 0 is stored
    accounts_version: int = 0  # of a copy: that of the users, roles and tokens that came with it
    # When a group last left with its history; not stored if none has. The wall time is only shown to users.
    lost_ms: int = 0
    # This revision is the home cluster's.
    lost_revision: int = 0
    lost_history_ms: int = 0  # by the home cluster's timeline

    @property
    def author(self) -> str:
        """The incarnation of the home cluster that has written it."""
        return self.groups[self.home].cluster_id

    def identity(self, name: str) -> GroupIdentity:
        group = self.groups[name]
        return GroupIdentity(self.store_id, group.id, group.cluster_id)

    def name_of(self, incarnation: str) -> str | None:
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
    def decode(data: bytes) -> Table:
        home, groups, owners, *rest = msgpack.unpackb(data, use_list=False)
        names: dict[int | None, str] = {at: name for at, (name, *_) in enumerate(groups)} | {None: ""}
        return Table(
            home,
            {name: Group(*fields) for name, *fields in groups},
            [
                Owner(names[a], epoch, names[b], gives_up, names[c], names[d], refusal)
                for a, epoch, b, gives_up, c, d, refusal in owners
            ],
            *rest,
        )

    def involved(self) -> set[str]:
        """The names of the groups that own a shard, or take part in a move."""
        return {name for each in self.owners for name in (each.group, each.target, each.former, each.wanted)}

    def located(self, incarnation: str, urls: Sequence[str]) -> Table:
        """The table with these addresses of a group, unless there are none, or it has no such group."""
        name = self.name_of(incarnation)
        if name is None or not urls:
            return self
        return self._replace(groups={**self.groups, name: self.groups[name]._replace(urls=tuple(urls))})

    def change(self, changed: Mapping[int, Owner]) -> Table:
        return self._replace(owners=[changed.get(shard, self.owners[shard]) for shard in range(SHARDS)])


class Send(NamedTuple):
    """Send ``step`` of the owner's epoch to ``group``."""

    group: str
    step: type[steps.OfMove]


def next_action(owner: Owner, held: Callable[[str], Holding]) -> Send | Owner | None:
    """What to do next for a shard: send a step, or change the table to another owner. None: nothing is left
    to do. ``held``: what a group has of the shard now.

    Before ``Freeze`` and ``Activate``, what the target lacks must be copied.
    """
    group, epoch, target, gives_up, former, *_ = owner
    if not target:
        return _next_cleaning(owner, held(former)) if former else None
    there, here = held(target), held(group)
    if there.epoch == epoch and there.stage is Stage.SERVING:
        return Owner(target, epoch, former=group, wanted=owner.wanted)
    if there.epoch == epoch and there.stage is Stage.REFUSED:
        has_thawed = here.stage is Stage.SERVING and here.epoch == epoch
        stays = Owner(group, epoch, former=target, wanted=owner.wanted, refusal=owner.refusal)
        return stays if has_thawed else Send(group, steps.Thaw)
    if gives_up:
        return Send(target, steps.Refuse)
    if there.epoch != epoch:
        return Send(target, steps.Prepare)
    if there.has_rows:
        return Send(target, steps.Sweep)
    is_frozen = here.stage is Stage.FROZEN and here.epoch == epoch
    return Send(target, steps.Activate) if is_frozen else Send(group, steps.Freeze)


def _next_cleaning(owner: Owner, left: Holding) -> Send | Owner:
    if left.stage is Stage.FROZEN and left.epoch <= owner.epoch:
        return Send(owner.former, steps.Drop)
    if left.stage is Stage.STAGING and left.epoch <= owner.epoch:  # by a home cluster that was replaced
        return Send(owner.former, steps.Refuse)
    if left.has_rows and left.stage not in (Stage.FROZEN, Stage.SERVING):
        return Send(owner.former, steps.Sweep)
    return owner._replace(former="")


def is_left_over(owner: Owner, held: Holding) -> bool:
    """Whether a group that doesn't own a shard has a part of it that must be deleted, as after a restore."""
    match held.stage:
        case Stage.FROZEN | Stage.STAGING:
            return held.epoch <= owner.epoch
        case _:
            return held.has_rows and held.stage is not Stage.SERVING


def confirmation(owner: Owner, name: str, held: Holding) -> tuple[Stage, Owner]:
    """What the group ``name`` has of a shard once it is confirmed, and the owner, which must be stored
    before. ``held``: what it has now, such as from a backup.
    """
    if not owner.target:
        return Stage.SERVING if name == owner.group else Stage.REFUSED, owner
    if name == owner.group:  # the copy would mix its states from before and after
        return Stage.FROZEN, owner._replace(gives_up=True)
    was_activated = held.stage is Stage.SERVING and held.epoch == owner.epoch
    return Stage.SERVING if name == owner.target and was_activated else Stage.REFUSED, owner


def recovered(owner: Owner, home: str, held: Mapping[str, Holding], live: Collection[str]) -> Owner:
    """The owner of a shard after a restore of the home cluster, by what all groups have of it.

    ``live``: the groups that weren't restored. One of them that serves the shard keeps it. Others may have it
    from before it moved: the last one to have it is its owner.
    """
    epoch = max(owner.epoch, *(each.epoch for each in held.values()))
    having = {
        (name in live and each.stage is Stage.SERVING, each.epoch, each.stage is Stage.SERVING): name
        for name, each in held.items()
        if each.is_complete
    }
    if not having:
        return Owner(owner.group if owner.group in held and owner.group not in live else home, epoch)
    last = having[max(having)]
    if last in live and held[last].stage is Stage.FROZEN:  # it is thawed as after any move that was refused
        return Owner(last, held[last].epoch, home, gives_up=True)
    return Owner(last, epoch)  # NB: other groups only take part in later moves than their last one


def start(owner: Owner) -> Owner:
    """``owner`` as the move to the wanted group begins, if it may begin now."""
    group, epoch, target, _, former, wanted, _ = owner
    if target or former or wanted in ("", group):
        return owner
    return Owner(group, epoch + 1, wanted, wanted=wanted)
