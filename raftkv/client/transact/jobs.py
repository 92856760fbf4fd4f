"""The jobs that a run of a transaction adds or acknowledges, and the request that commits them.

That request goes to the route of the acknowledged job, or else to the queue of the first new job. The other
jobs are its ``further_jobs``.
"""

from dataclasses import replace
from typing import Any, NamedTuple

from raftkv.client.errors import DuplicateJob
from raftkv.client.http.executor import RequestExecutor
from raftkv.client.operations import Txn
from raftkv.client.queues.job import AsyncJob
from raftkv.client.queues.queue import AsyncQueue
from raftkv.errors import ConditionFailed, Outcome, TooLarge
from raftkv.protocol.queues import MAX_JOBS_PER_PUT


class _NewJob(NamedTuple):
    queue: AsyncQueue
    fields: dict[str, Any]
    has_own_id: bool


class JobChanges:
    """The jobs of one run."""

    def __init__(self, executor: RequestExecutor) -> None:
        self._executor = executor
        # By queue name and job id.
        self._new_jobs: dict[tuple[str, str], _NewJob] = {}
        self._acked_job: AsyncJob | None = None
        # Why the commit has failed, provided that the transaction's reads and requirements hold.
        self.duplicate_error: DuplicateJob | None = None

    def __bool__(self) -> bool:
        return bool(self._new_jobs) or self._acked_job is not None

    def add(self, queue: AsyncQueue, job_id: str, fields: dict[str, Any], *, has_own_id: bool) -> None:
        self._require_same_client(queue._executor, "queue")
        if (queue.name, job_id) in self._new_jobs:
            raise _make_duplicate_error(queue.name, [job_id])
        if len(self._new_jobs) == MAX_JOBS_PER_PUT:
            raise TooLarge(f"nothing was written: a transaction can add {MAX_JOBS_PER_PUT} jobs. Split it")
        self._new_jobs[queue.name, job_id] = _NewJob(queue, fields, has_own_id)

    def ack(self, job: AsyncJob) -> None:
        self._require_same_client(job._executor, "job")
        if self._acked_job not in (None, job):
            raise ValueError(f"a transaction can acknowledge one job, and already has {self._acked_job!r}")
        self._acked_job = job

    def _require_same_client(self, executor: RequestExecutor, noun: str) -> None:
        if executor is not self._executor:
            raise ValueError(f"the {noun} belongs to another client: call transact of that client")

    async def try_commit(self, txn: Txn, timeout_s: float) -> bool:
        """Commit the jobs with ``txn``. Return False if a condition doesn't hold, or an id is in use."""
        jobs = list(self._new_jobs.values())
        queue = jobs[0].queue if self._acked_job is None else None
        main_jobs = [job for job in jobs if queue is not None and job.queue.name == queue.name]
        # Without any operation, a node would add each job by itself.
        fields = replace(txn, then=txn.then or (Txn(),)).fields()
        del fields["else"]
        if further_jobs := [{"queue": job.queue.name, **job.fields} for job in jobs if job not in main_jobs]:
            fields["further_jobs"] = further_jobs
        try:
            if self._acked_job is not None:
                await self._acked_job._ack_in_transaction(fields, timeout_s)
                return True
            assert queue is not None
            fields["jobs"] = [job.fields for job in main_jobs]
            response = await queue._put_in_transaction(fields, timeout_s)
        except ConditionFailed as error:
            if error.outcome is not Outcome.NOT_APPLIED:
                raise
            if isinstance(duplicate := error.extra.get("duplicate"), dict):
                self.duplicate_error = _make_duplicate_error(duplicate["queue"], [duplicate["id"]])
            return False
        if response["jobs"][0]["added"]:
            return True
        if own_ids := [job.fields["id"] for job in main_jobs if job.has_own_id]:
            self.duplicate_error = _make_duplicate_error(queue.name, own_ids)
        return False


def _make_duplicate_error(queue_name: str, job_ids: list[str]) -> DuplicateJob:
    ids = " or ".join(map(repr, job_ids))
    return DuplicateJob(f"nothing was written: the queue {queue_name!r} already has a job with the id {ids}")
