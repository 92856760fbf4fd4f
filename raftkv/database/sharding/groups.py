"""The RPCs between the groups (Raft clusters) of a sharded store, for shard moves and administration.

The home cluster uses them to move shards, and to distribute the table of shard owners and the accounts.
``GroupClient`` makes the calls, and ``GroupRpcHandler`` serves them.

The other group may run an earlier release, so the order of arguments and result fields must not change.
"""

import asyncio
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Iterator, Sequence
from contextlib import contextmanager
from functools import lru_cache
from typing import Any, Concatenate, Literal, NamedTuple, Protocol, cast

import msgpack

from raftkv.archive.archive import Archive
from raftkv.base.batches import split_into_batches
from raftkv.base.logs import get_logger
from raftkv.database.auth.accounts import AUTH_REQUIRED_KEY, CHANGE_MARKER_KEY, AccountStore
from raftkv.database.auth.guard import recheck_before_write
from raftkv.database.large_requests import TimeSlicer
from raftkv.database.node_interface import NodeInterface
from raftkv.database.sharding.locator import GroupTransport, MoverStatus, ShardLocator
from raftkv.database.types import GroupRpcChannel
from raftkv.database.write_admission import WriteAdmission
from raftkv.errors import BadRequest, InvalidMoveStep, NoQuorum, UpgradeUnfinished
from raftkv.state_machine.commands.commands import ErasePrefix, ShardingCommand, decode_sharding_step, encode
from raftkv.state_machine.commands.operations import Compare, CompareOperator, CompareTarget, Delete, Put, Txn
from raftkv.state_machine.commands.steps import FenceGroup, FreezeShard, ImportShardChunk
from raftkv.state_machine.engine.erasure import USER_PREFIX, list_owned_ranges
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.engine.sharding import copying
from raftkv.state_machine.engine.sharding.owners import OWNER_TABLE_KEY, ShardOwnerTable
from raftkv.state_machine.engine.sharding.pins import ShardPinSummary, collect_pins
from raftkv.state_machine.engine.sharding.state import GroupMembershipStatus, GroupShardState
from raftkv.state_machine.store.history import CompactedError
from raftkv.state_machine.store.lease import MIN_ID
from raftkv.state_machine.store.row import ACCOUNTS_PREFIX, FIRST_CLIENT_KEY, Item
from raftkv.state_machine.store.store import Store, prefix_end

logger = get_logger(__name__)


# The version that a group reports if it has no copy of the table or accounts.
NO_COPY_VERSION = -1

# Account changes are written in batches, because the state machine limits the work per command.
_MAX_CHANGES_PER_COMMAND = 100
_MAX_BYTES_PER_COMMAND = 256 << 10

_NO_HOME_CLUSTER = ""


# Cached because ``ShardMover`` polls each group's state every second, and that state seldom changes.
_decode_shards = lru_cache(maxsize=32)(GroupShardState.decode)


class GroupStateResponse(NamedTuple):
    """A cluster's response to ``GroupClient.get_state``."""

    cluster_id: str
    urls: Sequence[str]
    # The state of the group's shards (``GroupShardState.encode``), or b"" if the cluster isn't sharded.
    encoded_shard_state: bytes
    # The revision at which the cluster started after its last restore from a backup, or 0.
    restored_revision: int
    # The version of the group's copy of its current home cluster's shard table, or ``NO_COPY_VERSION``.
    table_version: int
    # The same for its copy of the accounts.
    accounts_version: int

    def decode_shards(self) -> GroupShardState | None:
        """Return the shard state, or None if unsharded. The result is cached, so don't modify it."""
        return (
            _decode_shards(self.encoded_shard_state, self.restored_revision)
            if self.encoded_shard_state
            else None
        )


_FreezeResult = tuple[copying.ShardRowChunk, copying.ShardMetadataPage, copying.ShardResultPage]

TableUpdater = Callable[[Callable[[ShardOwnerTable], ShardOwnerTable], float], Awaitable[ShardOwnerTable]]
"""``(change, deadline)``: apply ``change`` to the home cluster's current table, and return the result."""


class ShardAdminDatabaseProtocol(Protocol):
    """The subset of ``Database`` that shard administration needs."""

    @property
    def node_interface(self) -> NodeInterface: ...

    @property
    def sharding(self) -> ShardLocator: ...

    @property
    def accounts(self) -> AccountStore: ...

    @property
    def group_transport(self) -> GroupTransport | None: ...

    @property
    def admission(self) -> WriteAdmission: ...

    @property
    def archive(self) -> Archive | None: ...


class GroupRpcHandler:
    """Serves RPCs for the local group. Invoke them through ``call``, which adds a read barrier if needed."""

    def __init__(
        self, host: ShardAdminDatabaseProtocol, machine: KvMachine, update_table: TableUpdater
    ) -> None:
        self._host = host
        self._update_table = update_table
        self._machine = machine
        self._received_bytes_by_upload: dict[str, int] = {}

    async def call(self, method: str, *arguments: Any, deadline: float) -> Any:
        """Call a method by its wire name. Raises ``BadRequest`` for an unknown name or invalid arguments."""
        handler = _RPC_METHODS.get(method)
        if handler is None:
            raise BadRequest(f"unknown method {method!r}")

        if handler not in _METHODS_WITHOUT_READ_BARRIER:
            await self._host.node_interface.read_barrier(deadline)
        try:
            return await handler(self, *arguments, deadline=deadline)
        except (copying.ShardNotFrozenError, copying.ShardPinnedByLeaseError, CompactedError) as error:
            raise InvalidMoveStep(str(error)) from None
        except (TypeError, ValueError) as error:
            raise BadRequest(f"{method}: {error}") from None

    @contextmanager
    def track_upload(self, upload_id: str) -> Iterator[Callable[[int], None]]:
        """Yield a function that records how many bytes of a call have arrived, for ``get_received_bytes``."""

        def record_progress(received_bytes: int) -> None:
            self._received_bytes_by_upload[upload_id] = received_bytes

        try:
            yield record_progress
        finally:
            self._received_bytes_by_upload.pop(upload_id, None)

    async def get_received_bytes(self, upload_id: str, /, *, deadline: float) -> int:
        """Return how much of a running call this node has received, or 0."""
        return self._received_bytes_by_upload.get(upload_id, 0)

    async def get_mover_status(self, may_relay: bool, /, *, deadline: float) -> MoverStatus:
        """Return what fails on the home cluster's leader.

        With ``may_relay``, a follower asks its leader. Raises ``NoQuorum`` if that isn't possible.
        """
        if (status := self._host.sharding.get_local_mover_status()) is not None:
            return status
        node = self._host.node_interface
        transport = self._host.group_transport
        leader_url = None if node.leader is None else node.client_url(node.leader)
        if not may_relay or transport is None or not leader_url:
            raise NoQuorum("this node doesn't lead the home cluster")
        leader = GroupClient(transport.connect([leader_url], self._host.sharding.identity))
        return await leader.get_mover_status(False, deadline=deadline)

    async def get_state(self, *, deadline: float) -> GroupStateResponse:
        """Return the group's addresses and shard state, and the versions of its table and accounts."""
        node_interface = self._host.node_interface
        shard_state = self._machine.shards
        table = self._get_home_table_copy()
        members = node_interface.status()["members"]
        return GroupStateResponse(
            cluster_id=node_interface.cluster_id,
            urls=tuple(url for member in members if (url := node_interface.client_url(member))),
            encoded_shard_state=b"" if shard_state is None else shard_state.encode(),
            restored_revision=self._machine.store.restored_revision,
            table_version=NO_COPY_VERSION if table is None else table.version,
            accounts_version=NO_COPY_VERSION if table is None else table.accounts_version,
        )

    async def get_shard_table(self, *, deadline: float) -> bytes:
        """Return the group's copy of the home cluster's table, or b"" if it has none."""
        table = self._host.sharding.table
        return b"" if table is None else table.encode()

    async def is_empty(self, *, deadline: float) -> bool:
        """Return whether the group has neither client keys nor leases."""
        first_row = next(self._machine.store.iter_rows(FIRST_CLIENT_KEY, None), None)
        if first_row is not None:
            return False
        before_first_lease_id = MIN_ID - 1
        return not self._machine.leases.list_page(after=before_first_lease_id, limit=1)

    async def apply_steps(
        self, home_cluster_id: str, encoded_steps: Sequence[bytes], /, *, deadline: float
    ) -> list[str]:
        """Apply sharding steps that the home cluster has sent.

        Return each step's rejection reason, or "" if it was applied. If the imported rows don't fit, raise
        ``QuotaExceeded`` or ``DiskFull`` without applying any step.
        """
        steps = [decode_sharding_step(data) for data in encoded_steps]
        if import_bytes := sum(step.added_bytes for step in steps if isinstance(step, ImportShardChunk)):
            await self._host.admission.admit_shard_import(import_bytes, deadline)
        await recheck_before_write(deadline)
        proposals = [
            self._host.node_interface.propose(encode(ShardingCommand(home_cluster_id, step)), deadline)
            for step in steps
        ]
        results = await asyncio.gather(*proposals, return_exceptions=True)
        for result in results:
            if isinstance(result, BaseException) and not isinstance(result, InvalidMoveStep):
                raise result
        return [result.detail if isinstance(result, InvalidMoveStep) else "" for result in results]

    # -- shard moves: see ``state_machine.engine.sharding.copying`` ----------------------------------------

    async def get_feature_level(self, *, deadline: float) -> int:
        """Return the group's feature level."""
        return self._machine.feature_level

    def _check_target_level(self, target_level: int) -> None:
        """Raise ``UpgradeUnfinished`` if a move's target may be unable to read or continue this group's data.

        The source checks this itself, because its level can rise during a move.
        """
        if target_level < self._machine.feature_level:
            raise UpgradeUnfinished(
                f"the shard's group has reached feature level {self._machine.feature_level}: upgrade all "
                "members of the target group. The move then continues"
            )

    async def read_rows(
        self, shards: Sequence[int], after: bytes, target_level: int, /, *, deadline: float
    ) -> copying.ShardRowChunk:
        """Return the next chunk of the shards' keys, values and metadata, from the cursor ``after``."""
        self._check_target_level(target_level)
        return copying.read_rows(self._machine, frozenset(shards), after)

    async def list_pinned_shards(self, shards: Sequence[int], /, *, deadline: float) -> list[int]:
        """Return the numbers of the pinned shards among ``shards``.

        A shard is *pinned*, and can't move, while it has keys attached to leases that predate sharding.
        """
        return sorted(set(shards).intersection(await self.get_pin_details(deadline=deadline)))

    async def get_pin_details(self, *, deadline: float) -> dict[int, ShardPinSummary]:
        """Return the details of all pinned shards, by number."""
        pins_by_shard: dict[int, ShardPinSummary] = {}
        # ``collect_pins`` fills in the dict. The slicer lets other tasks run during a long scan.
        await TimeSlicer().collect(collect_pins(self._machine, pins_by_shard))
        return pins_by_shard

    async def read_changes(
        self, shards: Sequence[int], since: Sequence[int], /, *, deadline: float
    ) -> copying.ShardRowChunk:
        """Return the next chunk of changes to the shards, from the cursor ``since``."""
        return copying.read_changed_rows(self._machine, frozenset(shards), since)

    async def read_results(
        self, shards: Sequence[int], after: copying.ResultCursor, are_frozen: bool, /, *, deadline: float
    ) -> copying.ShardResultPage:
        """Return the next page of the shards' idempotency keys."""
        return copying.read_result_page(self._machine, shards, after, are_frozen=are_frozen)

    async def freeze_shards(
        self,
        home_cluster_id: str,
        shard_epochs: Sequence[tuple[int, int]],
        since: Sequence[int],
        copy_started_at_ms: int,
        level_and_cursor: tuple[int, copying.ResultCursor],
        /,
        *,
        deadline: float,
    ) -> _FreezeResult:
        """Stop serving the shards in ``shard_epochs``, a list of (shard, sequence number of its move).

        To save round trips, return the first results of ``read_changes`` (from the cursor ``since``),
        ``read_shard_metadata`` and ``read_results``. ``level_and_cursor`` has the target's feature level,
        and the cursor for ``read_results``.

        Raises ``InvalidMoveStep`` if another group might be serving one of the shards.
        """
        target_level, result_cursor = level_and_cursor
        self._check_target_level(target_level)
        await self.apply_steps(
            home_cluster_id,
            [encode(FreezeShard(*shard_epoch)) for shard_epoch in shard_epochs],
            deadline=deadline,
        )
        shards = frozenset(shard for shard, _ in shard_epochs)
        # This raises if a shard isn't frozen, so the steps' results need no check.
        metadata = await self.read_shard_metadata(
            shard_epochs, copy_started_at_ms, (), target_level, False, deadline=deadline
        )
        changes = copying.read_changed_rows(self._machine, shards, since)
        results = copying.read_result_page(self._machine, sorted(shards), result_cursor, are_frozen=True)
        return changes, metadata, results

    async def read_shard_metadata(
        self,
        shard_epochs: Sequence[tuple[int, int]],
        copy_started_at_ms: int,
        after: Sequence[Any],
        target_level: int,
        _with_results: Literal[False],
        /,
        *,
        deadline: float,
    ) -> copying.ShardMetadataPage:
        """Return the next page of the frozen shards' metadata: their leases and client sessions.

        ``copy_started_at_ms`` is this group's cluster time when the first rows were read, and ``after`` is
        the previous page's cursor. Nodes of 0.11.0 send and require ``_with_results``.
        """
        self._check_target_level(target_level)
        return copying.read_metadata_page(self._machine, dict(shard_epochs), copy_started_at_ms, after)

    async def list_leftover_keys(
        self, shards: Sequence[int], after: bytes, /, *, deadline: float
    ) -> tuple[dict[int, list[bytes]], bytes | None]:
        """Return a page of the keys that finished or aborted moves of ``shards`` left behind, by shard.

        Also return the next page's cursor, or None on the last page.
        """
        return copying.read_keys_to_delete(self._machine, frozenset(shards), after)

    # -- erasure: see ``database/erasure.py`` --------------------------------------------------------------

    async def count_owned_keys(self, prefix: str, /, *, deadline: float) -> int:
        """Return how many of this group's stored keys belong to a name prefix."""
        return sum(self._machine.store.count(*bounds) for bounds in list_owned_ranges(prefix))

    async def erase_prefix(self, prefix: str, may_finish: bool, /, *, deadline: float) -> tuple[int, bool]:
        """Apply one ``ErasePrefix``. Return the number of deleted keys, and whether more steps are needed."""
        if (archive := self._host.archive) is not None:
            # Keep pace with the archive, or others' reads of the history would wait for all the deletions.
            await archive.flush_unless_stalled()
        await recheck_before_write(deadline)
        result = await self._host.node_interface.propose(encode(ErasePrefix(prefix, may_finish)), deadline)
        return result.deleted, result.more

    # -- copies of the home cluster's table and accounts ---------------------------------------------------

    async def get_accounts(self, *, deadline: float) -> tuple[int, list[tuple[bytes, bytes]]]:
        """Return the version of the accounts (users, roles and tokens), and all their (key, value) pairs."""
        store = self._machine.store
        values = {key: item.value for key, item in _read_account_items(store)}

        # If authentication is required because of a root token, this key may not have been written yet.
        if self._host.accounts.auth_required:
            values[AUTH_REQUIRED_KEY] = b""
        return store.get_mod_revision(CHANGE_MARKER_KEY), list(values.items())

    async def get_accounts_version(self, *, deadline: float) -> int:
        """Return the version of the accounts: the revision of a marker key that every change rewrites."""
        return self._machine.store.get_mod_revision(CHANGE_MARKER_KEY)

    async def store_table_and_accounts(
        self, table: bytes, accounts: Sequence[tuple[bytes, bytes]] | None, /, *, deadline: float
    ) -> None:
        """Store the home cluster's table and accounts, each only if it is newer than this group's copy.

        If ``accounts`` is given, wait up to two seconds for the group's other nodes to apply them. Raises
        ``InvalidMoveStep`` if the group follows another home cluster.
        """
        is_stored = False
        while not is_stored:
            is_stored = await self._try_store_table_and_accounts(
                ShardOwnerTable.decode(table), accounts, deadline
            )
        if accounts is not None:
            await self._host.accounts.wait_for_propagation(deadline)

    async def _try_store_table_and_accounts(
        self, table: ShardOwnerTable, accounts: Sequence[tuple[bytes, bytes]] | None, deadline: float
    ) -> bool:
        """Make one attempt to store the copies. Return False on a conflict with a concurrent change.

        ``accounts`` are at the version ``table.accounts_version``.
        """
        store = self._machine.store
        shard_state = self._machine.shards
        local_table = self._get_home_table_copy()
        if shard_state is None or shard_state.membership.home_cluster_id != table.home_cluster_id:
            raise InvalidMoveStep("this cluster follows another home cluster")
        accounts_version = NO_COPY_VERSION if local_table is None else local_table.accounts_version
        changes: list[Put | Delete] = []
        if accounts is not None and table.accounts_version > accounts_version:
            changes = _diff_accounts(store, accounts)
            accounts_version = table.accounts_version
        newest_table = table if local_table is None or table.version > local_table.version else local_table
        newest_table = newest_table._replace(accounts_version=accounts_version)
        if newest_table == local_table:
            return True
        return await self._try_write_copies(newest_table, changes, deadline)

    async def _try_write_copies(
        self, table: ShardOwnerTable, account_changes: Iterable[Put | Delete], deadline: float
    ) -> bool:
        """Write the account changes in batches, then the table. Return False if another writer intervenes.

        Each command applies only if the table and accounts are as the previous command left them, so that two
        copies that arrive concurrently aren't mixed.
        """
        store = self._machine.store
        expected_revisions = {
            key: store.get_mod_revision(key) for key in (OWNER_TABLE_KEY, CHANGE_MARKER_KEY)
        }
        batches = split_into_batches(
            account_changes,
            lambda change: len(encode(change)),
            _MAX_CHANGES_PER_COMMAND,
            _MAX_BYTES_PER_COMMAND,
        )
        commands: list[list[Put | Delete]] = [[*batch, Put(CHANGE_MARKER_KEY, b"")] for batch in batches]
        commands.append([Put(OWNER_TABLE_KEY, table.encode())])
        # Check only once, because the first command may enable authentication.
        await recheck_before_write(deadline)
        for operations in commands:
            conditions = [
                Compare(key, CompareTarget.MOD_REVISION, CompareOperator.EQUAL, revision)
                for key, revision in expected_revisions.items()
            ]
            result = await self._host.node_interface.propose(
                encode(Txn(conditions, operations, [])), deadline
            )
            if not result.succeeded:
                return False
            expected_revisions[CHANGE_MARKER_KEY] = result.revision
        return True

    def _get_home_table_copy(self) -> ShardOwnerTable | None:
        """Return the local copy of the table, or None unless it is from this group's current home cluster."""
        table = self._host.sharding.table
        shard_state = self._machine.shards
        is_current = (
            table is not None
            and shard_state is not None
            and table.home_cluster_id == shard_state.membership.home_cluster_id
        )
        return table if is_current else None

    async def fence_cluster(self, replaced_cluster_id: str, /, *, deadline: float) -> None:
        """Permanently stop serving if ``replaced_cluster_id`` is this cluster's id."""
        if replaced_cluster_id == self._host.node_interface.cluster_id:
            # Any cluster may send a ``FenceGroup`` step.
            await self.apply_steps(_NO_HOME_CLUSTER, [encode(FenceGroup())], deadline=deadline)
            logger.error("Group was replaced by a restored one, and no longer serves clients. Stop its nodes")

    async def announce_group(
        self, cluster_id: str, home_cluster_id: str, urls: Sequence[str], /, *, deadline: float
    ) -> GroupMembershipStatus:
        """Handle another group's periodic announcement of its ids and addresses, and return its status."""
        sharding = self._host.sharding
        table = self._get_home_table_copy()

        # Any group can tell from its copy of the table that the sender was replaced by a restored cluster.
        if table is not None and not table.find_group_name(cluster_id):
            was_replaced = cluster_id in table.fenced_cluster_ids
            # An unknown group that follows a replaced home cluster was added after the backups from which the
            # store was restored, so other groups now own its shards.
            follows_replaced_home = home_cluster_id in table.fenced_cluster_ids
            if was_replaced or follows_replaced_home:
                return GroupMembershipStatus.REPLACED
        sharding.require_store_membership()

        # Only the home cluster can tell that the sender was removed, and only it records addresses.
        if table is None or not sharding.is_home_cluster:
            return GroupMembershipStatus.MEMBER
        if table.find_group_name(cluster_id) is None:
            return GroupMembershipStatus.REMOVED
        await self._update_table(lambda current: current.with_group_urls(cluster_id, urls), deadline)
        return GroupMembershipStatus.MEMBER


# The callable methods, by wire name. These names are part of the protocol: never change them.
_RPC_METHODS: dict[str, Callable[..., Awaitable[Any]]] = {
    "state": GroupRpcHandler.get_state,
    "table": GroupRpcHandler.get_shard_table,
    "is_empty": GroupRpcHandler.is_empty,
    "steps": GroupRpcHandler.apply_steps,
    "pinned": GroupRpcHandler.list_pinned_shards,
    "pins": GroupRpcHandler.get_pin_details,
    "rows": GroupRpcHandler.read_rows,
    "changes": GroupRpcHandler.read_changes,
    "level": GroupRpcHandler.get_feature_level,
    "results": GroupRpcHandler.read_results,
    "freeze": GroupRpcHandler.freeze_shards,
    "rest": GroupRpcHandler.read_shard_metadata,
    "left": GroupRpcHandler.list_leftover_keys,
    "owned": GroupRpcHandler.count_owned_keys,
    "erase": GroupRpcHandler.erase_prefix,
    "accounts": GroupRpcHandler.get_accounts,
    "accounts_version": GroupRpcHandler.get_accounts_version,
    "keep": GroupRpcHandler.store_table_and_accounts,
    "report": GroupRpcHandler.announce_group,
    "fence": GroupRpcHandler.fence_cluster,
    "received": GroupRpcHandler.get_received_bytes,
    "mover_status": GroupRpcHandler.get_mover_status,
}
_WIRE_NAMES = {method: name for name, method in _RPC_METHODS.items()}
_METHODS_WITHOUT_READ_BARRIER = (
    # These go through the log.
    GroupRpcHandler.apply_steps,
    GroupRpcHandler.freeze_shards,
    GroupRpcHandler.erase_prefix,
    # These read no replicated state.
    GroupRpcHandler.get_received_bytes,
    GroupRpcHandler.get_mover_status,
)
_WRITING_METHODS = (
    GroupRpcHandler.apply_steps,
    GroupRpcHandler.freeze_shards,
    GroupRpcHandler.erase_prefix,
    GroupRpcHandler.store_table_and_accounts,
    GroupRpcHandler.announce_group,
    GroupRpcHandler.fence_cluster,
)


def _make_rpc_stub[**P, T](
    method: Callable[Concatenate[GroupRpcHandler, P], Awaitable[T]],
    decode_result: Callable[[Any], T] | None = None,
) -> Callable[Concatenate[GroupClient, P], Coroutine[Any, Any, T]]:
    """Create a ``GroupClient`` method that has the signature of ``method`` and calls it over RPC.

    ``decode_result`` restores the types of the result, which arrives as plain lists and numbers.
    """
    wire_name = _WIRE_NAMES[method]

    async def call(client: GroupClient, /, *arguments: P.args, **options: P.kwargs) -> T:
        deadline = cast(float, options["deadline"])
        if method in _WRITING_METHODS:
            # The call has this node's credentials, so the other group can't check the user.
            await recheck_before_write(deadline)
        result = await client._channel.call(wire_name, *arguments, deadline=deadline)
        return cast(T, result) if decode_result is None else decode_result(result)

    return call


def _decode_pins_result(result: Any) -> dict[int, ShardPinSummary]:
    return {shard: ShardPinSummary._make(fields) for shard, fields in result.items()}


def _decode_freeze_result(result: Any) -> _FreezeResult:
    changes, metadata, results = result
    return (
        copying.ShardRowChunk._make(changes),
        copying.ShardMetadataPage._make(metadata),
        copying.ShardResultPage._make(results),
    )


class GroupClient:
    """RPC client for the ``GroupRpcHandler`` of any group. All methods can raise ``RaftkvError``.

    In results from a remote group, plain tuples arrive as lists.
    """

    def __init__(self, channel: GroupRpcChannel) -> None:
        self._channel = channel

    get_state = _make_rpc_stub(GroupRpcHandler.get_state, GroupStateResponse._make)
    get_shard_table = _make_rpc_stub(GroupRpcHandler.get_shard_table)
    is_empty = _make_rpc_stub(GroupRpcHandler.is_empty)
    apply_steps = _make_rpc_stub(GroupRpcHandler.apply_steps)
    list_pinned_shards = _make_rpc_stub(GroupRpcHandler.list_pinned_shards)
    get_pin_details = _make_rpc_stub(GroupRpcHandler.get_pin_details, _decode_pins_result)
    read_rows = _make_rpc_stub(GroupRpcHandler.read_rows, copying.ShardRowChunk._make)
    read_changes = _make_rpc_stub(GroupRpcHandler.read_changes, copying.ShardRowChunk._make)
    get_feature_level = _make_rpc_stub(GroupRpcHandler.get_feature_level)
    read_results = _make_rpc_stub(GroupRpcHandler.read_results, copying.ShardResultPage._make)
    freeze_shards = _make_rpc_stub(GroupRpcHandler.freeze_shards, _decode_freeze_result)
    read_shard_metadata = _make_rpc_stub(GroupRpcHandler.read_shard_metadata, copying.ShardMetadataPage._make)
    list_leftover_keys = _make_rpc_stub(GroupRpcHandler.list_leftover_keys)
    count_owned_keys = _make_rpc_stub(GroupRpcHandler.count_owned_keys)
    erase_prefix = _make_rpc_stub(GroupRpcHandler.erase_prefix)
    get_accounts = _make_rpc_stub(GroupRpcHandler.get_accounts)
    get_accounts_version = _make_rpc_stub(GroupRpcHandler.get_accounts_version)
    store_table_and_accounts = _make_rpc_stub(GroupRpcHandler.store_table_and_accounts)
    announce_group = _make_rpc_stub(GroupRpcHandler.announce_group, GroupMembershipStatus)
    get_received_bytes = _make_rpc_stub(GroupRpcHandler.get_received_bytes)
    get_mover_status = _make_rpc_stub(GroupRpcHandler.get_mover_status, MoverStatus._make)
    fence_cluster = _make_rpc_stub(GroupRpcHandler.fence_cluster)


def _read_account_items(store: Store) -> Sequence[tuple[bytes, Item]]:
    limit = len(store) or 1  # Large enough for a single page.
    return store.read_page(ACCOUNTS_PREFIX, prefix_end(ACCOUNTS_PREFIX), limit).items


def _diff_accounts(store: Store, accounts: Iterable[tuple[bytes, bytes]]) -> list[Put | Delete]:
    """Return the changes that make this group's accounts equal to ``accounts``."""
    new = {
        key: value for key, value in accounts if key.startswith(ACCOUNTS_PREFIX) and key != CHANGE_MARKER_KEY
    }
    old = {key: item.value for key, item in _read_account_items(store) if key != CHANGE_MARKER_KEY}
    # If this group has missed a user's deletion, it repeats that, so that the idempotency keys go too.
    deleted = [
        Delete(key) for key, value in old.items() if key not in new or _is_new_user(key, value, new[key])
    ]
    return [*deleted, *(Put(key, value) for key, value in new.items() if old.get(key) != value)]


def _is_new_user(key: bytes, old_row: bytes, new_row: bytes) -> bool:
    """Return whether two rows of one account belong to different users of the same name."""
    if old_row == new_row or not key.startswith(USER_PREFIX):
        return False
    return bool(msgpack.unpackb(old_row).get("serial") != msgpack.unpackb(new_row).get("serial"))


def decode_rpc_request(data: bytes) -> tuple[str, list[Any]]:
    """Decode an RPC request into its method name and arguments. Raises ``BadRequest``."""
    try:
        method, *arguments = msgpack.unpackb(data, strict_map_key=False)
    except (ValueError, TypeError, msgpack.UnpackException) as error:
        raise BadRequest(f"malformed RPC request: {error}") from None
    return str(method), arguments
