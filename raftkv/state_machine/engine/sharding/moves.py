"""Execution of the steps that move a shard from a source group to a target group.

A *group* is a Raft cluster that serves some of the shards, and the *home cluster* is the group that
coordinates moves. Each step is a command in one group's log, and identifies its move by a number, the
*epoch*:

1. The target applies ``PrepareShard``, and then ``ImportShardChunk`` for each chunk of the shard. The *rows*
   (stored values) come first, followed by *metadata chunks* with leases and idempotency keys.
2. ``FreezeShard`` stops the source before the last chunks are read, and ``ActivateShard`` starts the target.
3. ``DropShard`` and ``SweepShard`` clean up the source.

``AbortMove`` and ``UnfreezeShard`` abort a move. See ``state_machine/engine/shards.py`` for details.

A move preserves these properties:

- Rows keep their revisions, so entity tags and fencing tokens stay valid.
- The target's revision is raised to at least the source's, so a key's revision never decreases.
- Leases are paused while they can't be renewed, and resume in the target with their remaining time.
- User-supplied idempotency keys keep their age. For client-generated keys, the retention period restarts.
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
from raftkv.state_machine.engine.shards import (
    STATE_KEY,
    GroupShardState,
    LocalShardState,
    ShardStage,
    apply_move_step,
)
from raftkv.state_machine.engine.state import MachineState
from raftkv.state_machine.idempotency.numbered_keys import ClientSessionRecord, unpack_client_session
from raftkv.state_machine.idempotency.stored_result import StoredResult
from raftkv.state_machine.store.lease import PAUSE_OFFSET_MS, Lease
from raftkv.state_machine.store.locks import shard_of_stored_key
from raftkv.state_machine.store.row import check_row, unpack_lease_id

# The low 32 bits of a chunk's number are its position, and the high bits identify the attempt to copy.
_CHUNK_NUMBERS_PER_COPY = 1 << 32


def execute(state: MachineState, home_incarnation: str, step: ShardingStep) -> Result:
    """Execute a sharding step that the home cluster sent, and store the updated shard state.

    ``home_incarnation`` is the sender's cluster id, which changes when it is restored from a backup. A step
    that is no longer valid is rejected with WRONG_STEP.
    """
    result: Result
    try:
        if isinstance(step, steps.AnyMembershipStep):
            rejection_reason = group_membership.execute(state, home_incarnation, step)
            result = (
                _reject_step(state, rejection_reason)
                if rejection_reason
                else EmptyResult(state.store.revision)
            )
        elif state.shards is not None and state.shards.accepts_steps_from(home_incarnation):
            result = _execute_move_step(state, state.shards, step)
        else:
            result = _reject_step(state, "this cluster isn't a member of a store with that home cluster")
    except ValueError as error:
        return MalformedResult(f"invalid sharding step: {error}")
    succeeded = isinstance(result, EmptyResult)
    if succeeded and state.shards is not None:
        state.store.put(STATE_KEY, state.shards.encode(), content_type=None)
        return EmptyResult(state.store.revision)
    return result


def make_chunk_number(copy_id: int, position: int) -> int:
    """Return the number that identifies the chunk at ``position`` (starting at 1) in a copy of a shard.

    ``copy_id``, which is below 2**30, distinguishes separate attempts to copy the shard. Their chunks must
    not be mixed, because their rows were read at different times.
    """
    return copy_id * _CHUNK_NUMBERS_PER_COPY + position


def load_shard_state(state: MachineState) -> None:
    """Read ``state.shards`` from the store, after a snapshot was installed."""
    item = state.store.get(STATE_KEY)
    state.shards = None if item is None else GroupShardState.decode(item.value, state.store.restored_revision)
    if state.shards is not None:
        state.leases.first_sharded_id = state.shards.first_sharded_lease_id
        # Leases can't be renewed while the group isn't a confirmed member, so they must not expire.
        if not state.shards.is_member:
            state.leases.reset_and_pause_all()


def _execute_move_step(state: MachineState, shards: GroupShardState, step: steps.AnyMoveStep) -> Result:
    if isinstance(step, steps.ImportShardChunk):
        return _import_chunk(state, shards, step)
    if isinstance(step, steps.SweepShard):
        return _sweep_leftovers(state, shards, step)
    shard = step.shard
    epoch = step.epoch
    shard_state = shards.local_shards[shard]
    if isinstance(step, steps.ActivateShard):
        # Only a complete copy may be activated.
        last_sent_chunk = step.pieces
        last_imported_chunk = shard_state.last_chunk_number
        if last_imported_chunk != last_sent_chunk:
            return _reject_step(
                state,
                f"the last imported chunk of shard {shard} is {last_imported_chunk}, not {last_sent_chunk}",
            )
    new_shard_state = apply_move_step(shard_state, type(step), epoch)
    if new_shard_state is None:
        return _reject_step(
            state,
            f"{step.op} of move {epoch} isn't allowed: "
            f"shard {shard} is {shard_state.stage.name} in move {shard_state.epoch}",
        )
    match step:
        case steps.ActivateShard():
            source_revision_at_freeze = step.frozen_at
            source_time_at_freeze_ms = step.frozen_ms
            state.store.revision = max(state.store.revision, source_revision_at_freeze)
            state.leases.next_id = max(state.leases.next_id, step.next_lease)
            new_shard_state = new_shard_state._replace(
                left_previous_owner_revision=source_revision_at_freeze, arrival_revision=state.store.revision
            )
            # The leases' expiry times are still on the source's clock. If the source froze at 900 and this
            # group is at 5,000, a lease that was to expire at 1,000 now expires at 5,100.
            clock_difference_ms = state.time_ms - source_time_at_freeze_ms
            state.leases.resume_shard(shard, clock_difference_ms)
        case steps.FreezeShard():
            new_shard_state = new_shard_state._replace(
                frozen_revision=state.store.revision, frozen_at_ms=state.time_ms
            )
            state.leases.pause_shard(shard, state.time_ms)
        case steps.UnfreezeShard():
            state.leases.resume_shard(shard, state.time_ms)
        case steps.PrepareShard() | steps.AbortMove() | steps.DropShard():
            pass
        case _:
            assert_never(step)
    shards.set_shard(shard, new_shard_state)
    return EmptyResult(state.store.revision)


def _import_chunk(state: MachineState, shards: GroupShardState, chunk: steps.ImportShardChunk) -> Result:
    """Store a chunk in the target group. All chunks must come from the same copy, and arrive in order."""
    shard = chunk.shard
    number = chunk.number
    shard_state = shards.local_shards[chunk.shard]
    if not _expects_chunk(shard_state, chunk):
        return _reject_step(state, f"shard {shard} doesn't expect chunk {number} of move {chunk.epoch}")
    _check_chunk(shards, chunk)

    # Decode the records that deduplicate retried requests. This can fail, so it precedes all changes.
    client_sessions = [
        _with_timestamps_reset(unpack_client_session(packed_session), state.time_ms)
        for packed_session in chunk.clients
    ]
    stored_results = [
        (idempotency_key, StoredResult(state.time_ms - age_ms, fingerprint, result).validate())
        for idempotency_key, age_ms, fingerprint, result in chunk.results
    ]

    _import_leases_and_rows(state, chunk)
    for idempotency_key, result in stored_results:
        state.idempotency_keys.import_result(idempotency_key, result)
    for session in client_sessions:
        state.numbered_keys.merge_session(session)
    shards.set_shard(shard, shard_state._replace(last_chunk_number=number))
    return EmptyResult(state.store.revision)


def _import_leases_and_rows(state: MachineState, chunk: steps.ImportShardChunk) -> None:
    # The source marks the end of the rows with one chunk whose ``rows`` is None.
    if chunk.rows is None:
        # Drop the leases without keys, which may have expired or been revoked in the source during the copy.
        # This chunk and the following ones bring back those that still exist.
        for lease_id in state.leases.list_ids_without_keys(chunk.shard, state.store.leased_keys.key_counts):
            state.leases.remove(lease_id)
    state.store.revision = max(state.store.revision, chunk.revision)
    for lease_id, ttl_ms, expires_at_ms, origin in chunk.leases:
        # Pause the lease by moving its expiry into the far future. ``ActivateShard`` moves it back.
        paused_expiry_ms = PAUSE_OFFSET_MS + expires_at_ms
        state.leases.add(lease_id, Lease.from_packed_fields(ttl_ms, paused_expiry_ms, origin))
    state.store.import_rows(chunk.rows or ())


def _expects_chunk(shard_state: LocalShardState, chunk: steps.ImportShardChunk) -> bool:
    """Return whether the target is ready for the chunk's move, and the chunk is the next in sequence."""
    if shard_state.stage is not ShardStage.STAGING or shard_state.epoch != chunk.epoch:
        return False
    if shard_state.may_have_keys:
        # Leftovers from before this copy haven't been swept yet.
        return False
    if shard_state.last_chunk_number:
        return chunk.number == shard_state.last_chunk_number + 1
    position_in_copy = chunk.number % _CHUNK_NUMBERS_PER_COPY
    return position_in_copy == 1


def _check_chunk(shards: GroupShardState, chunk: steps.ImportShardChunk) -> None:
    """Raise ValueError if the chunk has invalid rows or leases, which would make snapshots unreadable."""
    lease_ids = {lease_id for lease_id, _ttl_ms, _expires_at_ms, _origin in chunk.leases}
    if any(shards.shard_of_lease(lease_id) != chunk.shard for lease_id in lease_ids):
        raise ValueError("a lease belongs to another shard")
    for key, row in chunk.rows or ():
        if shard_of_stored_key(key) != chunk.shard:
            raise ValueError("a key belongs to another shard")
        if row is not None:
            check_row(row, chunk.revision)
            if (lease_id := unpack_lease_id(row)) and lease_id not in lease_ids:
                raise ValueError("a key's lease is missing from the chunk")


def _sweep_leftovers(state: MachineState, shards: GroupShardState, step: steps.SweepShard) -> Result:
    """Delete a batch of the rows that a finished or aborted move has left behind.

    Once all rows are gone, a step without keys deletes the leftover leases.
    """
    shard = step.shard
    shard_state = shards.local_shards[step.shard]
    is_in_use = shard_state.stage in (ShardStage.SERVING, ShardStage.FROZEN)
    if is_in_use or shard_state.epoch != step.epoch or not shard_state.may_have_keys:
        return _reject_step(state, f"shard {shard} has no rows to sweep in move {step.epoch}")
    if any(shard_of_stored_key(key) != shard for key in step.keys):
        raise ValueError("a key belongs to another shard")
    if step.keys:
        # A row of None deletes the key. Then remove the leases that have lost their last key.
        state.store.import_rows([(key, None) for key in step.keys])
        for lease_id in state.store.emptied_leases:
            if state.leases.shard_of_lease(lease_id) == shard:
                state.leases.remove(lease_id)
        return EmptyResult(state.store.revision)
    leftover_leases = state.leases.list_ids_without_keys(shard, state.store.leased_keys.key_counts)
    for lease_id in leftover_leases[: steps.MAX_SWEEP_ITEMS]:
        state.leases.remove(lease_id)
    # If leases remain, ``may_have_keys`` stays set, so that this step is repeated.
    if len(leftover_leases) <= steps.MAX_SWEEP_ITEMS:
        shards.set_shard(shard, shard_state._replace(may_have_keys=False, last_chunk_number=0))
    return EmptyResult(state.store.revision)


def _with_timestamps_reset(session: ClientSessionRecord, time_ms: int) -> ClientSessionRecord:
    """Return a client's session with the source's timestamps replaced by this group's ``time_ms``."""
    results = tuple((seq, stored._replace(time_ms=time_ms)) for seq, stored in session.results)
    return session._replace(last_used_at_ms=time_ms, results=results)


def _reject_step(state: MachineState, detail: str) -> RejectedResult:
    return RejectedResult(RejectionCode.WRONG_STEP, detail, state.store.revision)
