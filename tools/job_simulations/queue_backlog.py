"""A simulation in which workers with 16 slots drain a backlog, so that they acknowledge jobs in batches.

It has the faults of ``queue_run.py``, whose workers have too few slots for batches. In addition, some members
of a batch are cancelled, have invalid writes, or are interrupted. That must not affect the other members.
"""

import asyncio
from contextlib import suppress
from functools import partial
from itertools import groupby

from raftkv import AsyncJob, Increment, NotANumber, Put
from raftkv.consensus.types import InvariantViolation
from raftkv.errors import JobLost, Outcome
from raftkv.sim.report import SimulationReport, run_and_report
from raftkv.state_machine.commands.operations import CLAIM_SUFFIX
from raftkv.state_machine.store.history import Change
from tools.job_simulations.queue_clients import Producer, WorkerProcess
from tools.job_simulations.queue_model import ModelDelivery, ModelJob
from tools.job_simulations.queue_run import QueueSimulation
from tools.shared_client.workload import UNAVAILABLE

BATCH_PROBE = "jobs acknowledged in a batch"

_SLOTS = 16
_BACKLOG_JOBS = 400
_JOBS_PER_PUT = 20

# Jobs finish at multiples of this time, so that many finish together.
_TICK_S = 0.25

# About the latency of a write, so that slots are interrupted before, during and after their batch.
_MAX_INTERRUPT_DELAY_S = 0.01


def simulate_backlog(seed: int) -> SimulationReport:
    """Run the simulation for one seed."""
    return run_and_report(_BacklogSimulation(seed))


class _BacklogSimulation(QueueSimulation):
    async def run_scenario(self) -> None:
        self._set_change_observer(self._check_changes)
        connect = partial(self._connect, await self._prepare_store())
        client = connect()
        producer = Producer(client, self._queues, self.clusters)
        for _ in range(_BACKLOG_JOBS // _JOBS_PER_PUT):
            await self._retry_while_unavailable(partial(producer.put_backlog, "mail", _JOBS_PER_PUT))
        for name, queues in {"w1": ("mail",), "w2": ("mail", "images")}.items():
            worker = _BatchingWorker(
                name, connect, self._queues, self.clusters, queues=queues, concurrency=_SLOTS
            )
            worker.start()
            self._workers.append(worker)
        await self._work_with_faults(producer)
        self._heal_groups()
        await self._drain(client)
        await client.close()

    def _check_changes(self, changes: list[Change]) -> None:
        self._queues.record_changes(changes)
        for _, revision_changes in groupby(changes, lambda change: change[0]):
            rows = {key: row for _, key, _, row in revision_changes}
            finished = sum(b"/ids/" in key and row is None for key, row in rows.items())
            claimed = sum(key.endswith(CLAIM_SUFFIX) and row is not None for key, row in rows.items())
            if claimed > max(1, finished):
                raise InvariantViolation(f"{claimed} jobs are claimed for {finished} free slots")
            if finished > 1:
                self.world.probes[BATCH_PROBE] += 1


class _BatchingWorker(WorkerProcess):
    async def _finish_job(self, received: AsyncJob, job: ModelJob, delivery: ModelDelivery) -> None:
        draw = self._random.random()
        if draw < 0.02:
            assert self._client is not None
            job.may_be_cancelled = True
            with suppress(*UNAVAILABLE):
                await self._client.queue(job.queue).cancel(job.id)
        await asyncio.sleep(_TICK_S - self._model.now_s % _TICK_S)
        acknowledge = received._claimed.ack_and_prefetch
        if draw > 0.98:
            with suppress(NotANumber):
                await acknowledge(Put(job.key("done"), "text"), Increment(job.key("done")))
        delivery.is_ack_requested = True
        delivery.writes = True
        interrupt_after_s = None
        if self._random.random() < 0.02:
            interrupt_after_s = self._random.uniform(0, _MAX_INTERRUPT_DELAY_S)
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(interrupt_after_s):
                    await self._acknowledge(acknowledge, job, delivery)
        except JobLost as error:
            if error.outcome is Outcome.NOT_APPLIED:
                job.require(job.running is not delivery, f"still runs, but its worker gets {error!r}")
            raise
