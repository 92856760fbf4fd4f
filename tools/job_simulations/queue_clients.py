"""Queue producers and workers that report their actions to the model."""

import asyncio
import time
from collections.abc import Awaitable, Callable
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
from tools.job_simulations.queue_model import MAX_ATTEMPTS, ModelDelivery, ModelJob, QueueModel
from tools.shared_client.workload import UNAVAILABLE

# Job priorities for each queue. Negative priorities make a node select the next job differently.
QUEUES = {"mail": (0, 0, 1, 100), "images": (-100, -1, 0, 0, 7)}

# Job values. A large job exceeds the result size that a node stores for request retries.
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
    """Puts and cancels jobs, and pauses and clears queues."""

    def __init__(self, client: AsyncClient, model: QueueModel, clusters: HistoryGroupRegistry) -> None:
        self._client = client
        self._model = model
        self._random = clusters.world.random
        self._probes = clusters.world.probes

    def _new_job(self, queue: str, value: bytes, priority: int = 0, delay_s: float = 0.0) -> ModelJob:
        jobs = self._model.jobs
        job = ModelJob(queue, f"j{len(jobs)}", value, priority, self._model.now_s + delay_s)
        jobs[job.id] = job
        return job

    async def put(self) -> None:
        """Put one or several jobs, sometimes with a conditional write whose condition may fail."""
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
            job.writes = True
            job.may_be_added = draw < 0.95
            condition = absent if job.may_be_added else exists
            options |= {"writes": [Put(job.key("put"), "")], "when": [condition(job.key("put"))]}
        try:
            if len(jobs) > 1:
                await queue.put_many({new_job.id: new_job.value for new_job in jobs}, **options)
            else:
                await queue.put(job.value, id=job.id, if_duplicate="raise", **options)
        except ConditionFailed:
            job.require(not job.may_be_added, "is refused, although its condition holds")
        except UNAVAILABLE as error:
            for new_job in jobs if error.outcome is Outcome.NOT_APPLIED else ():
                new_job.require(not new_job.is_added, f"is added, but its producer gets {error!r}")
                new_job.may_be_added = False
        else:
            for new_job in jobs:
                new_job.require(new_job.is_added, "is lost: it was put, but isn't in the store")

    async def cancel(self) -> None:
        if not (jobs := [job for job in self._model.unfinished if not job.may_be_cancelled]):
            return
        job = self._random.choice(jobs)
        job.may_be_cancelled = True
        with suppress(*UNAVAILABLE):
            is_removed = await self._client.queue(job.queue).cancel(job.id)
            job.require(job.final_state, "is still there after it was cancelled")
            may_be_cleared = job.queue in self._model.cleared
            job.require(
                is_removed or may_be_cleared or job.final_state != "cancelled",
                "is cancelled, but the producer isn't told",
            )

    async def clear(self, name: str) -> None:
        self._model.cleared.add(name)
        with suppress(*UNAVAILABLE):
            self._probes["job cleared"] += await self._client.queue(name).clear()

    async def clear_counted(self, name: str, delay_s: float, timeout_s: float) -> None:
        """Check that a confirmed clear removes a delayed job that it has counted, but not a later one."""
        self._model.cleared.add(name)
        queue = self._client.queue(name)
        counted = self._new_job(name, _SMALL, delay_s=delay_s)
        await queue.put(counted.value, id=counted.id, delay=delay_s, timeout=timeout_s)
        _, cursor = await queue._api.count_jobs()
        later = self._new_job(name, _SMALL, delay_s=delay_s)
        await queue.put(later.value, id=later.id, delay=delay_s, timeout=timeout_s)
        await queue._api.clear(None, timeout_s, cursor)
        later.require(later.final_state != "cancelled", "is cleared, although it wasn't counted")
        counted.require(counted.final_state or counted.deliveries, "was counted, but isn't cleared")

    async def put_now(self, name: str, timeout_s: float) -> ModelJob:
        """Put a small job with no delay. Raises ``RaftkvError``."""
        job = self._new_job(name, _SMALL)
        await self._client.queue(name).put(job.value, id=job.id, timeout=timeout_s)
        return job

    async def put_backlog(self, name: str, count: int) -> None:
        """Put small jobs of one priority with no delay. Raises ``RaftkvError``."""
        priority = self._random.choice(QUEUES[name])
        jobs = [self._new_job(name, _SMALL, priority) for _ in range(count)]
        await self._client.queue(name).put_many({job.id: job.value for job in jobs}, priority=priority)

    async def pause(self, name: str, duration_s: float) -> None:
        """Pause a queue and resume it later. If a call fails, the queue may stay paused."""
        queue = self._client.queue(name)
        with suppress(*UNAVAILABLE):
            await queue.pause()
            if queue.name not in self._model.paused:
                raise InvariantViolation(f"the queue {queue.name} isn't paused after the call")
            await asyncio.sleep(duration_s)
            await queue.resume()
            self._probes["queue paused and resumed"] += 1


class ProcessLoop(NetworkLoop):
    def kill(self) -> None:
        """Kill the process without closing its coroutines, which would run their ``finally`` blocks."""
        self._closed = self._iteration_pending = True
        self.sockets.reset_connections(self)


class WorkerProcess:
    """A simulated worker process for ``queues``, which restarts whenever it exits.

    It calls ``work``, or ``get`` in a loop if ``concurrency`` is 0.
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

        # Retains the loops of dead processes, so that their coroutines aren't closed.
        self._loops: list[ProcessLoop] = []
        self._client: AsyncClient | None = None
        self._busy_slots = 0

        # Lower bound on when the process requested any job that it can still receive.
        self._requested_s = 0.0

    @property
    def loop(self) -> NetworkLoop:
        return self._loops[-1]

    def start(self) -> None:
        self._world.record_timeline_event(self.name, "starts")
        self._loops.append(ProcessLoop(self._sockets, self.name))  # type: ignore[abstract]
        self._client = None
        self._busy_slots = 0
        self._requested_s = self._model.now_s
        self.loop.create_task(self._main()).add_done_callback(self._on_exit)

    def kill(self, description: str = "is killed") -> None:
        if not self.loop.is_closed():
            self._world.record_timeline_event(self.name, description)
            self._world.probes["worker killed with a job"] += self._busy_slots > 0
            self.loop.kill()
            self._world.call_later(self._random.uniform(0, _RESTART_MS), self.start)

    def stop_gracefully(self) -> None:
        """Shut the process down gracefully, as SIGTERM does."""
        if self._client is not None:
            self._world.record_timeline_event(self.name, "is told to stop")
            self._world.probes["worker stopped with a job"] += self._busy_slots > 0
            self.loop.post_external_callback(self._client.stop)

    def pause(self, duration_ms: float) -> None:
        self._world.record_timeline_event(self.name, f"is paused for {duration_ms:.0f} ms")
        self.loop.pause()
        self._world.call_later(duration_ms, self.loop.resume)

    def _on_exit(self, main: asyncio.Task[None]) -> None:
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
                functions = dict.fromkeys(queues, self._handle_job)
                await client.work(functions, concurrency=self._concurrency, grace=_GRACE_S)
            while not client.stopping:
                with suppress(*UNAVAILABLE, JobLost, NoSuchLease, _InjectedJobFailure):
                    await self._get(random.choice(queues))

    async def _get(self, queue: AsyncQueue) -> None:
        self._requested_s = self._model.now_s
        if (received := await queue.get(wait=self._random.choice((0.0, 0.3, 2.0)))) is not None:
            async with received:
                await self._handle_job(received)

    async def _handle_job(self, received: AsyncJob) -> None:
        """Run a job, and fail the simulation on an unexpected error, which the worker would only log."""
        try:
            await self._run_job(received)
        except (*UNAVAILABLE, JobLost, _InjectedJobFailure):
            raise
        except Exception as error:
            self._world.fail(error)
        finally:
            if received._claimed.is_cancelled:
                self._world.probes["worker told of a cancellation"] += 1
                if self._model.jobs[received.id].final_state != "cancelled":
                    self._world.fail(InvariantViolation(f"{received!r} is taken for cancelled, but isn't"))

    async def _run_job(self, received: AsyncJob) -> None:
        job, delivery = self._model.record_arrival(received, self._requested_s)
        self._busy_slots += 1
        try:
            if job.value == _KILLS:
                self._world.call_later(0.0, partial(self.kill, f"is killed by the job {job.id}"))
                await asyncio.Event().wait()
            await asyncio.sleep(self._random.choice(_WORK_S))
        finally:
            if self._busy_slots == self._concurrency:
                self._requested_s = self._model.now_s
            self._busy_slots -= 1
        await self._finish_job(received, job, delivery)

    async def _finish_job(self, received: AsyncJob, job: ModelJob, delivery: ModelDelivery) -> None:
        draw = self._random.random()
        if job.value == _FAILS or draw < 0.05:
            delivery.error = f"failure {delivery.token}"
            raise _InjectedJobFailure(delivery.error)
        if draw < 0.07:
            delivery.error = f"no use {delivery.token}"
            delivery.gives_up = True
            await received.give_up(delivery.error)
            job.require(job.final_state, "stays in its queue, although it was given up")
        elif draw < 0.09:
            delivery.error = NotANumber.__name__
            with suppress(NotANumber):
                await received.ack(Put(job.key("done"), "text"), Increment(job.key("done")))
        elif draw < 0.15:
            delay_s = self._random.choice(_DELAYS_S)
            until_s = self._model.now_s + delay_s
            await received.retry(delay_s)
            self._model.record_retry_delay(job, delivery, until_s)
        elif draw < 0.17:
            delay_s = self._random.choice(_DELAYS_S)
            until_s = self._model.now_s + delay_s
            await received.release(delay=delay_s)
            self._model.record_retry_delay(job, delivery, until_s)
        elif draw < 0.2:
            await received.release()
        else:
            # Without a write, the worker acknowledges automatically, and may claim the next job in the same
            # request.
            delivery.is_ack_requested = True
            delivery.writes = draw < 0.6
            if delivery.writes:
                # Django tasks use ``ack_and_prefetch``, which may claim the next job.
                acknowledge = self._random.choice((received.ack, received._claimed.ack_and_prefetch))
                await self._acknowledge(acknowledge, job, delivery)

    async def _acknowledge(
        self, acknowledge: Callable[[Put], Awaitable[object]], job: ModelJob, delivery: ModelDelivery
    ) -> None:
        def is_applied() -> bool:
            return job.final_state == "acknowledged" and job.deliveries[-1] is delivery

        try:
            await acknowledge(Put(job.key("done"), str(delivery.token)))
        except RaftkvError as error:
            self._world.probes["acknowledgement of a lost job refused"] += isinstance(error, JobLost)
            if error.outcome is Outcome.NOT_APPLIED:
                job.require(not is_applied(), f"is acknowledged, but its worker gets {error!r}")
                delivery.is_ack_requested = False
            raise
        job.require(is_applied(), "isn't acknowledged, but its worker is told so")


class _InjectedJobFailure(Exception):
    """A deliberate failure of a job attempt."""
