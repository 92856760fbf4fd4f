"""Where the keys of a sharded store are. A store with a single group has no table, and pays nothing for this.

The group's own log decides what it serves (``state_machine/engine/shards.py``). The table says which group to ask for
the rest.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple, Protocol

from raftkv.database.sharding.shard_load import ShardLoadTracker
from raftkv.database.types import GroupRpcChannel
from raftkv.errors import (
    CrossShard,
    GroupNotInStore,
    Outcome,
    RaftkvError,
    RevisionCompacted,
    ShardMoved,
    TimedOut,
)
from raftkv.state_machine.commands.commands import Batch, BatchableCommand, KeepAlive, Revoke, UserCommand
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.engine.sharding.owners import TABLE_KEY, GroupIdentity, ShardOwnerTable
from raftkv.state_machine.engine.shards import (
    GroupShardState,
    GroupStatus,
    MultipleShardsError,
    shard_of_range,
)
from raftkv.state_machine.store.locks import shard_of_row
from raftkv.state_machine.store.ring import shard_of_key

# A response that has begun by its deadline gets this much longer for its body.
_BODY_GRACE_S = 1.0


class GroupResponse(NamedTuple):
    """A response from a node of another group. Read or close it, unless it has an ``error``.

    ``headers`` have lower-case names. Iterating ``chunks`` may raise ``RaftkvError``. ``error`` is the error
    that the body describes.
    """

    status: int
    headers: Mapping[str, str]
    chunks: AsyncIterator[bytes]
    close: Callable[[], None]
    error: RaftkvError | None = None

    async def read(self, deadline: float) -> bytes:
        """Returns the whole body, and closes the response. Raises ``RaftkvError``."""
        try:
            async with asyncio.timeout_at(deadline + _BODY_GRACE_S):
                return b"".join([piece async for piece in self.chunks])
        except TimeoutError:
            raise TimedOut("another group's response did not end in time", outcome=Outcome.UNKNOWN) from None
        finally:
            self.close()


class ForwardedRequest(NamedTuple):
    """A request for another group.

    ``path`` includes the query, but not ``timeout`` and ``wait``, which depend on when the request is sent.
    """

    method: str
    path: str
    headers: Mapping[str, str]
    body: bytes
    # Whether applying the request twice does no harm.
    is_idempotent: bool = False
    # This is when the request's ``wait`` ends. The time after that is its ``timeout``.
    wait_until: float | None = None

    def remaining_wait_s(self, now_s: float) -> float:
        """Returns what is left of the request's ``wait``."""
        return 0.0 if self.wait_until is None else max(0.0, self.wait_until - now_s)


class ShardLayout(NamedTuple):
    """Which rows this group lists. A list read while the layout changed may have too many or too few."""

    # This is ``GroupShardState.serving``, or empty if the store has no shards.
    serving: bytes
    hides_rows: bool


class GroupTransport(Protocol):
    """Connections to the nodes of other groups."""

    # This returns the identity of this node's group. The node's ``Database`` sets it.
    get_local_identity: Callable[[], GroupIdentity]
    # This limits streams and other requests that wait, because each keeps a connection open.
    max_waiting: int

    def has_credentials(self) -> bool:
        """Returns whether this node can prove that it is a node, with a certificate or a root token."""
        ...

    def connect(self, urls: Sequence[str], identity: GroupIdentity | None) -> GroupRpcChannel:
        """Returns the group at ``urls``. Only a cluster with ``identity`` may answer, or any if it
        is None.
        """
        ...

    async def send(
        self, urls: Sequence[str], identity: GroupIdentity | None, request: ForwardedRequest, deadline: float
    ) -> GroupResponse:
        """Sends a request to one of a group's nodes, and returns the response.

        Raises a ``RaftkvError`` if no node answers. Its outcome is ``not_applied`` if no node can have
        applied the request.
        """
        ...

    async def close(self) -> None: ...


class _GroupStateClient(Protocol):
    """The part of ``get_group_clients.GroupClient`` that ``find_unresponsive_groups`` needs."""

    def state(self, *, deadline: float) -> Awaitable[object]: ...


class ShardLocator:
    """What this node knows of the groups."""

    def __init__(self, machine: KvMachine, cluster_id: str = "") -> None:
        self._machine = machine
        self._cluster_id = cluster_id
        self._store = machine.store
        # This returns the groups by name. By default, none can be reached.
        self.get_group_clients: Callable[[], Mapping[str, _GroupStateClient]] = dict
        # This is the row that ``_table`` was decoded from.
        self._table_row: bytes | None = None
        self._table: ShardOwnerTable | None = None
        self.load_tracker = ShardLoadTracker(machine.store)

    @property
    def shards(self) -> GroupShardState | None:
        """This group's shards, or None if this node knows of no other groups.

        On a lagging node, None may be outdated: check again after a barrier or a write.
        """
        return self._machine.shards

    @property
    def table(self) -> ShardOwnerTable | None:
        """This node's copy of the table, with its version."""
        row = self._store.get_row(TABLE_KEY)
        if row is not self._table_row:
            self._table_row = row
            self._table = None
            if (item := self._store.get(TABLE_KEY)) is not None:
                table = ShardOwnerTable.decode(item.value)
                self._table = table._replace(version=table.version or item.mod_revision)
        return self._table

    @property
    def is_home(self) -> bool:
        """Whether this group keeps the table."""
        table = self.table
        shards = self.shards
        return table is not None and shards is not None and table.home == shards.group

    @property
    def identity(self) -> GroupIdentity:
        """The identity of this group."""
        if self.shards is None:
            return GroupIdentity("", "", self._cluster_id)
        own = self.shards.membership
        return GroupIdentity(own.store_id, own.group_id, self._cluster_id)

    @property
    def layout(self) -> ShardLayout:
        return ShardLayout(
            b"" if self.shards is None else self.shards.serving, self.make_hidden_key_filter() is not None
        )

    @property
    def has_store_accounts(self) -> bool:
        """Whether the users and tokens that this group has are its store's. Only members get changes."""
        shards = self.shards
        if shards is None or shards.is_member:
            return True
        return self.is_home and shards.membership.status is GroupStatus.WAITING

    @property
    def has_left_store(self) -> bool:
        """Whether this group was removed or replaced."""
        shards = self.shards
        return shards is not None and shards.membership.status in (GroupStatus.REMOVED, GroupStatus.REPLACED)

    def has_group(self, cluster_id: str) -> bool:
        """Returns whether ``cluster_id`` is a group of the store, or was one until it was restored."""
        table = self.table
        return table is not None and (
            table.find_group_name(cluster_id) is not None or cluster_id in table.fenced
        )

    def require_member(self) -> None:
        """Raises ``GroupNotInStore`` unless this group answers clients."""
        shards = self.shards
        if shards is not None and not shards.is_member:
            extra: dict[str, object] = {"group_status": shards.membership.status.name.lower()}
            raise GroupNotInStore(shards.non_member_reason(), retry_after_ms=1000, extra=extra)

    def check_sender(self, sender: GroupIdentity) -> None:
        """Raises ``GroupNotInStore`` unless both this group and ``sender`` are members of the same store."""
        self.require_member()
        table = self.table
        name = None if table is None else table.find_group_name(sender.incarnation)
        if table is None or name is None or table.group_identity(name) != sender:
            detail = "the group that forwarded the request is not part of this store. Use another group"
            raise GroupNotInStore(detail, retry_after_ms=1000)

    async def find_unresponsive_groups(self, deadline: float) -> list[str]:
        """Returns the names of the groups that don't answer a linearizable read by the deadline."""
        groups = dict(self.get_group_clients())
        calls = (group.state(deadline=deadline) for group in groups.values())
        answers = await asyncio.gather(*calls, return_exceptions=True)
        return [name for name, answer in zip(groups, answers, strict=True) if isinstance(answer, Exception)]

    # -- checks: each raises ``ShardMoved`` if another group serves the keys ---------------------------------

    def require_local_shard(self, shard: int | None) -> None:
        """Checks that this group serves ``shard``. None stands for rows that aren't clients' data."""
        shards = self.shards
        if shards is not None and shard is not None and not shards.serving[shard]:
            raise self.make_moved_error(shard)

    def admit_key_request(self, key: bytes) -> None:
        """Check and count a request for one key."""
        shards = self._machine.shards
        shard = shard_of_key(key) if key[:1] != b"\0" else shard_of_row(key)
        if shards is None or shard is None:
            return
        if not shards.serving[shard]:
            raise self.make_moved_error(shard)
        self.load_tracker.request_counts[shard] += 1

    def spans_groups(self, start: bytes, end: bytes | None) -> bool:
        """Whether the keys of a range may be in several groups. Raises ``ShardMoved``."""
        if self.shards is None:
            return False
        try:
            self.require_local_shard(shard_of_range(start, end))
        except MultipleShardsError:
            return True
        return False

    def require_local_range(self, start: bytes, end: bytes | None) -> int | None:
        """Checks a range, and returns its shard, or None without shards. Also raises ``CrossShard``."""
        shard = None if self.shards is None else _require_single_shard(start, end)
        self.require_local_shard(shard)
        return shard

    def admit_command(self, command: UserCommand) -> None:
        """Check and count a command. Raises ``CrossShard``, too."""
        if self.shards is None:
            return

        # Each operation of a batch is checked when it is applied.
        if isinstance(command, Batch):
            self._count_batch(self.shards, command.commands)
        elif (shard := self.require_local_command(command)) is not None:
            self.load_tracker.request_counts[shard] += 1

    def require_local_command(self, command: UserCommand) -> int | None:
        """Check that all of a command is for one shard of this group, and return that shard; None if it has
        none. Raises ``CrossShard``, too.
        """
        if self.shards is None:
            return None
        try:
            shard = self.shards.shard_of_command(command)
        except MultipleShardsError as error:
            raise CrossShard(str(error)) from None
        if shard is None and isinstance(command, KeepAlive | Revoke) and not self.is_home:
            raise ShardMoved(
                f"lease {command.lease} is older than the shards: only the home cluster has those"
            )
        self.require_local_shard(shard)
        return shard

    def _count_batch(self, shards: GroupShardState, commands: Sequence[BatchableCommand]) -> None:
        """Counts the commands of a batch, which are all for one shard."""
        with suppress(MultipleShardsError, IndexError):
            shard = shards.shard_of_command(commands[0])
            self.load_tracker.request_counts[shard or 0] += len(commands)

    def require_local_watch_key(self, key: bytes, since: int) -> None:
        """Check a key whose changes after the revision ``since`` are waited for. The error has ``since``."""
        try:
            self.require_local_range(key, key + b"\0")
        except ShardMoved as error:
            error.extra["since"] = since
            raise

    def require_local_lease(self, lease: int) -> None:
        if self.shards is not None:
            self.require_local_shard(self.shards.shard_of_lease(lease))

    def make_moved_error(self, shard: int) -> ShardMoved:
        shards = self.shards
        assert shards is not None
        error = ShardMoved(shards.not_served_reason(shard), retry_after_ms=10)
        error.shard = shard
        return error

    def to_local_revision(self, start: bytes, end: bytes | None, revision: int) -> int:
        """What ``revision`` of a range means in this group: before a move, its shard had other numbers.
        Raises ``RevisionCompacted`` if it is too old.
        """
        if self.shards is None or not revision:
            return revision
        shard = self.require_local_range(start, end)
        found = revision if shard is None else self.shards.translate_revision(shard, revision)
        if found is None:
            oldest = self.shards.local_shards[shard or 0].arrival_revision
            detail = (
                f"revision {revision} is from before the shard moved; the oldest that can be read is {oldest}"
            )
            raise RevisionCompacted(detail, extra={"oldest": oldest})
        return found

    def shard_arrival_revision(self, start: bytes, end: bytes | None) -> int:
        """Returns the revision at which a range's shard came to this group, or 0 if it was always here."""
        shard = None if self.shards is None else _require_single_shard(start, end)
        return 0 if self.shards is None or shard is None else self.shards.local_shards[shard].arrival_revision

    def make_ownership_check(self, start: bytes, end: bytes | None) -> Callable[[], None]:
        """A function that raises ``ShardMoved`` once the shard of a range has left, even if it is back."""
        if self.shards is None:
            return self._require_unsharded
        shard = _require_single_shard(start, end)
        came_at = self.shard_arrival_revision(start, end)

        def check() -> None:
            self.require_local_shard(shard)
            if shard is not None and came_at != self.shard_arrival_revision(start, end):
                raise self.make_moved_error(shard)

        return check

    def _require_unsharded(self) -> None:
        if self.shards is not None:
            raise ShardMoved("the store was sharded during this read: repeat it", retry_after_ms=10)

    def shard_departure_revision(self, start: bytes, end: bytes | None) -> int | None:
        """Returns the revision at which a range's shard left this group: None if it is here, 0 if unknown."""
        shard = None if self.shards is None else _require_single_shard(start, end)
        if self.shards is None or shard is None or self.shards.serving[shard]:
            return None
        return self.shards.local_shards[shard].frozen_revision

    def make_hidden_key_filter(self) -> Callable[[bytes], bool] | None:
        """Returns a test for keys that are here only because their shard is moving, or None if there are
        none.
        """
        shards = self.shards
        if shards is None or not any(
            (each.has_rows or each.last_chunk) and not serves
            for each, serves in zip(shards.local_shards, shards.serving, strict=True)
        ):
            return None
        serving = shards.serving

        def is_hidden(key: bytes) -> bool:
            shard = shard_of_row(key)
            return shard is not None and not serving[shard]

        return is_hidden


def _require_single_shard(start: bytes, end: bytes | None) -> int | None:
    """Returns ``shard_of_range``, but raises ``CrossShard`` if the range has several shards."""
    try:
        return shard_of_range(start, end)
    except MultipleShardsError as error:
        raise CrossShard(str(error)) from None
