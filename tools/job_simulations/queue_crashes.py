"""A simulation in which some jobs kill each worker that runs them. Only those may become dead letters.

The workers serve two queues with different ``max_attempts``. There are no other faults, because a job can't
be told from a killer if its workers keep dying for other reasons. The seeds take turns:

- One killer, which must take no healthy job along.
- Several killers, so that a suspect may have to wait for a killer that isn't suspected yet.
- One killer, and an exclusive mode that ends before most jobs do.

In the last two, a process may die between claiming a suspect and releasing it. That counts as a crash.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from itertools import takewhile
from typing import Any
from unittest.mock import patch

from raftkv import AsyncClient, AsyncJob
from raftkv.client.queues import isolation
from raftkv.sim.history.plan import HistoryPlan
from raftkv.sim.report import SimulationReport, run_and_report
from tools.job_simulations.queue_clients import QUEUES, WorkerProcess
from tools.job_simulations.queue_model import ModelDelivery, ModelJob
from tools.job_simulations.queue_run import QueueSimulation

PROBES = (
    "healthy job runs alone",
    "suspect released",
    "job starts beside a long suspect",
)
UNLUCKY_PROBE = "worker killed before it could release a suspect"

_KILLS = b"kills"
_HEALTHY = b"healthy"
_HEALTHY_JOBS = 24
_SEVERAL_KILLERS = 4
_MAX_ATTEMPTS = (1, 2, 3, 5)
_SLOTS = 4
_TTL_S = 2.0
_WORK_S = (0.1, 1.0, 3.0)
_TIMES_TO_KILL_S = (0.0, 0.5, 2.0)
_SHORT_EXCLUSIVE_S = 0.8

# Upper bound on the time from a claim until its worker has released the job.
_RELEASE_S = 0.1

_PUT_TIMEOUT_S = 30.0
_DRAIN_TIMEOUT_S = 300.0
_POLL_S = 0.25


def simulate_crashing_jobs(seed: int) -> SimulationReport:
    """Run the simulation for one seed."""
    return run_and_report(_CrashSimulation(seed))


class _CrashSimulation(QueueSimulation):
    def __init__(self, seed: int) -> None:
        super().__init__(seed, HistoryPlan(archive_limits_bytes=(0,), adds_second_group=seed % 4 >= 2))
        self._killer_count = _SEVERAL_KILLERS if seed % 3 == 1 else 1
        self._is_exclusive_mode_short = seed % 3 == 2
        self._kill_times_s: list[float] = []

    def play(self) -> None:
        exclusive_s = _SHORT_EXCLUSIVE_S if self._is_exclusive_mode_short else isolation.MAX_EXCLUSIVE_S
        with patch.object(isolation, "MAX_EXCLUSIVE_S", exclusive_s):
            super().play()

    async def run_scenario(self) -> None:
        random = self.world.random
        model = self._queues
        connect = partial(self._connect, await self._prepare_store())
        async with connect() as client:
            await self._put_jobs(client)
        max_attempts = dict(zip(QUEUES, random.sample(_MAX_ATTEMPTS, len(QUEUES)), strict=True))
        for name in ("w1", "w2")[: random.randint(1, 2)]:
            worker = _CrashingWorker(
                name,
                connect,
                model,
                self.clusters,
                max_attempts=max_attempts,
                may_join_suspect=self._is_exclusive_mode_short,
                on_kill=lambda: self._kill_times_s.append(model.now_s),
            )
            worker.start()
            self._workers.append(worker)
        deadline_s = model.now_s + _DRAIN_TIMEOUT_S
        while model.unfinished:
            model.unfinished[0].require(model.now_s < deadline_s, "never ends")
            await asyncio.sleep(_POLL_S)
        for job in model.jobs.values():
            self._check_outcome(job, max_attempts[job.queue])

    async def _put_jobs(self, client: AsyncClient) -> None:
        random = self.world.random
        values = [_KILLS] * self._killer_count + [_HEALTHY] * _HEALTHY_JOBS
        random.shuffle(values)
        for number, value in enumerate(values):
            job = ModelJob(random.choice(tuple(QUEUES)), f"j{number}", value, 0, self._queues.now_s)
            self._queues.jobs[job.id] = job
            await client.queue(job.queue).put(value, id=job.id, timeout=_PUT_TIMEOUT_S)

    def _check_outcome(self, job: ModelJob, max_attempts: int) -> None:
        crashes = [delivery for delivery in job.deliveries if delivery.ending == "expired"]
        self.world.probes["suspect released"] += any(
            delivery.ending == "requeued" and _is_suspect(job, delivery) for delivery in job.deliveries
        )
        if job.value == _KILLS:
            job.require(job.has_died, "kills its workers, but isn't a dead letter")
            # A claim that never reaches its handler also counts, if another killer ends the process.
            run_count = sum(delivery.has_arrived for delivery in crashes)
            is_in_time = run_count <= max(3, max_attempts) <= len(crashes)
            job.require(is_in_time, f"is given up after {len(crashes)} crashes and {run_count} runs")
        elif job.has_died:
            last = crashes[-1]
            is_unlucky = not last.has_arrived and any(
                abs(time_s - last.claimed_at_s) < _RELEASE_S for time_s in self._kill_times_s
            )
            may_be_unlucky = self._killer_count > 1 or self._is_exclusive_mode_short
            job.require(is_unlucky and may_be_unlucky, "is healthy, but has become a dead letter")
            self.world.probes[UNLUCKY_PROBE] += 1


class _CrashingWorker(WorkerProcess):
    """A worker of all queues, which checks which jobs share its process."""

    def __init__(
        self, *args: Any, max_attempts: dict[str, int], may_join_suspect: bool, on_kill: Callable[[], None]
    ) -> None:
        super().__init__(*args, queues=tuple(max_attempts), concurrency=_SLOTS)
        self._max_attempts = max_attempts
        self._may_join_suspect = may_join_suspect
        self._on_kill = on_kill
        # The ids of the running jobs, and whether each is a suspect.
        self._running: dict[str, bool] = {}

    async def _main(self) -> None:
        self._running = {}
        async with self._connect() as client:
            queues = [
                client.queue(name, max_attempts=count, ttl=_TTL_S)
                for name, count in self._max_attempts.items()
            ]
            await client.work(dict.fromkeys(queues, self._handle_job), concurrency=self._concurrency)

    async def _run_job(self, received: AsyncJob) -> None:
        job, delivery = self._model.record_arrival(received, self._requested_s)
        is_suspect = _is_suspect(job, delivery)
        job.require(received._claimed.runs_alone == is_suspect, f"is misjudged after {job.deliveries}")
        self._check_company(job, is_suspect=is_suspect)
        self._running[job.id] = is_suspect
        if job.value == _KILLS:
            await asyncio.sleep(self._random.choice(_TIMES_TO_KILL_S))
            self._on_kill()
            self._world.call_later(0.0, partial(self.kill, f"is killed by the job {job.id}"))
            await asyncio.Event().wait()
        self._world.probes["healthy job runs alone"] += is_suspect
        await asyncio.sleep(self._random.choice(_WORK_S))
        del self._running[job.id]
        delivery.is_ack_requested = True

    def _check_company(self, job: ModelJob, *, is_suspect: bool) -> None:
        joins_suspect = any(self._running.values())
        job.require(not (is_suspect and joins_suspect), f"is a second suspect beside {self._running}")
        if self._may_join_suspect:
            self._world.probes["job starts beside a long suspect"] += joins_suspect
        elif is_suspect or joins_suspect:
            job.require(not self._running, f"breaks an isolation: it starts beside {self._running}")


def _is_suspect(job: ModelJob, delivery: ModelDelivery) -> bool:
    """Return whether two crashes precede ``delivery``. These jobs never fail, so crashes are in a row."""
    earlier = takewhile(lambda each: each is not delivery, job.deliveries)
    return sum(each.ending == "expired" for each in earlier) >= 2
