"""Executes a command once for its idempotency key. See ``state_machine/idempotency/``."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, cast

from raftkv.state_machine.commands.commands import Batch, OnceForClient, UserCommand
from raftkv.state_machine.commands.operations import Delete, Put
from raftkv.state_machine.commands.results import (
    BatchResult,
    RejectedResult,
    RejectionCode,
    RejectionReason,
    Result,
    pack_for_retry,
    pack_result,
)
from raftkv.state_machine.engine.state import MachineState
from raftkv.state_machine.idempotency.numbered_keys import NumberedKey
from raftkv.state_machine.idempotency.stored_result import StoredResult
from raftkv.state_machine.store.slices import Sliced
from raftkv.state_machine.store.store import PlainWrite


def execute_new_numbered_writes(
    state: MachineState,
    client: str,
    writes: Iterable[OnceForClient],
    put_all: Callable[[list[PlainWrite]], list[Result]],
) -> list[Result]:
    """Executes the first of a client's ``writes`` together, with the same effect as ``execute_once`` on each.

    Returns their results. It stops before a write that is a retry, or is unusual in any other way. ``writes``
    must only contain puts and deletes for which ``as_plain_write`` isn't None.
    """
    table = state.numbered_keys
    time_ms = state.time_ms
    shards = state.shards
    name = table.scope_key(state.user, NumberedKey(client, 0, 0)).client
    if not (new := table.select_new_writes(name, writes, time_ms)):
        return []
    results = put_all([cast(PlainWrite, as_plain_write(each.command)) for each in new])
    outcomes = {}
    for each, result in zip(new, results, strict=True):
        shard = None if shards is None else shards.shard_of_command(each.command)
        outcomes[each.seq] = StoredResult.for_command(time_ms, each.fingerprint, shard, pack_result(result))
    table.add_new_results(name, outcomes)
    return results


def as_plain_write(command: object) -> PlainWrite | None:
    """What the store must do for a put or a delete without a condition or a lease; None for anything else."""
    if type(command) is Put and command.condition is None and not (command.lease or command.ttl_ms):
        return command.key, command.value, command.content_type
    if type(command) is Delete and command.condition is None:
        return command.key, None, None
    return None


def execute_once(
    state: MachineState,
    key: str | NumberedKey,
    fingerprint: bytes,
    command: UserCommand,
    execute: Callable[[UserCommand], Sliced[Result]],
) -> Sliced[Result]:
    """Executes ``command`` and stores its result, or returns the stored result if it was executed before.

    In a sharded store, a batch is executed once in each shard: see ``get_stored_result``.
    """
    table: Any = state.idempotency_keys if isinstance(key, str) else state.numbered_keys
    name = table.scope_key(state.user, key)
    known = table.look_up(name, state.time_ms)
    revision = state.store.revision
    if isinstance(known, RejectionReason):
        return RejectedResult(*known, revision)
    shard = None if state.shards is None else state.shards.shard_of_command(command)
    batch_shard = (shard or 0) if state.shards is not None and isinstance(command, Batch) else None
    if known is not None:
        if not known.fingerprint.startswith(fingerprint):
            detail = "this idempotency key was already used for a different request"
            return RejectedResult(RejectionCode.KEY_REUSED, detail, revision)
        if (stored := known.decode_for_retry(batch_shard)) is not None:
            return cast(Result, stored)
    result = yield from execute(command)
    if batch_shard is None:
        kept = pack_for_retry(result, state.store.revision)
        table.add(name, StoredResult.for_command(state.time_ms, fingerprint, shard, kept))
    # Any other result means that none of the batch's operations was executed, so nothing is stored.
    elif isinstance(result, BatchResult):
        table.add(name, StoredResult.for_batch(state.time_ms, fingerprint, batch_shard, result))
    return result
