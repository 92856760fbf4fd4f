"""What a store must contain, according to the documentation. It knows no code of the server.

Clients use a few tags. Each tag has keys and a lock, which are in one shard.
"""

from __future__ import annotations

from collections.abc import Collection
from copy import deepcopy
from dataclasses import dataclass, field
from typing import NamedTuple

from tests.support.cluster.harness import Node

HOME = "g1"
TAGS = ("{ant}", "{bee}", "{cow}", "{dog}", "{elk}")
WRITER, GUEST = "writer", "guest"  # roles: for all keys, and for none that clients use
ANY_HOLDER = -1


@dataclass(slots=True)
class Content:
    """Of one tag. The store must have the keys in ``certain``, and no others than those in ``possible``."""

    certain: set[str] = field(default_factory=set)
    possible: set[str] = field(default_factory=set)
    holder: int = 0  # of the lock: its fencing token; 0: it is free; or ``ANY_HOLDER``


class Token(NamedTuple):
    id: str
    secret: str


NO_TOKEN = Token("without a token", "")


@dataclass(slots=True)
class Accounts:
    roles: dict[str, str] = field(default_factory=dict)  # by user
    users: dict[Token, str] = field(default_factory=dict)

    def status(self, token: Token) -> int:
        """Of a request with this token for a key that only writers may use."""
        if token not in self.users:
            return 401
        return 200 if self.roles[self.users[token]] == WRITER else 403


@dataclass(frozen=True, slots=True)
class Group:
    """``origin``: the node with which it began; a restored group has that of the original."""

    node: Node
    origin: Node


@dataclass(frozen=True, slots=True)
class Backup:
    file: str
    is_sharded: bool
    groups: dict[str, Group]
    urls: dict[str, str]  # by group, at that time
    owners: dict[str, str]  # by tag; without those that were moving
    contents: dict[str, Content]
    accounts: Accounts


@dataclass(slots=True)
class Store:
    title: str
    groups: dict[str, Group]
    is_sharded: bool = False
    contents: dict[str, Content] = field(default_factory=lambda: {tag: Content() for tag in TAGS})
    accounts: Accounts = field(default_factory=Accounts)
    removed: dict[str, Group] = field(default_factory=dict)  # they still run
    replaced: list[Node] = field(default_factory=list)  # so do these
    backups: list[Backup] = field(default_factory=list)
    # No restore undoes these:
    written: set[str] = field(default_factory=set)  # all keys that it may ever have had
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
        self.contents, self.accounts = deepcopy(backup.contents), deepcopy(backup.accounts)

    def restore_groups(self, backup: Backup, names: Collection[str], owners: dict[str, str]) -> None:
        """The other groups lose nothing. ``owners``: of the tags, before the restore."""
        for tag, owner in owners.items():
            if owner in names and backup.owners.get(tag) == owner:
                self.contents[tag] = deepcopy(backup.contents[tag])
            elif owner in names:  # the group didn't have it at the time of the backup
                self.contents[tag] = Content(set(), {key for key in self.written if tag in key}, ANY_HOLDER)
        if HOME in names:
            self.accounts = deepcopy(backup.accounts)
