"""Moves a dead letter to an id of its own when a new job reuses its id.

The move follows the job's put, as a separate write. Stored data may lack it for good, so ``QueueView`` shows
the dead letter under that id even before the move. Only a write that would overwrite or delete the dead
letter depends on the move.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress

from raftkv.errors import RaftkvError
from raftkv.features.queues.executor import QueueExecutor
from raftkv.features.queues.requests import QueueRequestContext


async def rename_dead_letter(executor: QueueExecutor, job_id: bytes, request: QueueRequestContext) -> None:
    """If a job and a dead letter are both stored under ``job_id``, move the dead letter to its own id."""
    store = executor.node_state.unguarded_store
    payload_key = executor.keys.dead_letter_prefix + job_id
    record_key = executor.keys.dead_failure_prefix + job_id
    while store.get_row(payload_key) is not None:
        letter = executor.unguarded_view().get_stored_dead_letter(job_id)
        if letter is None or letter.id == job_id:
            return
        record = store.get(record_key)
        txn = executor.transitions.rename_dead_letter(letter, None if record is None else record.value)
        # Count the old keys instead of the longer new ones, so that a full store accepts this as a move.
        moved_bytes = len(payload_key) + len(letter.item.value)
        if record is not None:
            moved_bytes += len(record_key) + len(record.value)
        await executor.commit(txn, request.without_idempotency_key, moved_bytes)


async def try_rename_dead_letter(
    executor: QueueExecutor, job_id: bytes, request: QueueRequestContext
) -> None:
    """Like ``rename_dead_letter``, for a request that must succeed without it."""
    with suppress(RaftkvError):
        await rename_dead_letter(executor, job_id, request)


async def try_rename_dead_letters(
    executor: QueueExecutor, job_ids: Iterable[bytes], request: QueueRequestContext
) -> None:
    """Call ``try_rename_dead_letter`` for those of these new jobs whose id a dead letter has."""
    store, prefix = executor.node_state.unguarded_store, executor.keys.dead_letter_prefix
    if dead_ids := [job_id for job_id in job_ids if store.get_row(prefix + job_id) is not None]:
        await asyncio.gather(*(try_rename_dead_letter(executor, job_id, request) for job_id in dead_ids))
