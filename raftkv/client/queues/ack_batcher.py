"""Group commit for a worker's acknowledgements: slots that finish together share one request and one write.

- The write also claims at most one job for each of these slots, so no job waits behind a busy slot.
- A batch leaves once it is large, or as large as all in-flight batches together. It never waits for a timer.
- A background task sends each batch, so interrupting one slot doesn't affect the others.
- A batch is atomic. If it is rejected, for example because one job was cancelled, each slot sends its own
  request. That is safe even if the batch was applied, because a receipt can be used only once.
"""

import json
from collections import deque
from collections.abc import Mapping, Sequence
from contextlib import suppress
from copy import copy
from dataclasses import dataclass, field
from typing import Any

from raftkv.base.durations import Duration
from raftkv.client.errors import Unreachable
from raftkv.client.forks import register_fork_listener
from raftkv.client.http.failures import is_cluster_unavailable_error
from raftkv.client.queues.calls import QueueApiClient
from raftkv.client.runtime.interface import Event, Task
from raftkv.errors import JobLost, Outcome, RaftkvError
from raftkv.protocol.queues import MAX_JOBS_PER_ACK

# With fewer running jobs, waiting for an in-flight batch costs more time than batching saves.
MIN_RUNNING_JOBS = 8

# Waiting for more would save little, and leave the client idle while the nodes work.
_LARGE_BATCH_SIZE = 16

# An acknowledgement whose writes have more JSON than this is sent alone. That bounds the size of a batch.
_MAX_WRITES_BYTES = 4 << 10

# A slot's response or error. None means that the slot must send its own request.
_AckResult = dict[str, Any] | Exception | None


@dataclass(slots=True, eq=False)
class _PendingAck:
    document: Mapping[str, Any]
    timeout: Duration | None
    done: Event
    result: _AckResult = None
    # Whether the slot was interrupted, and no longer waits for the result.
    is_abandoned: bool = False
    # Whether the batch has failed in a way that leaves open if it was applied.
    is_outcome_unknown: bool = False


@dataclass(slots=True, eq=False)
class _Batch:
    acks: list[_PendingAck] = field(default_factory=list)
    # Whether the batch's task has yet to collect the waiting acknowledgements.
    is_open: bool = True


class AckBatcher:
    """Batches acknowledgements that have the same ``next`` field.

    Threads share it without a lock. Ctrl-C can interrupt a slot at any line, so only the background tasks
    ever hold other slots' acknowledgements.
    """

    def __init__(self, api: QueueApiClient) -> None:
        self._api = api
        self._runtime = api.executor.runtime
        self.after_fork()
        register_fork_listener(self)

    def after_fork(self) -> None:
        """Start empty. A forked child must neither send nor wait for its parent's acknowledgements."""
        self._waiting: deque[_PendingAck] = deque()
        self._inflight: set[_PendingAck] = set()
        self._tasks: dict[_Batch, Task[None]] = {}

    async def ack(self, document: Mapping[str, Any], timeout: Duration | None) -> dict[str, Any]:
        """Acknowledge a job, and return a response with this slot's next ``job``. Raises ``RaftkvError``.

        ``document`` is the body of a single request. ``timeout`` applies to each request that is sent.
        """
        is_small = "then" not in document or len(json.dumps(document["then"])) <= _MAX_WRITES_BYTES
        ack = _PendingAck(document, timeout, self._runtime.create_event())
        if is_small:
            result = await self._join_batch(ack)
            if isinstance(result, Exception):
                raise result
            if result is not None:
                return result
        try:
            return await self._api.report_job_outcome("/ack", document, timeout=timeout)
        except JobLost as error:
            if not ack.is_outcome_unknown:
                raise
            # ``JobLost`` would claim that the acknowledgement has failed.
            detail = "the delivery has ended, possibly by a batch of acknowledgements whose response was lost"
            raise Unreachable(detail, outcome=Outcome.UNKNOWN) from error

    async def _join_batch(self, ack: _PendingAck) -> _AckResult:
        try:
            self._waiting.append(ack)
            self._start_batch_if_due()
            await ack.done.wait()
        except BaseException:
            self._abandon(ack)
            raise
        return ack.result

    def _abandon(self, ack: _PendingAck) -> None:
        """Withdraw an acknowledgement, or cancel its batch if no other slot waits for that."""
        ack.is_abandoned = True
        with suppress(ValueError):
            self._waiting.remove(ack)
        for batch, task in self._tasks.copy().items():
            if ack in batch.acks and all(member.is_abandoned for member in batch.acks):
                self._runtime.cancel(task)

    def _start_batch_if_due(self) -> None:
        if not self._waiting or len(self._waiting) < min(len(self._inflight), _LARGE_BATCH_SIZE):
            return
        if any(batch.is_open and not task.done() for batch, task in self._tasks.copy().items()):
            return
        batch = _Batch()
        try:
            task = self._runtime.spawn(self._run_batch(batch))
        except RuntimeError:
            # No thread can be started, so each slot sends its own request.
            for ack in self._pop_waiting(len(self._waiting)):
                ack.done.set()
            return
        self._tasks[batch] = task
        task.add_done_callback(lambda _: self._tasks.pop(batch))

    def _pop_waiting(self, limit: int) -> list[_PendingAck]:
        acks: list[_PendingAck] = []
        with suppress(IndexError):
            while len(acks) < limit:
                acks.append(self._waiting.popleft())
        return acks

    async def _run_batch(self, batch: _Batch) -> None:
        # NB: Close the batch first. Then a concurrent acknowledgement either joins it, or sees it closed.
        batch.is_open = False
        batch.acks = self._pop_waiting(MAX_JOBS_PER_ACK)
        acks = batch.acks
        if not acks:
            return
        try:
            self._inflight.update(acks)
            self._start_batch_if_due()
            await self._send(acks)
        except BaseException as error:
            was_not_applied = isinstance(error, RaftkvError) and error.outcome is Outcome.NOT_APPLIED
            for ack in acks:
                ack.is_outcome_unknown = not was_not_applied
                ack.result = _derive_slot_error(error, len(acks))
            if not isinstance(error, Exception):
                raise
        finally:
            self._inflight.difference_update(acks)
            for ack in acks:
                ack.done.set()
            self._start_batch_if_due()

    async def _send(self, acks: Sequence[_PendingAck]) -> None:
        """Send one request for ``acks``, and distribute the jobs that it has claimed."""
        first, *others = acks
        document = dict(first.document)
        if others:
            document["also"] = [ack.document["receipt"] for ack in others]
            document["then"] = [write for ack in acks for write in ack.document.get("then", ())]
        response = await self._api.report_job_outcome("/ack", document, timeout=acks[-1].timeout)
        # A job that is left over is an orphan, which the ``WorkerLease`` releases.
        jobs = iter([response["job"], *response.get("also", ())])
        for ack in acks:
            if not ack.is_abandoned:
                ack.result = {"job": next(jobs, None)}


def _derive_slot_error(error: BaseException, batch_size: int) -> Exception | None:
    """Return the error for one slot of a failed batch, or None if the slot must send its own request."""
    if batch_size == 1 and isinstance(error, Exception):
        return error
    if isinstance(error, RaftkvError) and is_cluster_unavailable_error(error):
        return copy(error)
    return None
