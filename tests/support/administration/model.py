"""A model of a store's expected contents, based on the documentation and independent of the server code.

Clients use a few tags. Each tag has keys and a lock, all in the same shard.
"""

from collections.abc import Collection
from copy import deepcopy
from dataclasses import dataclass, field
from typing import NamedTuple

from tools.harness.cluster import HarnessNode

HOME = "g1"
TAGS = ("{ant}", "{bee}", "{cow}", "{dog}", "{elk}")
WRITER = "writer"  # role with access to all keys
GUEST = "guest"  # role without access to the clients' keys
ANY_HOLDER = -1


@dataclass(slots=True)
class TagState:
    """A tag's expected state. All keys in ``certain`` must exist, and only keys in ``possible`` may."""

    certain: set[str] = field(default_factory=set)
    possible: set[str] = field(default_factory=set)
    holder: int = 0  # the lock holder's fencing token, 0 if the lock is free, or ``ANY_HOLDER``


class Token(NamedTuple):
    id: str
    secret: str


NO_TOKEN = Token("without a token", "")


@dataclass(slots=True)
class AccountsModel:
    roles: dict[str, str] = field(default_factory=dict)  # by user
    users: dict[Token, str] = field(default_factory=dict)

    def expected_status(self, token: Token) -> int:
        """Return the expected HTTP status when ``token`` requests a key that only writers may access."""
        if token not in self.users:
            return 401
        return 200 if self.roles[self.users[token]] == WRITER else 403


@dataclass(frozen=True, slots=True)
class GroupModel:
    """A single-node group. ``origin`` is its first node, which a restored group inherits."""

    node: HarnessNode
    origin: HarnessNode


@dataclass(frozen=True, slots=True)
class BackupModel:
    file: str
    is_sharded: bool
    groups: dict[str, GroupModel]
    urls: dict[str, str]  # by group, at the time of the backup
    owners: dict[str, str]  # by tag, excluding tags whose shards were moving
    contents: dict[str, TagState]
    accounts: AccountsModel


@dataclass(slots=True)
class StoreModel:
    title: str
    groups: dict[str, GroupModel]
    is_sharded: bool = False
    contents: dict[str, TagState] = field(default_factory=lambda: {tag: TagState() for tag in TAGS})
    accounts: AccountsModel = field(default_factory=AccountsModel)
    removed: dict[str, GroupModel] = field(default_factory=dict)  # still running
    replaced: list[HarnessNode] = field(default_factory=list)  # still running
    backups: list[BackupModel] = field(default_factory=list)
    # A restore doesn't roll back these fields:
    written: set[str] = field(default_factory=set)  # all keys that the store may ever have contained
    highest_tokens: dict[str, int] = field(default_factory=lambda: dict.fromkeys(TAGS, 0))  # fencing tokens

    @property
    def home(self) -> HarnessNode:
        return self.groups[HOME].node

    @property
    def nodes(self) -> list[HarnessNode]:
        return [group.node for group in self.groups.values()]

    @property
    def former_nodes(self) -> list[HarnessNode]:
        """Running nodes that were part of the store."""
        return [*(group.node for group in self.removed.values()), *self.replaced]

    def restore_all(self, backup: BackupModel) -> None:
        self.is_sharded = backup.is_sharded
        self.contents = deepcopy(backup.contents)
        self.accounts = deepcopy(backup.accounts)

    def restore_groups(self, backup: BackupModel, names: Collection[str], owners: dict[str, str]) -> None:
        """Roll back only the groups in ``names``. ``owners`` maps tags to groups before the restore."""
        for tag, owner in owners.items():
            if owner in names and backup.owners.get(tag) == owner:
                self.contents[tag] = deepcopy(backup.contents[tag])
            elif owner in names:  # the group didn't own the tag at the time of the backup
                self.contents[tag] = TagState(set(), {key for key in self.written if tag in key}, ANY_HOLDER)
        if HOME in names:
            self.accounts = deepcopy(backup.accounts)
