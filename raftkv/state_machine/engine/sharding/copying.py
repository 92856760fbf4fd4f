"""Reads the content of shards in the group that they leave, in pieces that ``moves`` can import.

First all rows are read, while the group still serves them and they change. Then the changes since are read,
until few are left. Each row is sent as it is when it is read, and a later piece has it again if it changes.
When the shards are frozen, the *rest* follows: the state that isn't stored in rows.

A piece becomes an entry of the target's log, so it ends at ``CHUNK_BYTES``, whatever it contains. Only its
last row or result can exceed that, and has already fitted into an entry before.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from raftkv.state_machine.commands.steps import MAX_SWEEP_ITEMS, MovedLease, MovedRow
from raftkv.state_machine.engine.shards import ShardStage
from raftkv.state_machine.engine.state import MachineState
from raftkv.state_machine.idempotency.keys import RETENTION_MS
from raftkv.state_machine.idempotency.numbered_keys import pack_client
from raftkv.state_machine.store.lease import MAX_TIME_MS, PAUSED_MS
from raftkv.state_machine.store.locks import shard_of_row
from raftkv.state_machine.store.row import format_stored_key, unpack_lease_id, unpack_mod_revision

CHUNK_BYTES = 256 << 10
# A piece visits at most this many rows or changes, which takes about a millisecond.
_MAX_VISITED = 2_000
# One sweep deletes rows up to this size. Freeing them takes a millisecond or two.
_MAX_SWEEP_BYTES = 16 << 20
# The size of a page of the rest. Each page sorts all idempotency keys, so there should be few pages.
_PAGE_BYTES = 4 << 20
# A lease or an idempotency key counts as this size, besides its result, because it takes time, too.
_ITEM_BYTES = 200
_LEASES, _IDEMPOTENCY_KEYS, _CLIENTS = range(3)


class ShardChunk(NamedTuple):
    """Some rows of the moving shards, and the leases of these rows, both by shard.

    ``revision`` and ``time_ms`` are the store's when the rows were read. ``then`` says where the next piece
    begins. ``is_last`` means that there is nothing more to read for now.
    """

    rows: dict[int, list[MovedRow]]
    leases: dict[int, list[MovedLease]]
    revision: int
    time_ms: int
    next_cursor: Any
    is_last: bool


class ShardMetadataPage(NamedTuple):
    """A page of the shards' state that isn't stored in rows.

    Each of ``chunks`` has a shard, and its leases, idempotency keys and clients as ``moves`` imports them.
    ``then`` says where the next page begins, and is None on the last page. ``frozen`` has, for each shard,
    the revision and the cluster time at which it was frozen.
    """

    chunks: list[tuple[int, list[Any], list[Any], list[Any]]]
    next_cursor: Any
    frozen: dict[int, tuple[int, int]]
    next_lease: int


class ShardNotFrozenError(Exception):
    """A shard's last changes can't be copied yet."""


class ShardPinnedError(Exception):
    """A shard can't move, because of a key that is attached to a lease which is older than the shards."""


def read_rows(state: MachineState, shards: Collection[int], after: bytes) -> ShardChunk:
    """Reads a piece of the shards' rows from the key ``after`` on.

    Even an empty piece may not be the last.
    """
    found: list[tuple[bytes, bytes | None]] = []
    size_bytes = 0
    for visited, (key, row) in enumerate(state.store.rows(after, None)):
        if visited == _MAX_VISITED or size_bytes >= CHUNK_BYTES:
            return _build_chunk(state, found, key, is_last=False)
        if shard_of_row(key) in shards:
            found.append((key, row))
            size_bytes += len(key) + len(row)
    return _build_chunk(state, found, None, is_last=True)


def read_changes(state: MachineState, shards: Collection[int], since: Sequence[int]) -> ShardChunk:
    """Reads a piece of the keys that have changed, with their current rows. Raises ``CompactedError``.

    ``since`` is a revision, and the number of changes of the next revision that are already copied: one
    revision may be too large for a piece.
    """
    changed: dict[bytes, bytes | None] = {}
    (complete, done), size_bytes = since, 0
    for visited, (revision, key, _, _) in enumerate(state.store.history.changes_since(complete, done)):
        if revision != complete + 1:
            complete = revision - 1
            done = 0
        if visited == _MAX_VISITED or size_bytes >= CHUNK_BYTES:
            return _build_chunk(state, changed.items(), (complete, done), is_last=False)
        done += 1
        if key not in changed and shard_of_row(key) in shards:
            row = state.store.get_row(key)
            # A row that has changed again is sent with its later change.
            if row is None or unpack_mod_revision(row) <= revision:
                changed[key] = row
                size_bytes += len(key) + len(row or b"")
    return _build_chunk(state, changed.items(), (state.store.revision, 0), is_last=True)


def read_leftover_keys(
    state: MachineState, shards: Collection[int], after: bytes
) -> tuple[dict[int, list[bytes]], bytes | None]:
    """Returns the leftover keys of shards that have left this group, by shard, and the key to continue at."""
    found: dict[int, list[bytes]] = {}
    keys_bytes = rows_bytes = 0
    for visited, (key, row) in enumerate(state.store.rows(after, None), 1):
        if (shard := shard_of_row(key)) in shards:
            assert shard is not None
            found.setdefault(shard, []).append(key)
            keys_bytes = keys_bytes + len(key)
            rows_bytes = rows_bytes + len(row)
        if visited == MAX_SWEEP_ITEMS or keys_bytes >= CHUNK_BYTES or rows_bytes >= _MAX_SWEEP_BYTES:
            return found, key + b"\0"
    return found, None


def read_metadata_page(
    state: MachineState, shards: Mapping[int, int], copied_ms: int, after: Sequence[Any] = ()
) -> ShardMetadataPage:
    """Reads a page of the state that isn't stored in rows, or may be outdated in the copied pieces.

    ``shards`` maps each shard to the epoch of its move. ``copied_ms`` is the time when the first rows were
    read. ``after`` is the ``then`` of the previous page. Raises ``ShardNotFrozenError`` if anything may still change.
    """
    assert state.shards is not None
    held = {shard: state.shards.local_shards[shard] for shard in shards}
    if any((each.stage, each.epoch) != (ShardStage.FROZEN, shards[shard]) for shard, each in held.items()):
        raise ShardNotFrozenError("the source still serves it, or takes part in another move")
    frozen = {shard: (each.frozen_revision, each.frozen_ms) for shard, each in held.items()}
    pieces: list[tuple[int, list[Any], list[Any], list[Any]]] = []
    # For each shard, the lists of its last piece.
    filling: dict[int, tuple[list[Any], list[Any], list[Any]]] = {}
    room_bytes = dict.fromkeys(shards, 0)
    page_bytes = 0
    for place, shard, values, size_bytes in _iter_metadata(state, list(shards), copied_ms, tuple(after)):
        if page_bytes >= _PAGE_BYTES:
            return ShardMetadataPage(pieces, place, frozen, state.leases.next_id)
        if room_bytes[shard] <= 0:
            filling[shard], room_bytes[shard] = ([], [], []), CHUNK_BYTES
            pieces.append((shard, *filling[shard]))
        filling[shard][place[0]].append(values)
        room_bytes[shard] -= _ITEM_BYTES + size_bytes
        page_bytes += _ITEM_BYTES + size_bytes
    return ShardMetadataPage(pieces, None, frozen, state.leases.next_id)


def _iter_metadata(
    state: MachineState, shards: Sequence[int], copied_ms: int, start: tuple[Any, ...]
) -> Iterator[tuple[tuple[Any, ...], int, Sequence[Any], int]]:
    """Yields the items from the position ``start`` on, each with its position, shard, values and size.

    Positions are in the same order on all nodes, whatever other shards do meanwhile.
    """
    wanted = dict.fromkeys(shards)
    for shard in sorted(shard for shard in shards if (_LEASES, shard) >= start[:2]):
        for lease in state.leases.list_by_shard(shard):
            if (place := (_LEASES, shard, lease)) >= start:
                _, ttl_ms, expires_ms, _ = values = _export_lease(state, lease)
                # A renewal changes no row, so a lease that was renewed during the copy must be sent again.
                is_renewed = expires_ms - ttl_ms >= copied_ms
                if is_renewed or not state.store.count_leased_keys(lease):
                    yield place, shard, values, 0
    results = [
        (name, first, stored)
        for name, stored in state.idempotency_keys.export_rows()
        if (first := stored.first_matching_shard(wanted)) is not None and (_IDEMPOTENCY_KEYS, name) >= start
    ]
    for name, shard, (time_ms, fingerprint, result) in sorted(results):
        if (age_ms := state.time_ms - time_ms) < RETENTION_MS:
            yield (
                (_IDEMPOTENCY_KEYS, name),
                shard,
                (name, age_ms, fingerprint, result),
                len(name) + len(result),
            )
    for row in sorted(
        row for row in state.numbered_keys.export_rows() if (_CLIENTS, row.client) >= start[:2]
    ):
        # A client doesn't belong to one shard. It is sent even without results, because its entry tells which
        # of its writes are settled.
        kept = sorted(each for each in row.results if each[1].first_matching_shard(wanted) is not None)
        for at, seq in enumerate([seq for seq, _ in kept] or [0]):
            if (_CLIENTS, row.client, seq) >= start or not kept:
                packed = pack_client(row._replace(results=tuple(kept[at : at + 1])))
                yield (_CLIENTS, row.client, seq), shards[0], packed, len(packed[-1])


def _build_chunk(
    state: MachineState, found: Iterable[tuple[bytes, bytes | None]], then: Any, *, is_last: bool
) -> ShardChunk:
    rows: dict[int, list[MovedRow]] = {}
    used: dict[int, set[int]] = {}
    first = _first_sharded_lease_id(state)
    for key, row in found:
        shard = shard_of_row(key)
        assert shard is not None
        rows.setdefault(shard, []).append((key, row))
        if row is not None and (lease := unpack_lease_id(row)):
            if lease < first:
                raise ShardPinnedError(
                    f"{format_stored_key(key)!r} is attached to lease {lease}, which is older than the shards"
                )
            used.setdefault(shard, set()).add(lease)
    leased = {
        shard: [_export_lease(state, lease) for lease in sorted(leases)] for shard, leases in used.items()
    }
    return ShardChunk(rows, leased, state.store.revision, state.time_ms, then, is_last)


def _first_sharded_lease_id(state: MachineState) -> int:
    assert state.shards is not None
    return state.shards.first_lease


def _export_lease(state: MachineState, lease: int) -> MovedLease:
    """Returns a lease's id, TTL, expiry and origin. The expiry is as if its shard had never been frozen."""
    row = state.leases.get(lease)
    assert row is not None
    assert state.shards is not None
    expires_ms = row.expires_ms
    if expires_ms > MAX_TIME_MS:
        expires_ms += state.shards.local_shards[state.leases.shard_of_lease(lease)].frozen_ms - PAUSED_MS
    return lease, row.ttl_ms, max(0, expires_ms), row.origin
