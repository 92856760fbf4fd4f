"""etcd's operations on a database. Deadlines and errors are those of ``Database``."""

from __future__ import annotations

from collections.abc import Sequence
from secrets import randbits
from typing import Any, Protocol

from msgspec.structs import replace

from raftkv.database.auth.permissions import Action
from raftkv.database.auth.sessions import Session
from raftkv.database.etcd import alarms
from raftkv.database.etcd.row_memory import RowMemoryTracker
from raftkv.database.etcd.versions import MvccSnapshot
from raftkv.database.executor import CommandExecutor
from raftkv.database.large_requests import ARCHIVE_READ_BYTES, TimeSlicer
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

_MAX_SORTED_LEASES = 10_000
# Set in each lease id that a node chooses. CoreDNS takes the low 32 bits for the maximum TTL of a record.
_LEASE_ID_BITS = 1 << 62 | 1 << 30


class AuthorizedKeyspace(Protocol):
    """The keys, as a user may read and write them. The methods are those of ``Database``."""

    @property
    def session(self) -> Session | None: ...

    @property
    def user(self) -> str: ...

    def get_local(self, key: bytes, revision: int = 0) -> Item | None: ...

    def open_range(self, start: bytes, end: bytes | None, revision: int = 0) -> RangeView: ...

    def authorize(self, command: UserCommand) -> None: ...

    async def execute(self, command: UserCommand, *, deadline: float, adds_bytes: int = 0) -> Any: ...


class UnrestrictedExecutor(CommandExecutor, Protocol):
    @property
    def oldest_revision(self) -> int: ...


class EtcdOperations:
    """etcd's operations for one user. ``keys`` checks the user's permissions; ``unrestricted`` doesn't."""

    def __init__(
        self, keys: AuthorizedKeyspace, unrestricted: UnrestrictedExecutor, machine: KvMachine
    ) -> None:
        self._keyspace = keys
        self._session = keys.session
        self._unrestricted = unrestricted
        self._machine = machine

    def with_keyspace(self, keys: AuthorizedKeyspace) -> EtcdOperations:
        """The same operations for the user of ``keys``."""
        return EtcdOperations(keys, self._unrestricted, self._machine)

    def require_admin(self) -> None:
        if self._session is not None:
            self._session.require_admin()

    # -- open to every user --------------------------------------------------------------------------------

    def is_ready(self) -> bool:
        """Whether ``ensure_initialized`` has nothing to do. Raises ``CrossShard`` if the store is sharded."""
        machine = self._machine
        if machine.shards is not None:
            raise CrossShard(SHARDED_STORE_MESSAGE)
        return bool(machine.store.revision and not self.is_import_loading)

    @property
    def is_import_loading(self) -> bool:
        """Whether an import has copied only a part of the keys."""
        return self._machine.etcd.last_import.phase == ImportPhase.LOADING

    async def catch_up(self, deadline: float) -> None:
        """Wait until this node is current. Raises ``CrossShard`` if the store turns out to be sharded."""
        await self._unrestricted.service.read_barrier(deadline)
        if self._machine.shards is not None:
            raise CrossShard(SHARDED_STORE_MESSAGE)

    async def ensure_initialized(self, deadline: float) -> None:
        """Return once the other operations may be used."""
        await self.catch_up(deadline)
        if not self._machine.store.revision:
            await self._unrestricted.execute(Etcd(EtcdStart()), deadline=deadline)

    @property
    def oldest_revision(self) -> int:
        """The oldest revision that can be read; 0 if nothing was compacted."""
        return self._unrestricted.oldest_revision

    @property
    def client_compact_revision(self) -> int:
        """The revision of the last compaction that a client has asked for, or 0.

        Unlike ``oldest_revision``, it doesn't depend on how much history this node has.
        """
        return self._machine.timeline.compacted

    @property
    def alarms(self) -> Sequence[tuple[int, int]]:
        """The active alarms, as (member, kind)."""
        return alarms.get_active_alarms(self._machine)

    # -- keys ----------------------------------------------------------------------------------------------

    def read_key(self, query: EtcdRange) -> EtcdResult | None:
        """Answers a query for one whole key from this node's memory. Returns None if it needs ``read_range``."""
        key = query.start
        revision = query.revision
        if query.end != key + b"\0" or query.keys_only or query.count_only or query.has_filters:
            return None
        try:
            item = self._keyspace.get_local(key, revision if revision > 0 else 0)
        except RevisionCompacted:
            return None
        now = self._machine.store.revision
        return EtcdResult(now) if item is None else EtcdResult(now, ((key, item),), 1)

    async def read_range(self, query: EtcdRange, held: RowMemoryTracker | None = None) -> EtcdResult:
        """Reads from this node's state (see ``Database.refresh``). ``held`` counts the result's memory."""
        if held is not None and held.can_copy_rows and (found := self.read_key(query)) is not None:
            for _, item in found.items:
                held.add_copied_rows(1, len(item.value))
            return found
        now = self._machine.store.revision
        pace = TimeSlicer()
        view = self._keyspace.open_range(query.start, query.end, max(0, query.revision))
        if held is not None and not view.is_in_memory:
            held.reserve(ARCHIVE_READ_BYTES)
        count = await view.count()
        bound = None
        selection = RangeCollector(query)
        while wanted := min(selection.rows_needed, PAGE_ROWS):
            is_first = bound is None
            rows, bound = await view.read_rows(wanted, bound, reverse=selection.is_reversed)
            if held is not None and is_first and rows:
                held.reserve_for_range(min(count, selection.rows_needed), rows)
            for page in map(selection.add, paginate_rows(rows)):
                if held is not None:
                    held.add_page(page, self._machine.store, view.revision)
                await pace.maybe_yield()
            if bound is None:
                break
            await pace.maybe_yield()
        return EtcdResult(now, selection, count, selection.has_more)

    async def read_txn(self, txn: EtcdTxn, held: RowMemoryTracker) -> Any:
        """The result of a transaction without writes, from this node's state."""
        # As in etcd, a transaction without keys needs no permission.
        if any(txn.spans()):
            self._keyspace.authorize(Etcd(txn))
        now = self._machine.store.revision
        pace = TimeSlicer()

        async def run(operation: EtcdOperation) -> EtcdResult | TxnResult:
            if isinstance(operation, EtcdTxn):
                succeeded = all(
                    [await self._evaluate_compare(each, now, pace) for each in operation.compares]
                )
                chosen = operation.then if succeeded else operation.otherwise
                return TxnResult(succeeded, tuple([await run(each) for each in chosen]), now)
            assert isinstance(operation, EtcdRange)
            found = await self.read_range(
                operation if operation.revision > 0 else replace(operation, revision=now), held
            )
            await pace.maybe_yield()
            return replace(found, revision=now)

        return await run(txn)

    async def _evaluate_compare(self, compare: Compare, revision: int, pace: TimeSlicer) -> bool:
        """Evaluates a comparison like ``state_machine.commands.compare.compare_range``, while the store may change."""
        end = compare.key + b"\0" if compare.end is None else compare.end or None
        view = self._keyspace.open_range(compare.key, end, revision)
        bound = None
        is_empty = True
        while True:
            await pace.maybe_yield()
            rows, bound = await view.read_rows(PAGE_ROWS, bound, reverse=False)
            for page in paginate_rows(rows):
                if not all(compare_row(row, compare) for _, row in page):
                    return False
                is_empty = False
                await pace.maybe_yield()
            if bound is None:
                return not is_empty or compare_row(None, compare)

    async def write(self, operation: EtcdOperation, deadline: float, adds_bytes: int = 0) -> Any:
        """Apply ``operation``. Returns an ``EtcdResult`` or ``TxnResult``."""
        return await self._keyspace.execute(Etcd(operation), deadline=deadline, adds_bytes=adds_bytes)

    def get_changes_at_compaction(self, start: bytes, end: bytes | None) -> list[Change] | None:
        """The changes of a range at ``client_compact_revision``; None if this node doesn't have them."""
        if self._session is not None:
            self._session.require_range(Action.WATCH, start, end)
        history = self._machine.store.history
        if history.last_compacted_changes is None or history.compacted != self.client_compact_revision:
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
            self._session.require_any_key(Action.WRITE)
        command = Etcd(EtcdGrant(lease or randbits(62) | _LEASE_ID_BITS, ttl_ms))
        user = self._keyspace.user
        granted: LeaseResult = await self._unrestricted.execute(command, deadline=deadline, user=user)
        return granted

    async def list_lease_ids(self) -> list[int]:
        """Returns the ids of all leases. As in etcd, they are sorted by expiry, unless there are
        very many.
        """
        if self._session is not None:
            self._session.require_any_key(Action.READ)
        leases = self._machine.leases
        if len(leases) > _MAX_SORTED_LEASES:
            return await TimeSlicer().collect(lease for lease, _ in leases.rows())
        ends = await TimeSlicer().collect((each.expires_ms, lease) for lease, each in leases.rows())
        return [lease for _, lease in sorted(ends)]

    # -- for administrators --------------------------------------------------------------------------------

    async def set_alarm(self, member: int, kind: int, deadline: float, *, is_raised: bool) -> None:
        await self._keyspace.execute(Etcd(EtcdAlarm(member, kind, is_raised)), deadline=deadline)

    async def collect_versions(self) -> MvccSnapshot:
        """Returns all versions of keys that this node has. Raises ``TooManyRequests``."""
        self.require_admin()
        return await MvccSnapshot.from_machine(self._machine)

    async def import_part(self, part: EtcdImport, size_bytes: int, deadline: float) -> EtcdResult:
        """Applies one part of an import from etcd. Raises ``ImportConflict``."""
        self.require_admin()
        command = Etcd(part)
        done: EtcdResult = await self._unrestricted.execute(command, deadline=deadline, adds_bytes=size_bytes)
        return done
