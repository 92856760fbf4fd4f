"""Executes the steps of moves (``shards``) on the state machine: what is copied, and what is left behind.

A shard's rows keep their revisions, so entity tags and fencing tokens stay valid. The target's revision rises
to the source's, so a key's revision never decreases. Leases stand still while they can't be renewed, and
continue in the target with the time that they had left. Idempotency keys keep their age.
"""

from __future__ import annotations

from typing import assert_never

from raftkv.state_machine.commands import steps
from raftkv.state_machine.commands.results import (
    EmptyResult,
    MalformedResult,
    RejectedResult,
    RejectionCode,
    Result,
)
from raftkv.state_machine.commands.steps import ShardingStep
from raftkv.state_machine.engine.sharding import group_membership
from raftkv.state_machine.engine.shards import STATE_KEY, GroupShardState, ShardStage, apply_move_step
from raftkv.state_machine.engine.state import MachineState
from raftkv.state_machine.idempotency.numbered_keys import ClientRow, unpack_client
from raftkv.state_machine.idempotency.stored_result import StoredResult
from raftkv.state_machine.store.lease import PAUSED_MS, Lease
from raftkv.state_machine.store.locks import shard_of_row
from raftkv.state_machine.store.row import check_row, unpack_lease_id

_CHUNKS_PER_COPY = 1 << 32


def execute(state: MachineState, home: str, step: ShardingStep) -> Result:
    """Execute a step that ``home`` has sent.

    A step that is no longer possible is rejected with WRONG_STEP.
    """
    result: Result
    try:
        if isinstance(step, steps.GroupStep):
            why = group_membership.execute(state, home, step)
            result = _reject_step(state, why) if why else EmptyResult(state.store.revision)
        elif state.shards is not None and state.shards.accepts_steps_from(home):
            result = _execute_move_step(state, state.shards, step)
        else:
            result = _reject_step(state, "this cluster is no member of a store with that home cluster")
    except ValueError as error:
        return MalformedResult(f"not a step of a move: {error}")
    if isinstance(result, EmptyResult) and state.shards is not None:
        state.store.put(STATE_KEY, state.shards.encode(), None)
        return EmptyResult(state.store.revision)
    return result


def chunk_number(copy: int, count: int) -> int:
    """Returns the number of the ``count``-th piece of a copy, counting from 1.

    ``copy``, which is below 2**30, distinguishes the piece from those of other movers. Their pieces have rows
    from other moments, and must not be mixed with these.
    """
    return copy * _CHUNKS_PER_COPY + count


def load_shard_state(state: MachineState) -> None:
    """Read ``state.shards`` from the store, after a snapshot was installed."""
    item = state.store.get(STATE_KEY)
    state.shards = None if item is None else GroupShardState.decode(item.value, state.store.restored_revision)
    if state.shards is not None:
        state.leases.first_sharded_id = state.shards.first_lease
        if not state.shards.is_member:
            state.leases.pause_all()


def _execute_move_step(state: MachineState, shards: GroupShardState, step: steps.MoveStep) -> Result:
    if isinstance(step, steps.Import):
        return _import_chunk(state, shards, step)
    if isinstance(step, steps.Sweep):
        return _sweep_leftovers(state, shards, step)
    shard = step.shard
    epoch = step.epoch
    held = shards.local_shards[step.shard]
    if isinstance(step, steps.Activate) and step.pieces != held.last_chunk:
        return _reject_step(
            state, f"shard {shard} has piece {held.last_chunk} as its last, not {step.pieces}"
        )
    after = apply_move_step(held, type(step), epoch)
    if after is None:
        return _reject_step(
            state, f"shard {shard} is {held.stage.name} in move {held.epoch}: no {step.op} in {epoch}"
        )
    match step:
        case steps.Activate():
            state.store.revision = max(state.store.revision, step.frozen_at)
            state.leases.next_id = max(state.leases.next_id, step.next_lease)
            after = after._replace(departure_revision=step.frozen_at, arrival_revision=state.store.revision)
            # The leases' expiry times are still in the source's cluster time.
            state.leases.resume(shard, state.time_ms - step.frozen_ms)
        case steps.Freeze():
            after = after._replace(frozen_revision=state.store.revision, frozen_ms=state.time_ms)
            state.leases.pause(shard, state.time_ms)
        case steps.Thaw():
            state.leases.resume(shard, state.time_ms)
        case steps.Prepare() | steps.Refuse() | steps.Drop():
            pass
        case _:
            assert_never(step)
    shards.set_shard(shard, after)
    return EmptyResult(state.store.revision)


def _import_chunk(state: MachineState, shards: GroupShardState, piece: steps.Import) -> Result:
    shard = piece.shard
    number = piece.number
    held = shards.local_shards[piece.shard]
    is_next = number == held.last_chunk + 1 if held.last_chunk else number % _CHUNKS_PER_COPY == 1
    if held.stage is not ShardStage.STAGING or held.epoch != piece.epoch or held.has_rows or not is_next:
        return _reject_step(state, f"shard {shard} doesn't expect piece {number} of move {piece.epoch}")
    _check_chunk(shards, piece)
    renewed = [_with_local_time(unpack_client(row), state.time_ms) for row in piece.clients]
    stored = [
        (name, StoredResult(state.time_ms - age_ms, fingerprint, result).validate())
        for name, age_ms, fingerprint, result in piece.results
    ]
    # All rows have arrived. Drop the leases without keys, which may have ended in the source meanwhile.
    if piece.rows is None:
        for lease in state.leases.list_without_keys(shard, state.store.leased_keys.counts):
            state.leases.remove(lease)
    state.store.revision = max(state.store.revision, piece.revision)
    for lease, ttl_ms, expires_ms, origin in piece.leases:
        state.leases.add(lease, Lease.from_origin(ttl_ms, PAUSED_MS + expires_ms, origin))
    state.store.import_rows(piece.rows or ())
    for name, result in stored:
        state.idempotency_keys.merge(name, result)
    for client in renewed:
        state.numbered_keys.merge(client)
    shards.set_shard(shard, held._replace(last_chunk=number))
    return EmptyResult(state.store.revision)


def _check_chunk(shards: GroupShardState, piece: steps.Import) -> None:
    """Raises ValueError if the piece has wrong rows or leases: nodes couldn't read a snapshot with them."""
    leased = {lease for lease, _, _, _ in piece.leases}
    if any(shards.shard_of_lease(lease) != piece.shard for lease in leased):
        raise ValueError("a lease of another shard")
    for key, row in piece.rows or ():
        if shard_of_row(key) != piece.shard:
            raise ValueError("a key of another shard")
        if row is not None:
            check_row(row, piece.revision)
            if (lease := unpack_lease_id(row)) and lease not in leased:
                raise ValueError("a key without its lease")


def _sweep_leftovers(state: MachineState, shards: GroupShardState, step: steps.Sweep) -> Result:
    shard = step.shard
    held = shards.local_shards[step.shard]
    if held.stage in (ShardStage.SERVING, ShardStage.FROZEN) or held.epoch != step.epoch or not held.has_rows:
        return _reject_step(state, f"shard {shard} has no rows to sweep in move {step.epoch}")
    if any(shard_of_row(key) != shard for key in step.keys):
        raise ValueError("a key of another shard")
    if step.keys:
        state.store.import_rows([(key, None) for key in step.keys])
        for lease in state.store.emptied_leases:
            if state.leases.shard_of_lease(lease) == shard:
                state.leases.remove(lease)
        return EmptyResult(state.store.revision)
    leases = state.leases.list_without_keys(shard, state.store.leased_keys.counts)
    for lease in leases[: steps.MAX_SWEEP_ITEMS]:
        state.leases.remove(lease)
    # If there were more leases, this step must be repeated.
    if len(leases) <= steps.MAX_SWEEP_ITEMS:
        shards.set_shard(shard, held._replace(has_rows=False, last_chunk=0))
    return EmptyResult(state.store.revision)


def _with_local_time(row: ClientRow, time_ms: int) -> ClientRow:
    """Returns ``row`` with this cluster's time instead of the source's."""
    outcomes = tuple((seq, outcome._replace(time_ms=time_ms)) for seq, outcome in row.results)
    return row._replace(last_used_ms=time_ms, results=outcomes)


def _reject_step(state: MachineState, detail: str) -> RejectedResult:
    return RejectedResult(RejectionCode.WRONG_STEP, detail, state.store.revision)
