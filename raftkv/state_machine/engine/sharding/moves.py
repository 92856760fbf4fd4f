"""Executes the steps of moves (``shards``) on the state machine: what is copied, and what is left behind.

A shard's rows keep their revisions, so entity tags and fencing tokens stay valid. The target's revision rises
to the source's, so a key's revision never decreases. Leases stand still while they can't be renewed, and
continue in the target with the time that they had left. Idempotency keys keep their age.
"""

from __future__ import annotations

from typing import assert_never

from raftkv.state_machine.commands import steps
from raftkv.state_machine.commands.results import Done, Malformed, Reason, Rejected, Result
from raftkv.state_machine.commands.steps import Step
from raftkv.state_machine.engine.sharding import affiliation
from raftkv.state_machine.engine.shards import STATE_KEY, Shards, Stage, advance
from raftkv.state_machine.engine.state import State
from raftkv.state_machine.idempotency.numbers import ClientRow, unpack_client
from raftkv.state_machine.idempotency.stored_result import StoredResult
from raftkv.state_machine.store.lease import HELD_MS, Lease
from raftkv.state_machine.store.locks import shard_of_row
from raftkv.state_machine.store.row import check_row, lease_of

_PIECES_OF_A_COPY = 1 << 32


def execute(state: State, home: str, step: Step) -> Result:
    """Execute a step that ``home`` has sent.

    A step that is no longer possible is rejected with WRONG_STEP.
    """
    result: Result
    try:
        if isinstance(step, steps.GroupStep):
            why = affiliation.execute(state, home, step)
            result = _wrong(state, why) if why else Done(state.store.revision)
        elif state.shards is not None and state.shards.obeys(home):
            result = _move(state, state.shards, step)
        else:
            result = _wrong(state, "this cluster is no member of a store with that home cluster")
    except ValueError as error:
        return Malformed(f"not a step of a move: {error}")
    if isinstance(result, Done) and state.shards is not None:
        state.store.put(STATE_KEY, state.shards.encode(), None)
        return Done(state.store.revision)
    return result


def piece_number(copy: int, count: int) -> int:
    """Returns the number of the ``count``-th piece of a copy, counting from 1.

    ``copy``, which is below 2**30, distinguishes the piece from those of other movers. Their pieces have rows
    from other moments, and must not be mixed with these.
    """
    return copy * _PIECES_OF_A_COPY + count


def load(state: State) -> None:
    """Read ``state.shards`` from the store, after a snapshot was installed."""
    item = state.store.get(STATE_KEY)
    state.shards = None if item is None else Shards.decode(item.value, state.store.restored_revision)
    if state.shards is not None:
        state.leases.first_sharded = state.shards.first_lease
        if not state.shards.is_member:
            state.leases.hold_all()


def _move(state: State, shards: Shards, step: steps.MoveStep) -> Result:
    if isinstance(step, steps.Import):
        return _import(state, shards, step)
    if isinstance(step, steps.Sweep):
        return _sweep(state, shards, step)
    shard = step.shard
    epoch = step.epoch
    held = shards.held[step.shard]
    if isinstance(step, steps.Activate) and step.pieces != held.pieces:
        return _wrong(state, f"shard {shard} has piece {held.pieces} as its last, not {step.pieces}")
    after = advance(held, type(step), epoch)
    if after is None:
        return _wrong(
            state, f"shard {shard} is {held.stage.name} in move {held.epoch}: no {step.op} in {epoch}"
        )
    match step:
        case steps.Activate():
            state.store.revision = max(state.store.revision, step.frozen_at)
            state.leases.next_id = max(state.leases.next_id, step.next_lease)
            after = after._replace(left_at=step.frozen_at, since=state.store.revision)
            # The leases' expiry times are still in the source's cluster time.
            state.leases.resume(shard, state.time_ms - step.frozen_ms)
        case steps.Freeze():
            after = after._replace(frozen_at=state.store.revision, frozen_ms=state.time_ms)
            state.leases.hold(shard, state.time_ms)
        case steps.Thaw():
            state.leases.resume(shard, state.time_ms)
        case steps.Prepare() | steps.Refuse() | steps.Drop():
            pass
        case _:
            assert_never(step)
    shards.put(shard, after)
    return Done(state.store.revision)


def _import(state: State, shards: Shards, piece: steps.Import) -> Result:
    shard = piece.shard
    number = piece.number
    held = shards.held[piece.shard]
    is_next = number == held.pieces + 1 if held.pieces else number % _PIECES_OF_A_COPY == 1
    if held.stage is not Stage.STAGING or held.epoch != piece.epoch or held.has_rows or not is_next:
        return _wrong(state, f"shard {shard} doesn't expect piece {number} of move {piece.epoch}")
    _check_piece(shards, piece)
    renewed = [_renewed(unpack_client(row), state.time_ms) for row in piece.clients]
    stored = [
        (name, StoredResult(state.time_ms - age_ms, fingerprint, result).checked())
        for name, age_ms, fingerprint, result in piece.results
    ]
    # All rows have arrived. Drop the leases without keys, which may have ended in the source meanwhile.
    if piece.rows is None:
        for lease in state.leases.without_keys(shard, state.store.leased_keys.counts):
            state.leases.remove(lease)
    state.store.revision = max(state.store.revision, piece.revision)
    for lease, ttl_ms, expires_ms, origin in piece.leases:
        state.leases.add(lease, Lease.of(ttl_ms, HELD_MS + expires_ms, origin))
    state.store.adopt(piece.rows or ())
    for name, result in stored:
        state.idempotency_keys.merge(name, result)
    for client in renewed:
        state.numbered_keys.merge(client)
    shards.put(shard, held._replace(pieces=number))
    return Done(state.store.revision)


def _check_piece(shards: Shards, piece: steps.Import) -> None:
    """Raises ValueError if the piece has wrong rows or leases: nodes couldn't read a snapshot with them."""
    leased = {lease for lease, _, _, _ in piece.leases}
    if any(shards.shard_of_lease(lease) != piece.shard for lease in leased):
        raise ValueError("a lease of another shard")
    for key, row in piece.rows or ():
        if shard_of_row(key) != piece.shard:
            raise ValueError("a key of another shard")
        if row is not None:
            check_row(row, piece.revision)
            if (lease := lease_of(row)) and lease not in leased:
                raise ValueError("a key without its lease")


def _sweep(state: State, shards: Shards, step: steps.Sweep) -> Result:
    shard = step.shard
    held = shards.held[step.shard]
    if held.stage in (Stage.SERVING, Stage.FROZEN) or held.epoch != step.epoch or not held.has_rows:
        return _wrong(state, f"shard {shard} has no rows to sweep in move {step.epoch}")
    if any(shard_of_row(key) != shard for key in step.keys):
        raise ValueError("a key of another shard")
    if step.keys:
        state.store.adopt([(key, None) for key in step.keys])
        for lease in state.store.emptied_leases:
            if state.leases.shard_of(lease) == shard:
                state.leases.remove(lease)
        return Done(state.store.revision)
    leases = state.leases.without_keys(shard, state.store.leased_keys.counts)
    for lease in leases[: steps.MAX_SWEPT]:
        state.leases.remove(lease)
    # If there were more leases, this step must be repeated.
    if len(leases) <= steps.MAX_SWEPT:
        shards.put(shard, held._replace(has_rows=False, pieces=0))
    return Done(state.store.revision)


def _renewed(row: ClientRow, time_ms: int) -> ClientRow:
    """Returns ``row`` with this cluster's time instead of the source's."""
    outcomes = tuple((seq, outcome._replace(time_ms=time_ms)) for seq, outcome in row.outcomes)
    return row._replace(used_ms=time_ms, outcomes=outcomes)


def _wrong(state: State, detail: str) -> Rejected:
    return Rejected(Reason.WRONG_STEP, detail, state.store.revision)
