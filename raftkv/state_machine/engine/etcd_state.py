"""The state that only etcd's API has. As in etcd, changing it takes no revision, so it isn't kept in rows."""

from __future__ import annotations

from collections import OrderedDict
from dataclasses import astuple, dataclass, fields
from enum import IntEnum
from typing import Any

from raftkv.state_machine.commands.commands import AsUser, Command, Compact, Etcd, Level, Tick, Trim
from raftkv.state_machine.commands.etcd import EtcdAlarm, EtcdImport, EtcdLogin
from raftkv.state_machine.commands.operations import Operation, Put, Txn
from raftkv.state_machine.commands.results import RejectionCode, RejectionReason
from raftkv.state_machine.store.row import ACCOUNTS_PREFIX

MAX_ALARMS = 100
MAX_LOGINS = 100_000
# Each change of accounts ends with this operation. In older logs the operation has no value, and such changes
# took a revision.
ACCOUNTS_CHANGED = Put(ACCOUNTS_PREFIX + b"changed", b"1")


class ImportPhase(IntEnum):
    """The phase of an import."""

    NONE = 0
    # The store is incomplete.
    LOADING = 1
    # The store is a copy of etcd's, perhaps some revisions behind.
    FOLLOWING = 2
    FINISHED = 3


@dataclass(slots=True)
class ImportState:
    """The state of the last import from etcd (``etcd/importing.py``)."""

    id: int = 0
    phase: int = ImportPhase.NONE
    # The number of the last part that was applied.
    last_part_number: int = 0
    # The cluster time at which that part was applied.
    time_ms: int = 0
    # The revision, and the length and size of the history, after that part: see ``ChangeHistory.extra_retention``.
    revision: int = 0
    changes: int = 0
    size_bytes: int = 0

    @property
    def is_running(self) -> bool:
        return self.phase in (ImportPhase.LOADING, ImportPhase.FOLLOWING)

    def rejection_reason(self, command: Command) -> RejectionReason | None:
        """Returns why ``command`` can't be executed during the import, when all revisions belong to etcd."""
        match command:
            case AsUser():
                return self.rejection_reason(command.command)
            case Level() | Tick() | Compact() | Trim() | Etcd(EtcdImport() | EtcdLogin() | EtcdAlarm()):
                return None
            case Txn(then=then, otherwise=[]) if then and all(map(_changes_accounts, then)):
                # A change of accounts takes no revision.
                return None
            case _:
                return RejectionReason(RejectionCode.IMPORTING, self.rejection_message)

    @property
    def rejection_message(self) -> str:
        if self.phase == ImportPhase.LOADING:
            return "an import from etcd is incomplete: wait for raftkv import, or run it again"
        return (
            "this cluster is a read-only copy of etcd. To switch over, stop raftkv import with Ctrl-C. If it "
            "no longer runs: raftkv import finish"
        )


def _changes_accounts(operation: Operation) -> bool:
    """Whether ``operation`` only changes users, roles or tokens, without any lease."""
    if isinstance(operation, Txn) or (
        isinstance(operation, Put) and operation != Put(operation.key, operation.value)
    ):
        return False
    return all(
        span.writes
        and span.start.startswith(ACCOUNTS_PREFIX)
        and (span.end or b"").startswith(ACCOUNTS_PREFIX)
        for span in operation.spans()
    )


@dataclass(slots=True)
class EtcdLoginSession:
    user: str
    # A digest of the password's stored hash, so that a new password ends the login.
    password_digest: bytes
    # The cluster time at which the login was last used on this node.
    last_used_ms: int


class EtcdState:
    """The alarms, the last import and the logins of etcd's API.

    NB: ``logins`` aren't in snapshots, so no result may depend on them. A client whose token a node doesn't
    know authenticates again, as with etcd's own tokens.
    """

    def __init__(self) -> None:
        self.alarms: list[tuple[int, int]] = []  # (member, kind)
        self.last_import = ImportState()
        # The logins by the digest of their token, least recently used first.
        self.logins = OrderedDict[bytes, EtcdLoginSession]()

    def export_values(self) -> list[int]:
        """Returns the state as numbers for a snapshot. The list is empty if there is nothing to keep."""
        values = [*astuple(self.last_import), *(number for alarm in self.alarms for number in alarm)]
        return values if any(values) else []

    def restore_values(self, values: list[Any]) -> None:
        """The inverse of ``values``. Raises ValueError."""
        at = len(fields(ImportState))
        if len(values) < at or not all(type(each) is int for each in values):
            raise ValueError("not the state of etcd's API")
        self.last_import = ImportState(*values[:at])
        self.alarms = list(zip(values[at::2], values[at + 1 :: 2], strict=True))
