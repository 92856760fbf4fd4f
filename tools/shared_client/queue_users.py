"""Producers and workers of queues, which tell the model what they do."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from functools import partial
from typing import Any

from raftkv import AsyncClient, AsyncJob, AsyncQueue, Increment, NotANumber, Put, absent, exists
from raftkv.consensus.types import InvariantViolation
from raftkv.errors import ConditionFailed, JobLost, NoSuchLease, Outcome, RaftkvError
from raftkv.sim.history.groups import HistoryGroupRegistry
from raftkv.sim.world.network_loop import NetworkLoop
from raftkv.state_machine.commands.results import MAX_STORED_RESULT_BYTES
from tools.shared_client.queue_model import MAX_ATTEMPTS, Delivery, Job, QueueModel
from tools.shared_client.workload import UNAVAILABLE

# Each queue has jobs with these priorities. With one below 0, a node chooses the next job in another way.
QUEUES = {"mail": (0, 0, 1, 100), "images": (-100, -1, 0, 0, 7)}

# The node doesn't keep a large job for the retry of a request.
_SMALL = b"small"
_LARGE = bytes(MAX_STORED_RESULT_BYTES + 1)
_FAILS = b"fails"
_KILLS = b"kills"
_VALUES = (*[_SMALL] * 40, *[_LARGE] * 8, _FAILS, _FAILS, _KILLS)
_DELAYS_S = (0.0, 0.0, 0.0, 0.05, 0.5, 2.0)
_TIMEOUTS_S = (0.15, 1.0, 5.0, 5.0)
_TTLS_S = (2.0, 6.0)
_WORK_S = (0.0, 0.01, 0.1, 0.4)
_BACKOFF_S = _GRACE_S = 0.2
_RESTART_MS = 1_000.0


class Producer:
    """Puts and cancels jobs, and pauses queues."""

    def __init__(self, client: AsyncClient, model: QueueModel, clusters: HistoryGroupRegistry) -> None:
        self._client = client
        self._model = model
        self._random = clusters.world.random
        self._probes = clusters.world.probes

    def _new_job(self, queue: str, value: bytes, priority: int = 0, delay_s: float = 0.0) -> Job:
        jobs = self._model.jobs
        job = Job(queue, f"j{len(jobs)}", value, priority, self._model.now_s + delay_s)
        jobs[job.id] = job
        return job

    async def put(self) -> None:
        """Puts one job or several, sometimes with a write, whose condition may be false."""
        random = self._random
        name = random.choice(tuple(QUEUES))
        delay_s = random.choice(_DELAYS_S)
        draw = random.random()
        queue = self._client.queue(name)
        priority = random.choice(QUEUES[name])
        values = random.choices(_VALUES, k=3 if draw < 0.2 else 1)
        job, *_ = jobs = [self._new_job(name, value, priority, delay_s) for value in values]
        options: dict[str, Any] = {"priority": priority, "timeout": random.choice(_TIMEOUTS_S)}
        at = datetime.fromtimestamp(time.time() + delay_s, UTC)
        options |= random.choice(({"delay": delay_s}, {"at": at}))
        if draw > 0.6:
            job.writes, job.may_be_added = True, draw < 0.95
            condition = absent if job.may_be_added else exists
            options |= {"writes": [Put(job.key("put"), "")], "when": [condition(job.key("put"))]}
        try:
            if len(jobs) > 1:
                await queue.put_many({each.id: each.value for each in jobs}, **options)
            else:
                await queue.put(job.value, id=job.id, if_duplicate="raise", **options)
        except ConditionFailed:
            job.require(not job.may_be_added, "is refused, although its condition holds")
        except UNAVAILABLE as error:
            for each in jobs if error.outcome is Outcome.NOT_APPLIED else ():
                each.require(not each.is_added, f"is added, but its producer gets {error!r}")
                each.may_be_added = False
        else:
            for each in jobs:
                each.require(each.is_added, "is lost: it was put, but isn't in the store")

    async def cancel(self) -> None:
        if not (jobs := [each for each in self._model.unfinished if not each.may_be_cancelled]):
            return
        job = self._random.choice(jobs)
        job.may_be_cancelled = True
        with suppress(*UNAVAILABLE):
            is_removed = await self._client.queue(job.queue).cancel(job.id)
            job.require(job.end, "is still there after it was cancelled")
            job.require(is_removed or job.end != "cancelled", "is cancelled, but the producer isn't told")

    async def put_now(self, name: str, timeout_s: float) -> Job:
        """Puts an ordinary job. Raises ``RaftkvError``."""
        job = self._new_job(name, _SMALL)
        await self._client.queue(name).put(job.value, id=job.id, timeout=timeout_s)
        return job

    async def pause(self, name: str, for_s: float) -> None:
        """Pauses a queue for a while. If a call fails, it may stay paused."""
        queue = self._client.queue(name)
        with suppress(*UNAVAILABLE):
            await queue.pause()
            if queue.name not in self._model.paused:
                raise InvariantViolation(f"the queue {queue.name} isn't paused after the call")
            await asyncio.sleep(for_s)
            await queue.resume()
            self._probes["queue paused and resumed"] += 1


class _ProcessLoop(NetworkLoop):
    def kill(self) -> None:
        """Ends the process. Its coroutines aren't closed, because that would run their ``finally`` blocks."""
        self._closed = self._iteration_pending = True
        self.sockets.reset_connections(self)


class WorkerProcess:
    """A process that works on ``queues``, and is started again when it has ended.

    With a ``concurrency``, it calls ``work``. With 0, it calls ``get`` in a loop.
    """

    def __init__(
        self,
        name: str,
        connect: Callable[..., AsyncClient],
        model: QueueModel,
        clusters: HistoryGroupRegistry,
        *,
        queues: tuple[str, ...],
        concurrency: int,
    ) -> None:
        self.name = name
        self._connect = connect
        self._model = model
        self._sockets = clusters.sockets
        self._world = clusters.world
        self._random = clusters.world.random
        self._queues = queues
        self._concurrency = concurrency

        # The loops of ended processes stay here, so that their coroutines aren't closed.
        self._loops: list[_ProcessLoop] = []
        self._client: AsyncClient | None = None
        self._busy_slots = 0

        # The process has asked for each job that it can still get at this time or later.
        self._asked_s = 0.0

    @property
    def loop(self) -> NetworkLoop:
        return self._loops[-1]

    def start(self) -> None:
        self._world.record_timeline_event(self.name, "starts")
        self._loops.append(_ProcessLoop(self._sockets, self.name))  # type: ignore[abstract]
        self._client, self._busy_slots, self._asked_s = None, 0, self._model.now_s
        self.loop.create_task(self._main()).add_done_callback(self._note_exit)

    def kill(self, how: str = "is killed") -> None:
        if not self.loop.is_closed():
            self._world.record_timeline_event(self.name, how)
            self._world.probes["worker killed with a job"] += self._busy_slots > 0
            self.loop.kill()
            self._world.call_later(self._random.uniform(0, _RESTART_MS), self.start)

    def deploy(self) -> None:
        """Stops the process in an orderly way, as SIGTERM does."""
        if self._client is not None:
            self._world.record_timeline_event(self.name, "is told to stop")
            self._world.probes["worker stopped with a job"] += self._busy_slots > 0
            self.loop.post_external_callback(self._client.stop)

    def pause(self, for_ms: float) -> None:
        self._world.record_timeline_event(self.name, f"is paused for {for_ms:.0f} ms")
        self.loop.pause()
        self._world.call_later(for_ms, self.loop.resume)

    def _note_exit(self, main: asyncio.Task[None]) -> None:
        if (error := main.exception()) is not None:
            self._world.fail(error)
        self._world.call_later(0.0, partial(self.kill, "exits"))

    async def _main(self) -> None:
        random = self._random
        async with self._connect(
            timeout=random.choice(_TIMEOUTS_S[1:]), learn=random.random() < 0.5
        ) as client:
            self._client = client
            options = {"ttl": random.choice(_TTLS_S), "backoff": _BACKOFF_S}
            queues = [client.queue(name, max_attempts=MAX_ATTEMPTS, **options) for name in self._queues]
            if self._concurrency:
                functions = dict.fromkeys(queues, self._work_on)
                await client.work(functions, concurrency=self._concurrency, grace=_GRACE_S)
            while not client.stopping:
                with suppress(*UNAVAILABLE, JobLost, NoSuchLease, _Failed):
                    await self._get(random.choice(queues))

    async def _get(self, queue: AsyncQueue) -> None:
        self._asked_s = self._model.now_s
        if (taken := await queue.get(wait=self._random.choice((0.0, 0.3, 2.0)))) is not None:
            async with taken:
                await self._work_on(taken)

    async def _work_on(self, taken: AsyncJob) -> None:
        """A worker only logs the errors of its function, but an unexpected one must end the run."""
        try:
            await self._run(taken)
        except (*UNAVAILABLE, JobLost, _Failed):
            raise
        except Exception as error:
            self._world.fail(error)

    async def _run(self, taken: AsyncJob) -> None:
        job, delivery = self._model.note_arrival(taken, self._asked_s)
        self._busy_slots += 1
        try:
            if job.value == _KILLS:
                self._world.call_later(0.0, partial(self.kill, f"is killed by the job {job.id}"))
                await asyncio.Event().wait()
            await asyncio.sleep(self._random.choice(_WORK_S))
        finally:
            if self._busy_slots == self._concurrency:
                self._asked_s = self._model.now_s
            self._busy_slots -= 1
        await self._end(taken, job, delivery)

    async def _end(self, taken: AsyncJob, job: Job, delivery: Delivery) -> None:
        draw = self._random.random()
        if job.value == _FAILS or draw < 0.05:
            delivery.error = f"failure {delivery.token}"
            raise _Failed(delivery.error)
        if draw < 0.07:
            delivery.error, delivery.gives_up = f"no use {delivery.token}", True
            await taken.give_up(delivery.error)
            job.require(job.end, "stays in its queue, although it was given up")
        elif draw < 0.09:
            delivery.error = NotANumber.__name__
            with suppress(NotANumber):
                await taken.ack(Put(job.key("done"), "text"), Increment(job.key("done")))
        elif draw < 0.15:
            delay_s = self._random.choice(_DELAYS_S)
            until_s = self._model.now_s + delay_s
            await taken.retry(delay_s)
            self._model.note_delay(job, delivery, until_s)
        elif draw < 0.2:
            await taken.release()
        else:
            # Without a write, the worker acknowledges the job, and may take the next one with that.
            delivery.is_finished, delivery.writes = True, draw < 0.6
            if delivery.writes:
                await self._acknowledge(taken, job, delivery)

    async def _acknowledge(self, taken: AsyncJob, job: Job, delivery: Delivery) -> None:
        def is_applied() -> bool:
            return job.end == "acknowledged" and job.deliveries[-1] is delivery

        # Django's tasks end in the second way, which may take the next job.
        acknowledge = self._random.choice((taken.ack, taken._claimed.ack_and_prefetch))
        try:
            await acknowledge(Put(job.key("done"), str(delivery.token)))
        except RaftkvError as error:
            self._world.probes["acknowledgement of a lost job refused"] += isinstance(error, JobLost)
            if error.outcome is Outcome.NOT_APPLIED:
                job.require(not is_applied(), f"is acknowledged, but its worker gets {error!r}")
                delivery.is_finished = False
            raise
        job.require(is_applied(), "isn't acknowledged, but its worker is told so")


class _Failed(Exception):
    """The attempt of a job fails on purpose."""
