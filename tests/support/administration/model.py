"""A model of a store's expected contents, based on the documentation and independent of the server code.

Clients use a few tags. Each tag has keys and a lock, all in the same shard.
"""

from __future__ import annotations

from collections.abc import Collection
from copy import deepcopy
from dataclasses import dataclass, field
from typing import NamedTuple

from tests.support.cluster.harness import Node

HOME = "g1"
TAGS = ("{ant}", "{bee}", "{cow}", "{dog}", "{elk}")
WRITER = "writer"  # role with access to all keys
GUEST = "guest"  # role without access to the clients' keys
ANY_HOLDER = -1


@dataclass(slots=True)
class Content:
    """A tag's expected state. All keys in ``certain`` must exist, and only keys in ``possible`` may."""

    certain: set[str] = field(default_factory=set)
    possible: set[str] = field(default_factory=set)
    holder: int = 0  # the lock holder's fencing token, 0 if the lock is free, or ``ANY_HOLDER``


class Token(NamedTuple):
    id: str
    secret: str


NO_TOKEN = Token("without a token", "")


@dataclass(slots=True)
class Accounts:
    roles: dict[str, str] = field(default_factory=dict)  # by user
    users: dict[Token, str] = field(default_factory=dict)

    def status(self, token: Token) -> int:
        """Return the expected HTTP status when ``token`` requests a key that only writers may access."""
        if token not in self.users:
            return 401
        return 200 if self.roles[self.users[token]] == WRITER else 403


@dataclass(frozen=True, slots=True)
class Group:
    """A single-node group. ``origin`` is its first node, which a restored group inherits."""

    node: Node
    origin: Node


@dataclass(frozen=True, slots=True)
class Backup:
    file: str
    is_sharded: bool
    groups: dict[str, Group]
    urls: dict[str, str]  # by group, at the time of the backup
    owners: dict[str, str]  # by tag, excluding tags whose shards were moving
    contents: dict[str, Content]
    accounts: Accounts


@dataclass(slots=True)
class Store:
    title: str
    groups: dict[str, Group]
    is_sharded: bool = False
    contents: dict[str, Content] = field(default_factory=lambda: {tag: Content() for tag in TAGS})
    accounts: Accounts = field(default_factory=Accounts)
    removed: dict[str, Group] = field(default_factory=dict)  # still running
    replaced: list[Node] = field(default_factory=list)  # still running
    backups: list[Backup] = field(default_factory=list)
    # A restore doesn't roll back these fields:
    written: set[str] = field(default_factory=set)  # all keys that the store may ever have contained
    highest_tokens: dict[str, int] = field(default_factory=lambda: dict.fromkeys(TAGS, 0))  # fencing tokens

    @property
    def home(self) -> Node:
        return self.groups[HOME].node

    @property
    def nodes(self) -> list[Node]:
        return [group.node for group in self.groups.values()]

    @property
    def outsiders(self) -> list[Node]:
        """Running nodes that were part of the store."""
        return [*(group.node for group in self.removed.values()), *self.replaced]

    def restore_all(self, backup: Backup) -> None:
        self.is_sharded = backup.is_sharded
        self.contents = deepcopy(backup.contents)
        self.accounts = deepcopy(backup.accounts)

    def restore_groups(self, backup: Backup, names: Collection[str], owners: dict[str, str]) -> None:
        """Roll back only the groups in ``names``. ``owners`` maps tags to groups before the restore."""
        for tag, owner in owners.items():
            if owner in names and backup.owners.get(tag) == owner:
                self.contents[tag] = deepcopy(backup.contents[tag])
            elif owner in names:  # the group didn't own the tag at the time of the backup
                self.contents[tag] = Content(set(), {key for key in self.written if tag in key}, ANY_HOLDER)
        if HOME in names:
            self.accounts = deepcopy(backup.accounts)
