"""At-most-once execution of commands that have an idempotency key.

The first execution stores its result, abridged if it is large, and retries receive that result for as long as
it is stored. A key is either a string chosen by the user, or a client id with a sequence number. Each user
has a separate namespace of keys. The tables of results are in ``state_machine/idempotency/``.
"""

from collections.abc import Callable, Iterable
from typing import Any

from raftkv.protocol.numbered_keys import SequencedKey
from raftkv.state_machine.commands.commands import BatchCommand, RequestCommand, SequencedCommand
from raftkv.state_machine.commands.feature_levels import (
    ERASURE_LEVEL,
    IDEMPOTENCY_CAPACITY_LEVEL,
    PURGED_RESULTS_LEVEL,
)
from raftkv.state_machine.commands.results import (
    BatchResult,
    PutResult,
    RejectedResult,
    RejectionCode,
    RejectionReason,
    Result,
    pack_for_idempotency_cache,
    pack_result,
)
from raftkv.state_machine.engine.plain_writes import as_plain_write
from raftkv.state_machine.engine.state import MachineState
from raftkv.state_machine.idempotency.revealed_keys import hash_revealed_keys
from raftkv.state_machine.idempotency.stored_result import StoredResult
from raftkv.state_machine.store.slices import Sliced
from raftkv.state_machine.store.store import PlainWrite

# The result of a ``BatchCommand`` that accesses no shard is stored under this shard.
_FALLBACK_BATCH_SHARD = 0


def bulk_execute_sequenced_writes(
    state: MachineState,
    client_id: str,
    writes: Iterable[SequencedCommand],
    apply_writes: Callable[[list[PlainWrite]], list[Result]],
) -> list[Result]:
    """Execute one client's ``writes`` in bulk, and return one result per executed write.

    This is a fast path with the same effect as calling ``execute_once`` on each write. It stops before the
    first write that is a retry or needs other special handling. Every write must wrap a put or delete that
    ``as_plain_write`` accepts.
    """
    table = state.client_sessions
    time_ms = state.time_ms
    shards = state.shards
    placeholder_key = SequencedKey(client_id, 0, 0)
    scoped_client_id = table.scope_key(state.current_user, placeholder_key).client
    new_writes = table.admit_writes_in_bulk(scoped_client_id, writes, time_ms)
    if not new_writes:
        return []
    results = apply_writes([plain for write in new_writes if (plain := as_plain_write(write.command))])
    stored_results = {}
    for write, result in zip(new_writes, results, strict=True):
        shard = None if shards is None else shards.shard_of_command(write.command)
        stored_results[write.seq] = StoredResult.for_command(
            time_ms, write.fingerprint, shard, pack_result(result)
        )
    table.add_results_in_bulk(scoped_client_id, stored_results)
    return results


def execute_once(
    state: MachineState,
    idempotency_key: str | SequencedKey,
    request_fingerprint: bytes,
    command: RequestCommand,
    execute: Callable[[RequestCommand], Sliced[Result]],
    *,
    capacity_bytes: int = 0,
) -> Sliced[Result]:
    """Execute ``command`` and store its result, or return the stored result if this is a retry.

    Like ``execute``, this is a generator that pauses between the slices of a long command. ``capacity_bytes``
    replaces the default capacity for user-supplied keys.
    """
    # The two tables have the same methods, but different key types.
    table: Any = state.idempotency_keys if isinstance(idempotency_key, str) else state.client_sessions
    scoped_key = table.scope_key(state.current_user, idempotency_key)
    admission: StoredResult | RejectionReason | None
    if capacity_bytes:
        admission = table.admit_write(scoped_key, state.time_ms, capacity_bytes)
    else:
        admission = table.admit_write(scoped_key, state.time_ms)
    revision = state.store.revision
    if isinstance(admission, RejectionReason):
        return RejectedResult(*admission, revision)
    stored: StoredResult | None = admission  # None if the key is new

    shard = None if state.shards is None else state.shards.shard_of_command(command)
    # A sharded store splits a batch request into one ``BatchCommand`` per shard, all with the same key. Each
    # is executed once, so their results are stored by shard (``idempotency/stored_result.py``).
    batch_shard: int | None = None
    if state.shards is not None and isinstance(command, BatchCommand):
        batch_shard = _FALLBACK_BATCH_SHARD if shard is None else shard

    if stored is not None:
        is_same_request = stored.fingerprint_and_shards.startswith(request_fingerprint)
        if not is_same_request:
            detail = "this idempotency key was already used for a different request"
            return RejectedResult(RejectionCode.IDEMPOTENCY_KEY_REUSED, detail, revision)
        # There is no previous result if the batch has so far been executed only for other shards.
        if (previous_result := stored.decode_for_retry(batch_shard)) is not None:
            return previous_result
    result: Result = yield from execute(command)
    if batch_shard is None:
        packed = pack_for_idempotency_cache(result, state.store.revision)
        record = StoredResult.for_command(state.time_ms, request_fingerprint, shard, packed)
    elif isinstance(result, BatchResult):
        record = StoredResult.for_batch(state.time_ms, request_fingerprint, batch_shard, result)
    else:
        # None of the batch's operations ran, so nothing is stored.
        return result
    if type(result) is not PutResult and state.feature_level >= PURGED_RESULTS_LEVEL:
        # The stored result may have lost the values, if it was too large.
        retry_result = record.decode_for_retry(batch_shard)
        assert retry_result is not None
        hashes = hash_revealed_keys(command, retry_result, with_prefixes=state.feature_level >= ERASURE_LEVEL)
        record = record.with_key_hashes(hashes)
    if table is state.idempotency_keys:
        table.add(scoped_key, record, is_append_only=state.feature_level >= IDEMPOTENCY_CAPACITY_LEVEL)
    else:
        table.add(scoped_key, record)
    return result
