"""etcd's operations on a database. Deadlines and errors are those of ``Database``."""

from __future__ import annotations

from collections.abc import Sequence
from secrets import randbits
from typing import Any, Protocol

from msgspec.structs import replace

from raftkv.database.auth.permissions import Action
from raftkv.database.auth.sessions import Session
from raftkv.database.etcd import alarms
from raftkv.database.etcd.held_rows import HeldRows
from raftkv.database.etcd.versions import Versions
from raftkv.database.executor import Executor
from raftkv.database.large_requests import ARCHIVE_READ_BYTES, TimeSlice
from raftkv.database.listing import RangeView
from raftkv.errors import CrossShard, RevisionCompacted
from raftkv.state_machine.commands.commands import Etcd, UserCommand
from raftkv.state_machine.commands.compare import compare_row
from raftkv.state_machine.commands.etcd import (
    EtcdAlarm,
    EtcdGrant,
    EtcdImport,
    EtcdOperation,
    EtcdRange,
    EtcdStart,
    EtcdTxn,
)
from raftkv.state_machine.commands.operations import Compare
from raftkv.state_machine.commands.results import EtcdResult, LeaseResult, TxnResult
from raftkv.state_machine.engine.etcd.execution import SHARDED_STORE_MESSAGE
from raftkv.state_machine.engine.etcd.ranges import PAGE_ROWS, RangeCollector, paginate_rows
from raftkv.state_machine.engine.etcd_state import ImportPhase
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.store.history import Change
from raftkv.state_machine.store.row import Item

_MAX_SORTED = 10_000
# Set in each lease id that a node chooses. CoreDNS takes the low 32 bits for the maximum TTL of a record.
_LARGE_ID = 1 << 62 | 1 << 30


class Keys(Protocol):
    """The keys, as a user may read and write them. The methods are those of ``Database``."""

    @property
    def session(self) -> Session | None: ...

    @property
    def user(self) -> str: ...

    def item(self, key: bytes, revision: int = 0) -> Item | None: ...

    def view(self, start: bytes, end: bytes | None, revision: int = 0) -> RangeView: ...

    def authorize(self, command: UserCommand) -> None: ...

    async def execute(self, command: UserCommand, *, deadline: float, adds_bytes: int = 0) -> Any: ...


class AllKeys(Executor, Protocol):
    @property
    def oldest_revision(self) -> int: ...


class EtcdOperations:
    """etcd's operations for one user. ``keys`` checks the user's permissions; ``unrestricted`` doesn't."""

    def __init__(self, keys: Keys, unrestricted: AllKeys, machine: KvMachine) -> None:
        self._keys = keys
        self._session = keys.session
        self._all = unrestricted
        self._machine = machine

    def through(self, keys: Keys) -> EtcdOperations:
        """The same operations for the user of ``keys``."""
        return EtcdOperations(keys, self._all, self._machine)

    def require_admin(self) -> None:
        if self._session is not None:
            self._session.require_admin()

    # -- open to every user --------------------------------------------------------------------------------

    def is_ready(self) -> bool:
        """Whether ``prepare`` has nothing to do. Raises ``CrossShard`` if the store is sharded."""
        machine = self._machine
        if machine.shards is not None:
            raise CrossShard(SHARDED_STORE_MESSAGE)
        return bool(machine.store.revision and not self.is_loading)

    @property
    def is_loading(self) -> bool:
        """Whether an import has copied only a part of the keys."""
        return self._machine.etcd.last_import.phase == ImportPhase.LOADING

    async def catch_up(self, deadline: float) -> None:
        """Wait until this node is current. Raises ``CrossShard`` if the store turns out to be sharded."""
        await self._all.service.barrier(deadline)
        if self._machine.shards is not None:
            raise CrossShard(SHARDED_STORE_MESSAGE)

    async def prepare(self, deadline: float) -> None:
        """Return once the other operations may be used."""
        await self.catch_up(deadline)
        if not self._machine.store.revision:
            await self._all.execute(Etcd(EtcdStart()), deadline=deadline)

    @property
    def compacted(self) -> int:
        """The oldest revision that can be read; 0 if nothing was compacted."""
        return self._all.oldest_revision

    @property
    def compacted_by_clients(self) -> int:
        """The revision of the last compaction that a client has asked for, or 0.

        Unlike ``compacted``, it doesn't depend on how much history this node has.
        """
        return self._machine.timeline.compacted

    @property
    def alarms(self) -> Sequence[tuple[int, int]]:
        """The active alarms, as (member, kind)."""
        return alarms.active(self._machine)

    # -- keys ----------------------------------------------------------------------------------------------

    def read_key(self, query: EtcdRange) -> EtcdResult | None:
        """Answers a query for one whole key from this node's memory. Returns None if it needs ``read``."""
        key = query.start
        revision = query.revision
        if query.end != key + b"\0" or query.keys_only or query.count_only or query.has_filters:
            return None
        try:
            item = self._keys.item(key, revision if revision > 0 else 0)
        except RevisionCompacted:
            return None
        now = self._machine.store.revision
        return EtcdResult(now) if item is None else EtcdResult(now, ((key, item),), 1)

    async def read(self, query: EtcdRange, held: HeldRows | None = None) -> EtcdResult:
        """Reads from this node's state (see ``Database.refresh``). ``held`` counts the result's memory."""
        if held is not None and held.may_copy and (found := self.read_key(query)) is not None:
            for _, item in found.items:
                held.add_copies(1, len(item.value))
            return found
        now = self._machine.store.revision
        pace = TimeSlice()
        view = self._keys.view(query.start, query.end, max(0, query.revision))
        if held is not None and not view.is_in_memory:
            held.reserve(ARCHIVE_READ_BYTES)
        count = await view.count()
        bound = None
        selection = RangeCollector(query)
        while wanted := min(selection.rows_needed, PAGE_ROWS):
            is_first = bound is None
            rows, bound = await view.rows(wanted, bound, reverse=selection.is_reversed)
            if held is not None and is_first and rows:
                held.expect(min(count, selection.rows_needed), rows)
            for page in map(selection.add, paginate_rows(rows)):
                if held is not None:
                    held.add(page, self._machine.store, view.revision)
                await pace.step()
            if bound is None:
                break
            await pace.step()
        return EtcdResult(now, selection, count, selection.has_more)

    async def read_txn(self, txn: EtcdTxn, held: HeldRows) -> Any:
        """The result of a transaction without writes, from this node's state."""
        # As in etcd, a transaction without keys needs no permission.
        if any(txn.spans()):
            self._keys.authorize(Etcd(txn))
        now = self._machine.store.revision
        pace = TimeSlice()

        async def run(operation: EtcdOperation) -> EtcdResult | TxnResult:
            if isinstance(operation, EtcdTxn):
                succeeded = all([await self._holds(each, now, pace) for each in operation.compares])
                chosen = operation.then if succeeded else operation.otherwise
                return TxnResult(succeeded, tuple([await run(each) for each in chosen]), now)
            assert isinstance(operation, EtcdRange)
            found = await self.read(
                operation if operation.revision > 0 else replace(operation, revision=now), held
            )
            await pace.step()
            return replace(found, revision=now)

        return await run(txn)

    async def _holds(self, compare: Compare, revision: int, pace: TimeSlice) -> bool:
        """Evaluates a comparison like ``state_machine.commands.compare.compare_range``, while the store may change."""
        end = compare.key + b"\0" if compare.end is None else compare.end or None
        view = self._keys.view(compare.key, end, revision)
        bound = None
        is_empty = True
        while True:
            await pace.step()
            rows, bound = await view.rows(PAGE_ROWS, bound, reverse=False)
            for page in paginate_rows(rows):
                if not all(compare_row(row, compare) for _, row in page):
                    return False
                is_empty = False
                await pace.step()
            if bound is None:
                return not is_empty or compare_row(None, compare)

    async def write(self, operation: EtcdOperation, deadline: float, adds_bytes: int = 0) -> Any:
        """Apply ``operation``. Returns an ``EtcdResult`` or ``TxnResult``."""
        return await self._keys.execute(Etcd(operation), deadline=deadline, adds_bytes=adds_bytes)

    def last_compacted(self, start: bytes, end: bytes | None) -> list[Change] | None:
        """The changes of a range at ``compacted_by_clients``; None if this node doesn't have them."""
        if self._session is not None:
            self._session.require(Action.WATCH, start, end)
        history = self._machine.store.history
        if history.last_compacted_changes is None or history.compacted != self.compacted_by_clients:
            return None
        return [
            each
            for each in history.last_compacted_changes
            if start <= each[1] and (end is None or each[1] < end)
        ]

    async def grant_lease(self, ttl_ms: int, lease: int, deadline: float) -> LeaseResult:
        """Grants a lease with any unused 64-bit id, or a random id if ``lease`` is 0. Raises
        ``LeaseExists``.
        """
        if self._session is not None:
            self._session.require_any(Action.WRITE)
        command = Etcd(EtcdGrant(lease or randbits(62) | _LARGE_ID, ttl_ms))
        user = self._keys.user
        granted: LeaseResult = await self._all.execute(command, deadline=deadline, user=user)
        return granted

    async def lease_ids(self) -> list[int]:
        """Returns the ids of all leases. As in etcd, they are sorted by expiry, unless there are
        very many.
        """
        if self._session is not None:
            self._session.require_any(Action.READ)
        leases = self._machine.leases
        if len(leases) > _MAX_SORTED:
            return await TimeSlice().collect(lease for lease, _ in leases.rows())
        ends = await TimeSlice().collect((each.expires_ms, lease) for lease, each in leases.rows())
        return [lease for _, lease in sorted(ends)]

    # -- for administrators --------------------------------------------------------------------------------

    async def set_alarm(self, member: int, kind: int, deadline: float, *, is_raised: bool) -> None:
        await self._keys.execute(Etcd(EtcdAlarm(member, kind, is_raised)), deadline=deadline)

    async def versions(self) -> Versions:
        """Returns all versions of keys that this node has. Raises ``TooManyRequests``."""
        self.require_admin()
        return await Versions.of(self._machine)

    async def import_part(self, part: EtcdImport, size_bytes: int, deadline: float) -> EtcdResult:
        """Applies one part of an import from etcd. Raises ``Importing``."""
        self.require_admin()
        command = Etcd(part)
        done: EtcdResult = await self._all.execute(command, deadline=deadline, adds_bytes=size_bytes)
        return done
