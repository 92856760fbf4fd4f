"""*Further jobs*: jobs for any queues, which are added atomically with a put or an acknowledgement.

They join the client's own writes, so the put or acknowledgement treats an id in use as a failed condition.
Waiting workers notice them as they notice any new key of their queue.
"""

from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager

from raftkv.database.auth.permissions import Action
from raftkv.errors import ConditionFailed, CrossShard
from raftkv.features.queues.executor import QueueExecutor
from raftkv.features.queues.operations.ordering import JobOrdering
from raftkv.features.queues.operations.reused_ids import try_rename_dead_letters
from raftkv.features.queues.requests import NewJob, QueueRequestContext, check_only_txn
from raftkv.features.queues.transitions import absent_condition, merge
from raftkv.state_machine.commands.operations import Txn


@asynccontextmanager
async def plan_further_jobs(
    executor: QueueExecutor, jobs_by_queue: Mapping[str, Sequence[NewJob]], request: QueueRequestContext
) -> AsyncIterator[Txn | None]:
    """Yield the transaction that adds the jobs, if any, to a block that commits it in ``executor``'s queue.

    If the block raises ``ConditionFailed`` while one of the ids is in use, ``extra["duplicate"]`` names it.
    """
    if not jobs_by_queue:
        yield None
        return
    queues = {
        name: QueueExecutor(executor.node_state, name.encode(), executor.authorizer) for name in jobs_by_queue
    }
    for queue in (executor, *queues.values()):
        queue.require_permissions(Action.WRITE)
    _require_one_local_shard(executor, queues)
    additions: list[Txn] = []
    for name, queue in queues.items():
        additions += await JobOrdering(queue).plan_additions(jobs_by_queue[name], request)
    try:
        yield merge(additions)
    except ConditionFailed as error:
        for name, queue in queues.items():
            for job in jobs_by_queue[name]:
                if (
                    executor.node_state.unguarded_store.get_row(queue.keys.id_index_prefix + job.id)
                    is not None
                ):
                    error.extra["duplicate"] = {"queue": name, "id": job.id.decode()}
        raise
    for name, queue in queues.items():
        await try_rename_dead_letters(queue, [job.id for job in jobs_by_queue[name]], request)


def _require_one_local_shard(executor: QueueExecutor, further_queues: Mapping[str, QueueExecutor]) -> None:
    """Raise before a queue is read, because each group would otherwise forward the request to the other."""
    for name, queue in further_queues.items():
        both = check_only_txn([absent_condition(each.keys.paused_key) for each in (executor, queue)])
        try:
            executor.node_state.sharding.require_local_command(both)
        except CrossShard:
            own_name = executor.name.decode(errors="backslashreplace")
            raise CrossShard(f"the queues {own_name!r} and {name!r} are in different shards") from None
