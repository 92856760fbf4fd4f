"""The calls that a mover makes to its own group, or to another group through one of its nodes.

``GroupRpcHandler`` answers them, and ``GroupClient`` makes them: ``await group.steps(...)``.

NB: a call is sent as the method's name and its arguments in order, and the other group may run an earlier
release. So the names, the order of the arguments and the fields of the results are a format.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Sequence
from functools import lru_cache
from typing import Any, Concatenate, NamedTuple, ParamSpec, Protocol, TypeVar, cast

import msgpack

from raftkv.base.logs import get_logger
from raftkv.database.auth.accounts import AUTH_REQUIRED_KEY, CHANGE_MARKER_KEY, AccountStore
from raftkv.database.large_requests import TimeSlicer
from raftkv.database.node_interface import NodeInterface
from raftkv.database.sharding.locator import GroupTransport, ShardLocator
from raftkv.database.types import GroupRpcChannel
from raftkv.errors import BadRequest, InvalidMoveStep
from raftkv.state_machine.commands.commands import FromHome, decode_step, encode
from raftkv.state_machine.commands.operations import Compare, CompareOperator, CompareTarget, Delete, Put, Txn
from raftkv.state_machine.commands.steps import Fence, Freeze, Import
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.engine.sharding import copying
from raftkv.state_machine.engine.sharding.owners import TABLE_KEY, ShardOwnerTable
from raftkv.state_machine.engine.sharding.pins import PinnedShard, collect_pins
from raftkv.state_machine.engine.shards import GroupShardState, GroupStatus
from raftkv.state_machine.store.history import CompactedError
from raftkv.state_machine.store.lease import MIN_ID
from raftkv.state_machine.store.row import ACCOUNTS_PREFIX, FIRST_KEY, Item
from raftkv.state_machine.store.store import Store, prefix_end

logger = get_logger(__name__)

P = ParamSpec("P")
T = TypeVar("T")

NO_COPY = -1

# One command changes at most this much of the users, roles and tokens, to stay within the work budget.
_MAX_CHANGES_PER_COMMAND = 100
_MAX_BYTES_PER_COMMAND = 256 << 10


# This is cached because the mover asks every second, and the shards seldom change.
_decode_shards = lru_cache(maxsize=32)(GroupShardState.decode)


class GroupState(NamedTuple):
    """What a cluster says of itself."""

    cluster_id: str
    urls: Sequence[str]
    # This is the result of ``GroupShardState.encode``, or b"" if the cluster has no shards.
    held: bytes
    restored_revision: int
    # ``version`` and ``accounts_version`` are the versions of the group's copies of the table and the
    # accounts. They are ``NO_COPY`` if the group has no copies from the home cluster that it obeys.
    version: int
    accounts_version: int

    def decode_shards(self) -> GroupShardState | None:
        """Returns the cluster's shards, or None if it has none. Don't modify them: they are cached."""
        return _decode_shards(self.held, self.restored_revision) if self.held else None


TableUpdater = Callable[[Callable[[ShardOwnerTable], ShardOwnerTable], float], Awaitable[ShardOwnerTable]]
"""Applies a function to the home cluster's current table, until a deadline, and returns the result."""


class ShardAdminHost(Protocol):
    """What the administration of shards needs of this node. The members are those of ``Database``."""

    @property
    def service(self) -> NodeInterface: ...

    @property
    def sharding(self) -> ShardLocator: ...

    @property
    def accounts(self) -> AccountStore: ...

    @property
    def group_transport(self) -> GroupTransport | None: ...

    async def admit_shard_import(self, adds_bytes: int, deadline: float) -> None: ...


class GroupRpcHandler:
    """The group of this node. Use its methods through ``call``, which waits for a barrier first."""

    def __init__(self, host: ShardAdminHost, machine: KvMachine, change_table: TableUpdater) -> None:
        self._host = host
        self._change_table = change_table
        self._machine = machine

    async def call(self, method: str, *arguments: Any, deadline: float) -> Any:
        """Calls a method by name. Also raises ``BadRequest`` for an unknown method or wrong arguments."""
        found = _RPC_METHODS.get(method)
        if found is None:
            raise BadRequest(f"unknown method {method!r}")

        # These two methods need no barrier, because the log orders them.
        if method not in ("steps", "freeze"):
            await self._host.service.read_barrier(deadline)
        try:
            return await found(self, *arguments, deadline=deadline)
        except (copying.ShardNotFrozenError, copying.ShardPinnedError, CompactedError) as error:
            raise InvalidMoveStep(str(error)) from None
        except (TypeError, ValueError) as error:
            raise BadRequest(f"{method}: {error}") from None

    async def state(self, *, deadline: float) -> GroupState:
        """Returns the group's addresses and shards, and the versions of its copies."""
        service = self._host.service
        shards = self._machine.shards
        copy = self._get_home_table_copy()
        members = service.status()["members"]
        return GroupState(
            service.cluster_id,
            tuple(url for member in members if (url := service.client_url(member))),
            b"" if shards is None else shards.encode(),
            self._machine.store.restored_revision,
            NO_COPY if copy is None else copy.version,
            NO_COPY if copy is None else copy.accounts_version,
        )

    async def table(self, *, deadline: float) -> bytes:
        """Returns the group's copy of the home cluster's table, or b"" if it has none."""
        table = self._host.sharding.table
        return b"" if table is None else table.encode()

    async def is_empty(self, *, deadline: float) -> bool:
        """Returns whether the group has neither keys nor leases."""
        has_keys = next(self._machine.store.rows(FIRST_KEY, None), None) is not None
        return not (has_keys or self._machine.leases.list_page(MIN_ID - 1, 1))

    async def steps(self, home: str, encoded: Sequence[bytes], /, *, deadline: float) -> list[str]:
        """Applies steps that the incarnation ``home`` sends. Returns for each why it was rejected, or "".

        Raises ``QuotaExceeded`` or ``DiskFull``, and applies no step, if there is no room for their rows.
        """
        steps = [decode_step(each) for each in encoded]
        if adds_bytes := sum(step.added_bytes for step in steps if isinstance(step, Import)):
            await self._host.admit_shard_import(adds_bytes, deadline)
        proposed = [self._host.service.propose(encode(FromHome(home, step)), deadline) for step in steps]
        results = await asyncio.gather(*proposed, return_exceptions=True)
        for result in results:
            if isinstance(result, BaseException) and not isinstance(result, InvalidMoveStep):
                raise result
        return [result.detail if isinstance(result, InvalidMoveStep) else "" for result in results]

    # -- moves: see ``state_machine.engine.copying`` ------------------------------------------------------------------

    async def rows(self, shards: Sequence[int], after: bytes, /, *, deadline: float) -> copying.ShardChunk:
        return copying.read_rows(self._machine, frozenset(shards), after)

    async def pinned(self, shards: Sequence[int], /, *, deadline: float) -> list[int]:
        return sorted(set(shards).intersection(await self.pins(deadline=deadline)))

    async def pins(self, *, deadline: float) -> dict[int, PinnedShard]:
        """Return the pinned shards by number. 0.3.0 lacks this method."""
        shards: dict[int, PinnedShard] = {}
        await TimeSlicer().collect(collect_pins(self._machine, shards))
        return shards

    async def changes(
        self, shards: Sequence[int], since: Sequence[int], /, *, deadline: float
    ) -> copying.ShardChunk:
        return copying.read_changes(self._machine, frozenset(shards), since)

    async def freeze(
        self,
        home: str,
        lot: Sequence[tuple[int, int]],
        since: Sequence[int],
        copied_ms: int,
        /,
        *,
        deadline: float,
    ) -> tuple[copying.ShardChunk, copying.ShardMetadataPage]:
        """Stops serving the shards in ``lot``, which has pairs of a shard and the epoch of its move.

        Returns the first results of ``changes`` and ``rest``. Raises ``InvalidMoveStep`` if another group may serve
        one of the shards.
        """
        await self.steps(home, [encode(Freeze(*each)) for each in lot], deadline=deadline)
        shards = frozenset(shard for shard, _ in lot)
        rest = copying.read_metadata_page(self._machine, dict(lot), copied_ms)
        return copying.read_changes(self._machine, shards, since), rest

    async def rest(
        self, lot: Sequence[tuple[int, int]], copied_ms: int, after: Sequence[Any], /, *, deadline: float
    ) -> copying.ShardMetadataPage:
        return copying.read_metadata_page(self._machine, dict(lot), copied_ms, after)

    async def left(
        self, shards: Sequence[int], after: bytes, /, *, deadline: float
    ) -> tuple[dict[int, list[bytes]], bytes | None]:
        return copying.read_leftover_keys(self._machine, frozenset(shards), after)

    # -- copies of what the home cluster has ----------------------------------------------------------------

    async def accounts(self, *, deadline: float) -> tuple[int, list[tuple[bytes, bytes]]]:
        """The version of the users, roles and tokens, and all their rows."""
        store = self._machine.store
        rows = {key: item.value for key, item in _read_account_rows(store)}

        # If a root token is what requires credentials, the row may not be written yet.
        if self._host.accounts.auth_required:
            rows[AUTH_REQUIRED_KEY] = b""
        return store.mod_revision(CHANGE_MARKER_KEY), list(rows.items())

    async def accounts_version(self, *, deadline: float) -> int:
        return self._machine.store.mod_revision(CHANGE_MARKER_KEY)

    async def keep(
        self, table: bytes, accounts: Sequence[tuple[bytes, bytes]] | None, /, *, deadline: float
    ) -> None:
        """Stores the home cluster's table and accounts, where they are newer than this group's copies.

        ``accounts`` may be None. Otherwise this returns when the group's nodes have applied them. Raises
        ``InvalidMoveStep`` if the group obeys another home cluster.
        """
        while not await self._try_store_table_and_accounts(ShardOwnerTable.decode(table), accounts, deadline):
            pass
        if accounts is not None:
            await self._host.accounts.wait_for_propagation(deadline)

    async def _try_store_table_and_accounts(
        self, table: ShardOwnerTable, accounts: Sequence[tuple[bytes, bytes]] | None, deadline: float
    ) -> bool:
        """Makes one attempt of ``keep``. Returns False if another change came in between.

        ``accounts`` are at the version ``table.accounts_version``.
        """
        store = self._machine.store
        shards = self._machine.shards
        known = self._get_home_table_copy()
        if shards is None or shards.membership.home != table.home_incarnation:
            raise InvalidMoveStep("this cluster obeys another home cluster")
        version = NO_COPY if known is None else known.accounts_version
        changes: list[Put | Delete] = []
        if accounts is not None and table.accounts_version > version:
            changes = _diff_accounts(store, accounts)
            version = table.accounts_version
        newest = table if known is None or table.version > known.version else known
        newest = newest._replace(accounts_version=version)
        if newest == known:
            return True

        # Each command applies only if the table and the accounts are as the previous command left them. So
        # two copies that arrive together aren't mixed.
        revisions = {key: store.mod_revision(key) for key in (TABLE_KEY, CHANGE_MARKER_KEY)}
        commands: list[list[Put | Delete]] = [
            [*page, Put(CHANGE_MARKER_KEY, b"")] for page in _batch_changes(changes)
        ]
        commands.append([Put(TABLE_KEY, newest.encode())])
        for then in commands:
            unchanged = [
                Compare(key, CompareTarget.MOD_REVISION, CompareOperator.EQUAL, at)
                for key, at in revisions.items()
            ]
            result = await self._host.service.propose(encode(Txn(unchanged, then, [])), deadline)
            if not result.succeeded:
                return False
            revisions[CHANGE_MARKER_KEY] = result.revision
        return True

    def _get_home_table_copy(self) -> ShardOwnerTable | None:
        """The table, if it is from the home cluster that this group obeys."""
        table = self._host.sharding.table
        shards = self._machine.shards
        is_current = (
            table is not None and shards is not None and table.home_incarnation == shards.membership.home
        )
        return table if is_current else None

    async def fence(self, incarnation: str, /, *, deadline: float) -> None:
        """Stop serving for good, if this is the ``incarnation`` that was replaced."""
        if incarnation == self._host.service.cluster_id:
            await self.steps("", [encode(Fence())], deadline=deadline)
            logger.error("Group was replaced by a restored one, and serves no client. Stop its nodes")

    async def report(
        self, incarnation: str, home: str, urls: Sequence[str], /, *, deadline: float
    ) -> GroupStatus:
        """Takes another group's report of its addresses and its home cluster. Returns that group's status.

        Only the home cluster can tell that the group was removed, and records its addresses.
        """
        sharding = self._host.sharding
        table = self._get_home_table_copy()

        # A group that is newer than all backups is in neither list. Other groups have its shards now.
        if (
            table is not None
            and not table.find_group_name(incarnation)
            and {incarnation, home} & set(table.fenced)
        ):
            return GroupStatus.REPLACED
        sharding.require_member()
        if table is None or not sharding.is_home:
            return GroupStatus.MEMBER
        if table.find_group_name(incarnation) is None:
            return GroupStatus.REMOVED
        await self._change_table(lambda now: now.with_group_urls(incarnation, urls), deadline)
        return GroupStatus.MEMBER


def _make_rpc_stub(
    method: Callable[Concatenate[GroupRpcHandler, P], Awaitable[T]],
    read_result: Callable[[Any], T] | None = None,
) -> Callable[Concatenate[GroupClient, P], Coroutine[Any, Any, T]]:
    """Returns a method of ``GroupClient`` that has the signature of ``method``, and calls it in the group.

    ``read_result`` restores the classes of the result, which arrives as plain lists and numbers.
    """

    async def call(client: GroupClient, /, *arguments: P.args, **options: P.kwargs) -> T:
        deadline = cast(float, options["deadline"])
        result = await client._api.call(method.__name__, *arguments, deadline=deadline)
        return cast(T, result) if read_result is None else read_result(result)

    return call


def _decode_pins_result(result: Any) -> dict[int, PinnedShard]:
    return {shard: PinnedShard._make(fields) for shard, fields in result.items()}


def _decode_freeze_result(result: Any) -> tuple[copying.ShardChunk, copying.ShardMetadataPage]:
    changes, rest = result
    return copying.ShardChunk._make(changes), copying.ShardMetadataPage._make(rest)


class GroupClient:
    """Calls the methods of ``GroupRpcHandler`` in any group. They raise ``RaftkvError``.

    In another group's results, plain tuples arrive as lists.
    """

    def __init__(self, api: GroupRpcChannel) -> None:
        self._api = api

    state = _make_rpc_stub(GroupRpcHandler.state, GroupState._make)
    table = _make_rpc_stub(GroupRpcHandler.table)
    is_empty = _make_rpc_stub(GroupRpcHandler.is_empty)
    steps = _make_rpc_stub(GroupRpcHandler.steps)
    pinned = _make_rpc_stub(GroupRpcHandler.pinned)
    pins = _make_rpc_stub(GroupRpcHandler.pins, _decode_pins_result)
    rows = _make_rpc_stub(GroupRpcHandler.rows, copying.ShardChunk._make)
    changes = _make_rpc_stub(GroupRpcHandler.changes, copying.ShardChunk._make)
    freeze = _make_rpc_stub(GroupRpcHandler.freeze, _decode_freeze_result)
    rest = _make_rpc_stub(GroupRpcHandler.rest, copying.ShardMetadataPage._make)
    left = _make_rpc_stub(GroupRpcHandler.left)
    accounts = _make_rpc_stub(GroupRpcHandler.accounts)
    accounts_version = _make_rpc_stub(GroupRpcHandler.accounts_version)
    keep = _make_rpc_stub(GroupRpcHandler.keep)
    report = _make_rpc_stub(GroupRpcHandler.report, GroupStatus)
    fence = _make_rpc_stub(GroupRpcHandler.fence)


# A group answers exactly the calls that a client can make.
_RPC_METHODS = {
    name: getattr(GroupRpcHandler, name) for name in vars(GroupClient) if not name.startswith("_")
}


def _read_account_rows(store: Store) -> Sequence[tuple[bytes, Item]]:
    return store.read_page(ACCOUNTS_PREFIX, prefix_end(ACCOUNTS_PREFIX), len(store) or 1).items


def _diff_accounts(store: Store, accounts: Iterable[tuple[bytes, bytes]]) -> list[Put | Delete]:
    """The changes that turn this group's accounts into ``accounts``."""
    new = {
        key: value for key, value in accounts if key.startswith(ACCOUNTS_PREFIX) and key != CHANGE_MARKER_KEY
    }
    old = {key: item.value for key, item in _read_account_rows(store) if key != CHANGE_MARKER_KEY}
    deleted = [Delete(key) for key in old if key not in new]
    return [*deleted, *(Put(key, value) for key, value in new.items() if old.get(key) != value)]


def _batch_changes(changes: Iterable[Put | Delete]) -> Iterator[list[Put | Delete]]:
    page: list[Put | Delete] = []
    size_bytes = 0
    for change in changes:
        page.append(change)
        size_bytes += len(encode(change))
        if len(page) == _MAX_CHANGES_PER_COMMAND or size_bytes >= _MAX_BYTES_PER_COMMAND:
            yield page
            page = []
            size_bytes = 0
    if page:
        yield page


def unpack_call(data: bytes) -> tuple[str, list[Any]]:
    """Decodes a call into its method and arguments. Raises ``BadRequest``."""
    try:
        method, *arguments = msgpack.unpackb(data, strict_map_key=False)
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise BadRequest(f"not a call: {error}") from None
    return str(method), arguments
