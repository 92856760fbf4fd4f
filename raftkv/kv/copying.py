"""Reads the content of shards in the group that they leave, in pieces that ``moves`` can import.

First all rows are read, while the group serves and they change. Then what has changed since, until little is
left. Each row is sent as it is when it is read: a later piece has it again if it changes.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import islice, takewhile
from typing import Any, NamedTuple

from raftkv.kv.client_tokens import pack_client
from raftkv.kv.moves import MAX_SWEPT
from raftkv.kv.places import shard_of_row
from raftkv.kv.row import lease_of
from raftkv.kv.shards import Stage
from raftkv.kv.state import State

_VISITED = 2_000  # rows or changes per piece: about a millisecond
_PIECE_BYTES = 256 << 10
_SWEPT_BYTES = 16 << 20  # freeing them takes a millisecond or two


class Piece(NamedTuple):
    """``rows``: flat ``[key, row | None ...]`` by shard. ``leases``: their leases, ``[id, ttl_ms, own ...]``.
    ``revision``: the store's. ``then``: where the next piece begins; None: this is the last.
    """

    rows: dict[int, list[Any]]
    leases: dict[int, list[Any]]
    revision: int
    then: Any


class NotFrozen(Exception):
    """A shard's last changes can't be copied yet."""


class Pinned(Exception):
    """A shard can't move, because of a key that is attached to a lease which is older than the shards."""


def read_rows(state: State, shards: Collection[int], after: bytes) -> Piece:
    """Rows after the key ``after``. There may be none, and others later."""
    found: list[tuple[bytes, bytes | None]] = []
    size_bytes = 0
    key: bytes | None = None
    for key, row in islice(state.store.rows(after, None), _VISITED):
        if shard_of_row(key) in shards:
            found.append((key, row))
            size_bytes += len(row)
            if size_bytes >= _PIECE_BYTES:
                break
    else:
        if key is None or next(state.store.rows(key + b"\0", None), None) is None:
            return _piece(state, found, None)
    return _piece(state, found, key + b"\0")


def pinned(state: State) -> Iterator[int | None]:
    """The shards that can't move yet (see ``Pinned``), repeatedly. The state may change meanwhile."""
    first = _first(state)
    for lease, _ in takewhile(lambda each: each[0] < first, state.leases.rows()):
        yield None  # the caller may pause, even if none of them has keys
        yield from map(shard_of_row, state.store.leased(lease))


def read_changes(state: State, shards: Collection[int], since: int) -> Piece:
    """The keys that have changed after the revision ``since``, as they are now. Raises ``Compacted``."""
    changed: dict[bytes, None] = {}
    then, size_bytes = since, 0
    for visited, (revision, key, _, row) in enumerate(state.store.changes_since(since)):
        if revision != then and (visited >= _VISITED or size_bytes >= _PIECE_BYTES):
            break
        then = revision
        if shard_of_row(key) in shards:
            changed[key] = None
            size_bytes += len(row or b"")
    else:
        then = state.store.revision
    rows = [(key, state.store.row(key)) for key in changed]
    return _piece(state, rows, None if then == state.store.revision else then)


def read_left(
    state: State, shards: Collection[int], after: bytes
) -> tuple[dict[int, list[bytes]], bytes | None]:
    """Keys that are left in a group which their shards have left, by shard, and where to continue."""
    found: dict[int, list[bytes]] = {}
    size_bytes = 0
    for visited, (key, row) in enumerate(state.store.rows(after, None), 1):
        if (shard := shard_of_row(key)) in shards:
            assert shard is not None
            found.setdefault(shard, []).append(key)
            size_bytes += len(row)
        if visited == MAX_SWEPT or size_bytes >= _SWEPT_BYTES:
            return found, key + b"\0"
    return found, None


def read_rest(state: State, shards: Mapping[int, int]) -> dict[str, Any]:
    """What isn't in rows: idempotency keys with their results, and leases without keys. ``shards``: with the
    epochs of their moves. Raises ``NotFrozen`` if anything may still change.
    """
    assert state.shards is not None
    held = {shard: state.shards.held[shard] for shard in shards}
    if any((each.stage, each.epoch) != (Stage.FROZEN, shards[shard]) for shard, each in held.items()):
        raise NotFrozen("the source still serves it, or takes part in another move")
    tokens: dict[int, list[Any]] = {shard: [] for shard in shards}
    for token, (_, fingerprint, result) in state.tokens.rows():
        # One that is older than the shards has no mark. It may belong to any of them, so the first brings it.
        shard = fingerprint[-1] if fingerprint[_FINGERPRINT_BYTES:] else next(iter(shards))
        if shard in tokens:
            tokens[shard] += (token, fingerprint, result)
    clients: list[Any] = []
    for row in state.client_tokens.rows():
        kept = tuple(
            (seq, outcome)
            for seq, outcome in row.outcomes
            if not outcome.fingerprint[_FINGERPRINT_BYTES:] or outcome.fingerprint[-1] in shards
        )
        clients += pack_client(row._replace(outcomes=kept))
    keys = state.store.keys_by_lease
    leases = {shard: _lease_rows(state, state.leases.without_keys(shard, keys)) for shard in shards}
    return {
        "tokens": tokens,
        "clients": clients,
        "leases": leases,
        "next_lease": state.leases.next_id,
        "left_at": {shard: each.left_at for shard, each in held.items()},
    }


_FINGERPRINT_BYTES = 16  # of a command, before its shard


def _piece(state: State, found: Iterable[tuple[bytes, bytes | None]], then: Any) -> Piece:
    rows: dict[int, list[Any]] = {}
    used: dict[int, set[int]] = {}
    first = _first(state)
    for key, row in found:
        shard = shard_of_row(key)
        assert shard is not None
        rows.setdefault(shard, []).extend((key, row))
        if row is not None and (lease := lease_of(row)):
            if lease < first:
                raise Pinned(f"{key!r} is attached to lease {lease}, which is older than the shards")
            used.setdefault(shard, set()).add(lease)
    leased = {shard: _lease_rows(state, sorted(leases)) for shard, leases in used.items()}
    return Piece(rows, leased, state.store.revision, then)


def _first(state: State) -> int:
    assert state.shards is not None
    return state.shards.first_lease


def _lease_rows(state: State, leases: Iterable[int]) -> list[Any]:
    known = ((lease, state.leases.get(lease)) for lease in leases)
    return [value for lease, row in known if row is not None for value in (lease, row.ttl_ms, row.own)]
