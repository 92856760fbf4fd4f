"""A simulation that compares each job's story, and the list of finished jobs, with the model.

It has the faults and workers of ``queue_run.py``. In addition, its nodes have archives, and its producer
clears the queues: during the faults, and afterwards just as a worker claims a new job.
"""

import asyncio
from datetime import datetime
from functools import partial

from raftkv import AsyncClient, AsyncQueue, JobAttempt, JobStory
from raftkv.consensus.types import InvariantViolation
from raftkv.sim.history.plan import LARGE_ARCHIVE_BYTES
from raftkv.sim.node.server import EPOCH_MS
from raftkv.sim.report import SimulationReport, run_and_report
from tools.job_simulations.queue_clients import QUEUES, Producer
from tools.job_simulations.queue_model import ModelDelivery, ModelJob
from tools.job_simulations.queue_run import QueueSimulation

PROBES = (
    "job cleared",
    "story: done",
    "story: dead",
    "story: cancelled",
    "attempt: failed",
    "attempt: released",
    "attempt: lease_ended",
    "attempt: cancelled",
    "finished job listed",
    "finished job not listed after a shard move",
)

_CLEAR_PROBABILITY = 0.2

# Number of races, and the maximum delay between the put and the clear, which is about the commit latency.
_RACES = 12
_RACE_S = 0.01
_RACE_INTERVAL_S = 0.5
_PUT_TIMEOUT_S = 30.0

# Small pages, so that cursors are used.
_PAGE_JOBS = 7

# Upper bound on the nodes' clock error.
_CLOCK_ERROR_S = 0.02


def simulate_stories(seed: int) -> SimulationReport:
    """Run the simulation for one seed."""
    return run_and_report(_StorySimulation(seed))


class _ClearingProducer(Producer):
    async def cancel(self) -> None:
        await super().cancel()
        if self._random.random() < _CLEAR_PROBABILITY:
            await self.clear(self._random.choice(tuple(QUEUES)))


class _StorySimulation(QueueSimulation):
    producer_class = _ClearingProducer
    archive_bytes = LARGE_ARCHIVE_BYTES

    async def _run_after_faults(self, producer: Producer, client: AsyncClient) -> None:
        await self._race_with_clears(producer)
        await producer.clear_counted(next(iter(QUEUES)), _RACE_INTERVAL_S, _PUT_TIMEOUT_S)
        await self._drain(client)
        for name in QUEUES:
            queue = client.queue(name)
            stories = {}
            for job in [job for job in self._queues.jobs.values() if job.queue == name and job.final_state]:
                found = await self._retry_while_unavailable(partial(queue.stories, job.id))
                job.require(len(found) == 1, f"has the stories {found}")
                self._check_story(job, found[0])
                stories[job.id] = found[0]
            await self._check_listing(queue, stories)

    async def _race_with_clears(self, producer: Producer) -> None:
        random = self.world.random
        for name in random.choices(tuple(QUEUES), k=_RACES):
            put_task = asyncio.create_task(producer.put_now(name, _PUT_TIMEOUT_S))
            await asyncio.sleep(random.uniform(0, _RACE_S))
            await producer.clear(name)
            await put_task
            await asyncio.sleep(_RACE_INTERVAL_S)

    def _check_story(self, job: ModelJob, story: JobStory) -> None:
        self.world.probes[f"story: {story.outcome}"] += 1
        job.require(story.outcome in _list_possible_outcomes(job), f"was {job.final_state}, but has {story}")
        job.require(story.value == job.value and story.has_all_attempts, f"has the incomplete {story}")
        job.require(_is_before(story.enqueued, job.added_at_s), f"has the wrong start in {story}")
        job.require(_is_before(story.ended, job.left_at_s), f"has the wrong end in {story}")
        deliveries = job.deliveries
        if job.has_died and deliveries[-1].stored_error.startswith("its worker has died"):
            # The node made this claim only to move the job.
            deliveries = deliveries[:-1]
        job.require(len(story.attempts) == len(deliveries), f"had {deliveries}, but has {story}")
        previous_end = story.enqueued
        for attempt, delivery in zip(story.attempts, deliveries, strict=True):
            self.world.probes[f"attempt: {attempt.result}"] += 1
            job.require(_matches(attempt, delivery, story), f"had {delivery}, but has {attempt}")
            times = [time for time in (previous_end, attempt.started, attempt.ended) if time is not None]
            job.require(times == sorted(times), f"has attempts out of order: {story}")
            previous_end = attempt.ended
        for attempt, following in zip(story.attempts, story.attempts[1:], strict=False):
            expected_number = attempt.number if attempt.result == "released" else attempt.number + 1
            job.require(following.number == expected_number, f"has miscounted attempts: {story}")

    async def _check_listing(self, queue: AsyncQueue, stories: dict[str, JobStory]) -> None:
        listed: list[JobStory] = []
        cursor = None
        while True:
            page = await self._retry_while_unavailable(
                partial(queue.finished_jobs, limit=_PAGE_JOBS, cursor=cursor)
            )
            listed += page.stories
            if (cursor := page.cursor) is None:
                break
        jobs = [self._queues.jobs[story.id] for story in listed]
        end_times_s = [job.left_at_s for job in jobs]
        if end_times_s != sorted(end_times_s, reverse=True) or len({job.id for job in jobs}) < len(jobs):
            raise InvariantViolation(f"the finished jobs of {queue.name} are repeated or out of order")
        listed_by_id = {story.id: story for story in listed}
        for job_id, story in stories.items():
            job = self._queues.jobs[job_id]
            assert story.enqueued is not None
            assert story.ended is not None
            if (entry := listed_by_id.get(job_id)) is None:
                self.world.probes["finished job not listed after a shard move"] += 1
                is_too_old = page.since is not None and story.ended <= page.since
                job.require(is_too_old and self.plan.adds_second_group, "isn't listed as finished")
            else:
                self.world.probes["finished job listed"] += 1
                has_moved = page.since is not None and story.enqueued <= page.since
                job.require(entry.outcome == story.outcome, f"is listed as {entry}, but has {story}")
                job.require(has_moved or entry == story, f"is listed as {entry}, but has {story}")


def _list_possible_outcomes(job: ModelJob) -> tuple[str, ...]:
    if job.has_died:
        return ("dead",)
    if job.final_state == "cancelled":
        return ("cancelled",)
    # The model can't tell which of two concurrent requests has won, unless the ack has a write.
    is_contested = job.may_be_cancelled and not job.deliveries[-1].writes
    return ("done", "cancelled") if is_contested else ("done",)


def _matches(attempt: JobAttempt, delivery: ModelDelivery, story: JobStory) -> bool:
    results: tuple[str | None, ...]
    if delivery.stored_error:
        results = ("failed",)
    elif delivery.ending == "requeued":
        # The number of the next attempt tells these apart.
        results = ("released", "crashed")
    elif delivery.ending == "expired":
        results = ("lease_ended",)
    else:
        results = (story.outcome,)
    return (
        attempt.result in results
        and attempt.error == delivery.stored_error
        and attempt.worker == "host:1"
        and delivery.attempt in (0, attempt.number)
        and _is_before(attempt.due, delivery.claimed_at_s)
        and _is_before(attempt.started, delivery.claimed_at_s)
        and _is_before(attempt.ended, delivery.ended_at_s)
    )


def _is_before(time: datetime | None, applied_at_s: float) -> bool:
    """Return whether a change has a time that is no later than when the first node applied it."""
    return time is not None and time.timestamp() - EPOCH_MS / 1000 <= applied_at_s + _CLOCK_ERROR_S
