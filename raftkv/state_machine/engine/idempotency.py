"""Executes a command once for its idempotency key. See ``state_machine/idempotency/``."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any, cast

from raftkv.state_machine.commands.commands import Batch, OnceForClient, UserCommand
from raftkv.state_machine.commands.operations import Delete, Put
from raftkv.state_machine.commands.results import (
    BatchResult,
    Objection,
    Reason,
    Rejected,
    Result,
    pack_for_retry,
    pack_result,
)
from raftkv.state_machine.engine.state import State
from raftkv.state_machine.idempotency.numbers import NumberedKey
from raftkv.state_machine.idempotency.stored_result import StoredResult
from raftkv.state_machine.store.slices import Sliced
from raftkv.state_machine.store.store import Write


def write_new_once(
    state: State, client: str, writes: Iterable[OnceForClient], put_all: Callable[[list[Write]], list[Result]]
) -> list[Result]:
    """Executes the first of a client's ``writes`` together, with the same effect as ``execute_once`` on each.

    Returns their results. It stops before a write that is a retry, or is unusual in any other way. ``writes``
    must only contain puts and deletes for which ``as_write`` isn't None.
    """
    table = state.numbered_keys
    time_ms = state.time_ms
    shards = state.shards
    name = table.named(state.user, NumberedKey(client, 0, 0)).client
    if not (new := table.look_up_new(name, writes, time_ms)):
        return []
    results = put_all([cast(Write, as_write(each.command)) for each in new])
    outcomes = {}
    for each, result in zip(new, results, strict=True):
        shard = None if shards is None else shards.shard_of(each.command)
        outcomes[each.seq] = StoredResult.of_command(time_ms, each.fingerprint, shard, pack_result(result))
    table.add_new(name, outcomes)
    return results


def as_write(command: object) -> Write | None:
    """What the store must do for a put or a delete without a condition or a lease; None for anything else."""
    if type(command) is Put and command.condition is None and not (command.lease or command.ttl_ms):
        return command.key, command.value, command.content_type
    if type(command) is Delete and command.condition is None:
        return command.key, None, None
    return None


def execute_once(
    state: State,
    key: str | NumberedKey,
    fingerprint: bytes,
    command: UserCommand,
    execute: Callable[[UserCommand], Sliced[Result]],
) -> Sliced[Result]:
    """Executes ``command`` and stores its result, or returns the stored result if it was executed before.

    In a sharded store, a batch is executed once in each shard: see ``stored_result``.
    """
    table: Any = state.idempotency_keys if isinstance(key, str) else state.numbered_keys
    name = table.named(state.user, key)
    known = table.look_up(name, state.time_ms)
    revision = state.store.revision
    if isinstance(known, Objection):
        return Rejected(*known, revision)
    shard = None if state.shards is None else state.shards.shard_of(command)
    batch_shard = (shard or 0) if state.shards is not None and isinstance(command, Batch) else None
    if known is not None:
        if not known.fingerprint.startswith(fingerprint):
            detail = "this idempotency key was already used for a different request"
            return Rejected(Reason.KEY_REUSED, detail, revision)
        if (stored := known.for_retry(batch_shard)) is not None:
            return cast(Result, stored)
    result = yield from execute(command)
    if batch_shard is None:
        kept = pack_for_retry(result, state.store.revision)
        table.add(name, StoredResult.of_command(state.time_ms, fingerprint, shard, kept))
    # Any other result means that none of the batch's operations was executed, so nothing is stored.
    elif isinstance(result, BatchResult):
        table.add(name, StoredResult.of_batch(state.time_ms, fingerprint, batch_shard, result))
    return result
