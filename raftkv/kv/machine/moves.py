"""Executes the steps of moves (``shards``) on the state machine: what is copied, and what is left behind.

A shard's rows keep their revisions, so entity tags and fencing tokens stay valid. The target's revision rises
to the source's, so a key's revision never decreases. Leases stand still while they can't be renewed, and
continue in the target with the time that they had left. Idempotency keys keep their age.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

from raftkv.kv.commands.idempotency_numbers import ClientRow, unpack_client
from raftkv.kv.commands.results import Done, Malformed, Reason, Rejected, Result
from raftkv.kv.commands.stored_result import StoredResult
from raftkv.kv.machine import affiliation
from raftkv.kv.machine.shards import STATE_KEY, Shards, Stage, Step, advance
from raftkv.kv.machine.state import State
from raftkv.kv.store.claims import shard_of_row
from raftkv.kv.store.lease import HELD_MS, MAX_OWN_ID, MAX_TTL_MS, Lease
from raftkv.kv.store.ring import SHARDS
from raftkv.kv.store.row import check_row, lease_of

MAX_SWEPT = 1_000  # keys or leases in one SWEEP
_MAX_TIME_MS = 1 << 48  # 9,000 years
_PIECES_OF_A_COPY = 1 << 32
_MAX_REVISION = 1 << 62  # NB: later ones couldn't be stored, and no node could start again


def execute(state: State, home: str, step: int, arguments: Sequence[Any]) -> Result:
    """Execute ``[SHARDS, home, step, *arguments]``. A step that isn't possible any more is rejected:
    WRONG_STEP.
    """
    result: Result
    try:
        match arguments:
            case _ if step in affiliation.STEPS:
                why = affiliation.execute(state, home, Step(step), arguments)
                result = _wrong(state, why) if why else Done(state.store.revision)
            case [int(shard), int(epoch), *rest] if 0 <= shard < SHARDS and epoch > 0:
                is_obeyed = state.shards is not None and state.shards.obeys(home)
                result = (
                    _advance(state, Step(step), shard, epoch, rest)
                    if is_obeyed
                    else _wrong(state, "this cluster is no member of a store with that home cluster")
                )
            case _:
                result = Malformed("not a step of a move")
    except (ValueError, TypeError, OverflowError) as error:
        return Malformed(f"not a step of a move: {error}")
    if isinstance(result, Done) and state.shards is not None:
        state.store.put(STATE_KEY, state.shards.encode(), None)
        return Done(state.store.revision)
    return result


def piece_number(copy: int, count: int) -> int:
    """The number of the piece ``count``, from 1 on. ``copy``, below 2**30, tells it from those of other
    movers: their pieces have the rows of other moments, and must not be mixed.
    """
    return copy * _PIECES_OF_A_COPY + count


def added_bytes(step: Sequence[Any]) -> int:
    """The size of the keys and rows that ``[step, *arguments]`` stores. Raises ValueError or TypeError."""
    match step:
        case [Step.IMPORT, _, _, _, _, [*flat], *_]:
            return sum(len(key) + len(row) for key, row in _in_groups(flat, 2) if row is not None)
        case _:
            return 0


def load(state: State) -> None:
    """Read ``state.shards`` from the store, after a snapshot was installed."""
    item = state.store.get(STATE_KEY)
    state.shards = None if item is None else Shards.decode(item.value, state.store.restored_revision)
    if state.shards is not None:
        state.leases.first_sharded = state.shards.first_lease
        if not state.shards.is_member:
            state.leases.hold_all()


def _advance(state: State, step: Step, shard: int, epoch: int, rest: Sequence[Any]) -> Result:
    shards = state.shards
    assert shards is not None
    held = shards.held[shard]
    if step is Step.IMPORT:
        return _import(state, shard, epoch, rest)
    if step is Step.SWEEP:
        return _sweep(state, shard, epoch, rest)
    if step is Step.ACTIVATE:
        pieces, left_at, left_ms, next_lease = rest
        _check_numbers([left_ms], _MAX_TIME_MS)
        _check_numbers([left_at], _MAX_REVISION)
        _check_numbers([next_lease], MAX_OWN_ID)
        if pieces != held.pieces:
            return _wrong(state, f"shard {shard} has piece {held.pieces} as its last, not {pieces}")
    after = advance(held, step, epoch)
    if after is None:
        return _wrong(
            state, f"shard {shard} is {held.stage.name} in move {held.epoch}: no {step.name} in {epoch}"
        )
    if step is Step.ACTIVATE:
        state.store.revision = max(state.store.revision, left_at)
        state.leases.next_id = max(state.leases.next_id, next_lease)
        after = after._replace(left_at=left_at, since=state.store.revision)
        state.leases.resume(shard, state.time_ms - left_ms)  # their ends are times of the source
    elif step is Step.FREEZE:
        after = after._replace(frozen_at=state.store.revision, frozen_ms=state.time_ms)
        state.leases.hold(shard, state.time_ms)
    elif step is Step.THAW:
        state.leases.resume(shard, state.time_ms)
    shards.put(shard, after)
    return Done(state.store.revision)


def _import(state: State, shard: int, epoch: int, rest: Sequence[Any]) -> Result:
    """``rest``: the ``piece_number``, the source's revision, rows ``[key, row | nil ...]``, leases
    ``[id, ttl_ms, expires_ms, origin ...]`` by the source's time, idempotency keys
    ``[token, age_ms, fingerprint, result ...]``, and those of clients (``pack_client``).

    The first piece after all rows has nil instead of them. Leases without keys come only from then on.
    """
    number, revision, flat, leases, tokens, clients = rest
    assert state.shards is not None
    held = state.shards.held[shard]
    _check_numbers([number], _MAX_REVISION)
    is_next = number == held.pieces + 1 if held.pieces else number % _PIECES_OF_A_COPY == 1
    if held.stage is not Stage.STAGING or held.epoch != epoch or held.has_rows or not is_next:
        return _wrong(state, f"shard {shard} doesn't expect piece {number} of move {epoch}")
    rows = list(_in_groups(flat or (), 2))
    leased = {lease: Lease.of(*values) for lease, *values in _in_groups(leases, 4)}
    results = list(_in_groups(tokens, 4))
    renewed = [_renewed(unpack_client(row), state.time_ms) for row in _in_groups(clients, 4)]
    _check_piece(state.shards, shard, revision, rows, leased)
    if any([type(each) for each in result] != [str, int, bytes, bytes] for result in results):
        raise ValueError("not an idempotency key")
    _check_numbers([age_ms for _, age_ms, _, _ in results], _MAX_TIME_MS)
    stored = [
        (name, StoredResult(state.time_ms - age_ms, *rest).checked()) for name, age_ms, *rest in results
    ]
    if flat is None:  # they may have ended meanwhile
        for lease in state.leases.without_keys(shard, state.store.keys_by_lease):
            state.leases.remove(lease)
    state.store.revision = max(state.store.revision, revision)
    for lease, lease_row in leased.items():
        state.leases.add(lease, lease_row._replace(expires_ms=HELD_MS + lease_row.expires_ms))
    state.store.adopt(rows)
    for name, result in stored:
        state.tokens.merge(name, result)
    for client in renewed:
        state.client_tokens.merge(client)
    state.shards.put(shard, held._replace(pieces=number))
    return Done(state.store.revision)


def _check_piece(
    shards: Shards,
    shard: int,
    revision: Any,
    rows: Iterable[tuple[Any, Any]],
    leased: Mapping[Any, Lease],
) -> None:
    """Raises ValueError. NB: nodes couldn't read a snapshot with wrong rows or leases."""
    _check_numbers([revision], _MAX_REVISION)
    _check_numbers(leased, MAX_OWN_ID)
    _check_numbers([lease.ttl_ms for lease in leased.values()], MAX_TTL_MS)
    _check_numbers([lease.expires_ms for lease in leased.values()], _MAX_TIME_MS)
    if any(shards.shard_of_lease(lease) != shard for lease in leased):
        raise ValueError("a lease of another shard")
    for key, row in rows:
        if type(key) is not bytes or shard_of_row(key) != shard:
            raise ValueError("a key of another shard")
        if row is not None:
            check_row(row, revision)
            if (lease := lease_of(row)) and lease not in leased:
                raise ValueError("a key without its lease")


def _sweep(state: State, shard: int, epoch: int, rest: Sequence[Any]) -> Result:
    (keys,) = rest
    assert state.shards is not None
    held = state.shards.held[shard]
    if held.stage in (Stage.SERVING, Stage.FROZEN) or held.epoch != epoch or not held.has_rows:
        return _wrong(state, f"shard {shard} has no rows to sweep in move {epoch}")
    if any(shard_of_row(key) != shard for key in keys) or len(keys) > MAX_SWEPT:
        raise ValueError("a key of another shard, or too many keys")
    if keys:
        state.store.adopt([(key, None) for key in keys])
        for lease in state.store.emptied_leases:
            if state.leases.shard_of(lease) == shard:
                state.leases.remove(lease)
        return Done(state.store.revision)
    leases = state.leases.without_keys(shard, state.store.keys_by_lease)
    for lease in leases[:MAX_SWEPT]:
        state.leases.remove(lease)
    if len(leases) <= MAX_SWEPT:  # else this step must be repeated
        state.shards.put(shard, held._replace(has_rows=False, pieces=0))
    return Done(state.store.revision)


def _renewed(row: ClientRow, time_ms: int) -> ClientRow:
    """``row`` with this cluster's time instead of the source's."""
    outcomes = tuple((seq, outcome._replace(time_ms=time_ms)) for seq, outcome in row.outcomes)
    return row._replace(used_ms=time_ms, outcomes=outcomes)


def _check_numbers(numbers: Iterable[Any], most: int) -> None:
    if not all(type(each) is int and 0 <= each <= most for each in numbers):
        raise ValueError("a number that can't be")


def _in_groups(values: Sequence[Any], width: int) -> Iterator[tuple[Any, ...]]:
    each = iter(values)
    return zip(*[each] * width, strict=True)


def _wrong(state: State, detail: str) -> Rejected:
    return Rejected(Reason.WRONG_STEP, detail, state.store.revision)
