"""The state that only etcd's API has. As in etcd, changing it takes no revision, so it isn't kept in rows."""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import astuple, dataclass, fields
from enum import IntEnum
from typing import Any

from raftkv.kv.commands.commands import AsUser, Command, Compact, Etcd, Level, Tick, Trim
from raftkv.kv.commands.etcd import EtcdAlarm, EtcdImport, EtcdLogin
from raftkv.kv.commands.operations import Operation, Put, Txn
from raftkv.kv.commands.results import Objection, Reason
from raftkv.kv.store.row import ACCOUNTS

MAX_ALARMS = 100
MAX_LOGINS = 100_000
# The last operation of a change of accounts. NB: in older logs it has no value, and those took a revision.
ACCOUNTS_CHANGED = Put(ACCOUNTS + b"changed", b"1")


class Phase(IntEnum):
    """Of an import."""

    NONE = 0
    LOADING = 1  # the store is incomplete
    FOLLOWING = 2  # it is a copy of etcd's, perhaps some revisions behind
    FINISHED = 3


@dataclass(slots=True)
class Import:
    """The last import: see ``importing``."""

    id: int = 0
    phase: int = Phase.NONE
    number: int = 0  # of the last part that was applied
    time_ms: int = 0  # when that was, in cluster time
    revision: int = 0  # the history had this much then: see ``History.allowance``
    changes: int = 0
    size_bytes: int = 0

    @property
    def is_running(self) -> bool:
        return self.phase in (Phase.LOADING, Phase.FOLLOWING)

    def objection(self, command: Command) -> Objection | None:
        """Why ``command`` can't be executed while this runs: all revisions belong to etcd."""
        match command:
            case AsUser():
                return self.objection(command.command)
            case Level() | Tick() | Compact() | Trim() | Etcd(EtcdImport() | EtcdLogin() | EtcdAlarm()):
                return None
            case Txn(then=then, otherwise=[]) if then and all(map(_changes_accounts, then)):
                return None  # it takes no revision
            case _:
                return Objection(Reason.IMPORTING, self.advice)

    @property
    def advice(self) -> str:
        if self.phase == Phase.LOADING:
            return "an import from etcd is incomplete: wait for raftkv import, or run it again"
        return (
            "this cluster is a read-only copy of etcd. To switch over, stop raftkv import with Ctrl-C. If it "
            "no longer runs: raftkv import finish"
        )


def _changes_accounts(operation: Operation) -> bool:
    """Whether it only changes users, roles or tokens, without any lease."""
    if isinstance(operation, Txn) or (
        isinstance(operation, Put) and operation != Put(operation.key, operation.value)
    ):
        return False
    return all(
        span.writes and span.start.startswith(ACCOUNTS) and (span.end or b"").startswith(ACCOUNTS)
        for span in operation.spans()
    )


@dataclass(slots=True)
class Login:
    user: str
    password: bytes  # a digest of the stored hash: a new password ends the login
    used_ms: int  # cluster time of its last use on this node


class EtcdState:
    """NB: ``logins`` aren't in snapshots, so no result may depend on them. A client whose token a node
    doesn't know authenticates again, as with etcd's own tokens.
    """

    def __init__(self) -> None:
        self.alarms: list[tuple[int, int]] = []  # (member, kind)
        self.last_import = Import()
        self.logins = OrderedDict[bytes, Login]()  # by the token's digest, least recently used first

    def values(self) -> list[int]:
        """For a snapshot. Empty if there is nothing to keep."""
        values = [*astuple(self.last_import), *(number for alarm in self.alarms for number in alarm)]
        return values if any(values) else []

    def load(self, values: list[Any]) -> None:
        """The inverse of ``values``. Raises ValueError."""
        at = len(fields(Import))
        if len(values) < at or not all(type(each) is int for each in values):
            raise ValueError("not the state of etcd's API")
        self.last_import = Import(*values[:at])
        self.alarms = list(zip(values[at::2], values[at + 1 :: 2], strict=True))
