"""Executes a command once for its idempotency key. See ``kv/idempotency/``."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast

from raftkv.kv.commands.commands import Batch, UserCommand
from raftkv.kv.commands.results import BatchResult, Objection, Reason, Rejected, Result, pack_for_retry
from raftkv.kv.idempotency.numbers import NumberedKey
from raftkv.kv.idempotency.stored_result import StoredResult
from raftkv.kv.machine.state import State
from raftkv.kv.store.slices import Sliced


def execute_once(
    state: State,
    key: str | NumberedKey,
    fingerprint: bytes,
    command: UserCommand,
    execute: Callable[[UserCommand], Sliced[Result]],
) -> Sliced[Result]:
    """The result of ``command``, or the stored one if it was executed before. In a sharded store, a batch is
    executed once in each shard: see ``stored_result``.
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
    elif isinstance(result, BatchResult):  # else none of its operations was executed
        table.add(name, StoredResult.of_batch(state.time_ms, fingerprint, batch_shard, result))
    return result
