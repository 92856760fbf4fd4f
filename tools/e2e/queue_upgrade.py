"""Upgrade a queue's nodes, workers and producers from the last release while jobs are being enqueued.

Authentication is enabled. Old and new workers and producers run together against old, mixed and new nodes.
Later, the queue is paused. A second queue always has a backlog, and an old and a new worker with 16 slots.
The new worker must acknowledge in batches once the nodes support them.

No job may be lost, become a dead letter, or start before it is due. Each job's acknowledgement increments a
counter, whose final value must be 1. Workers must not claim jobs during the pause. A request that races
with a replacement must apply once if it is retried at a node of the other build (``queue_retries.py``).
"""

import argparse
import asyncio
import json
import os
import secrets
import tempfile
import time
from asyncio.subprocess import Process
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field
from itertools import product
from pathlib import Path
from typing import Any

from raftkv import AsyncClient, AsyncQueue, Permission, QueueStats
from raftkv.client.http.credentials import TOKEN_VARIABLE
from tools.bench.common.harness import Cluster, echo, make_parser, report_verdict, run_main
from tools.e2e.builds import Build, running_build_cluster
from tools.e2e.clients import queue_program
from tools.e2e.clients.queue_program import (
    BACKLOG_COUNTERS,
    BACKLOG_QUEUE,
    COUNTERS,
    DEADLINE_S,
    DELAY_S,
    PRIORITIES,
    QUEUE,
)
from tools.e2e.queue_retries import QueueRetries
from tools.harness import access

PREFIX = f"queues/{{{QUEUE}}}/"
BACKLOG_PREFIX = f"queues/{{{BACKLOG_QUEUE}}}/"
JOBS_PER_STEP = 4
MIN_BATCHES = 10

# Delays use cluster time, which may differ from the system clock by this much after elections.
CLOCK_ERROR_S = 1.0


@dataclass(eq=False)
class QueueProcess:
    """A ``queue_program.py`` process. ``reports`` holds its parsed stdout, and ``log`` its stderr."""

    name: str
    process: Process
    log: Path
    reports: list[dict[str, Any]] = field(default_factory=list)
    is_stopped: bool = False

    def __post_init__(self) -> None:
        self._reading = asyncio.create_task(self._read())

    async def _read(self) -> None:
        assert self.process.stdout is not None
        async for line in self.process.stdout:
            self.reports.append(json.loads(line))

    def check(self) -> None:
        """Check that the process is running, or has exited with 0 after ``stop``."""
        status = self.process.returncode
        expected = 0 if self.is_stopped else None
        assert status == expected, f"{self.name} has exited with {status}:\n{self.log.read_text()[-2000:]}"

    async def stop(self) -> None:
        self.check()
        self.is_stopped = True
        self.process.terminate()
        await asyncio.wait_for(asyncio.gather(self.process.wait(), self._reading), DEADLINE_S)
        self.check()

    async def kill(self) -> None:
        with suppress(ProcessLookupError):
            self.process.kill()
        await asyncio.gather(self.process.wait(), self._reading)


class QueueUpgrade:
    """The steps of the upgrade. Each raises ``AssertionError`` if a check fails."""

    def __init__(self, cluster: Cluster, admin: AsyncClient, token: str, stack: AsyncExitStack) -> None:
        """Use ``token`` for the workers and producers, and kill them when ``stack`` closes."""
        self._cluster = cluster
        self._admin = admin
        self._queue = admin.queue(QUEUE)
        self._backlog_queue = admin.queue(BACKLOG_QUEUE)
        self._token = token
        self._stack = stack
        self._workers: list[QueueProcess] = []
        self._producers: list[QueueProcess] = []
        self._started_s = time.monotonic()

    async def run(self, old: Build, new: Build) -> None:
        old_worker = await self._start_worker(old)
        old_producer = await self._start_producer(old)
        await self._until_working("start with the old build", old_worker)
        new_worker = await self._start_worker(new)
        new_producer = await self._start_producer(new)
        await self._until_all_job_kinds("add a new worker and a new producer", new_worker)
        backlog_producer = await self._start_producer(old, "produce-backlog")
        backlog_workers = [await self._start_worker(build, "work-backlog") for build in (old, new)]
        await self._until_working("add workers with a backlog", *backlog_workers)

        retries = QueueRetries(self._cluster)
        for node in self._cluster.nodes:
            await retries.restart(node, new)
            await self._until_working(f"upgrade {node.name}", old_worker, new_worker, *backlog_workers)
            if node is self._cluster.nodes[0]:
                await retries.check_mixed_cluster(self._cluster.nodes[-1], node)
                self._report_step("retry requests at the other build")
            if node is self._cluster.nodes[-2]:
                await retries.check_downgrade(node, old, new)
                self._report_step("retry requests after a downgrade")

        await self._until(
            "acknowledge in batches", lambda: _count_batches(backlog_workers[-1]) >= MIN_BATCHES
        )
        await self._until_working("run the old worker beside batches", *backlog_workers)
        await backlog_producer.stop()
        await self._until_stats(self._backlog_queue, "the backlog ends", _is_drained)
        for worker in backlog_workers:
            await worker.stop()

        await self._until_all_job_kinds("run the old worker on new nodes", old_worker)
        await self._check_pause(old_worker, new_worker)
        await old_worker.stop()
        await old_producer.stop()
        await self._until_all_job_kinds("go on with only the new build", new_worker)
        await new_producer.stop()
        await self._until_stats(self._queue, "all jobs end", _is_drained)
        await new_worker.stop()
        await self._check_jobs()
        await retries.check_upgraded_cluster()
        self._report_step("retry requests after the upgrade")

    async def _check_pause(self, *workers: QueueProcess) -> None:
        await self._queue.pause()
        first = (await self._admin.put("pause", "has begun")).revision
        await self._until_stats(self._queue, "jobs gather", lambda stats: stats.waiting >= JOBS_PER_STEP)
        last = (await self._admin.put("pause", "ends")).revision
        await self._queue.resume()
        await self._until_working("resume", *workers)
        claimed = [
            report for worker in workers for report in worker.reports if first < report["revision"] < last
        ]
        assert not claimed, f"workers have taken jobs during the pause: {claimed}"

    async def _start_worker(self, build: Build, role: str = "work") -> QueueProcess:
        self._workers.append(await self._start(f"worker{len(self._workers)}", build, role))
        return self._workers[-1]

    async def _start_producer(self, build: Build, role: str = "produce") -> QueueProcess:
        name = f"producer{len(self._producers)}"
        self._producers.append(await self._start(name, build, role))
        return self._producers[-1]

    async def _start(self, name: str, build: Build, *arguments: str) -> QueueProcess:
        log = self._cluster.directory / f"{name}.log"
        environment = os.environ | {TOKEN_VARIABLE: self._token}
        with log.open("wb") as errors:
            process = await build.start_program(
                Path(queue_program.__file__),
                format_endpoints(self._cluster),
                *arguments,
                stderr=errors,
                env=environment,
            )
        program = QueueProcess(f"{name} of {build.name}", process, log)
        self._stack.push_async_callback(program.kill)
        return program

    def _jobs(self) -> dict[str, dict[str, Any]]:
        """Return the jobs enqueued so far, by ID."""
        return {job["id"]: job for producer in self._producers for job in producer.reports}

    async def _until_working(self, step: str, *workers: QueueProcess) -> None:
        """Wait until every worker has started ``JOBS_PER_STEP`` more jobs."""
        targets = {worker: len(worker.reports) + JOBS_PER_STEP for worker in workers}
        await self._until(step, lambda: all(len(worker.reports) >= targets[worker] for worker in workers))

    async def _until_all_job_kinds(self, step: str, *workers: QueueProcess) -> None:
        """Wait until the workers have started new jobs of every priority, with and without a delay."""
        offsets = {worker: len(worker.reports) for worker in workers}

        def has_each_kind() -> bool:
            jobs = self._jobs()
            ids = {report["id"] for worker in workers for report in worker.reports[offsets[worker] :]}
            kinds = {(jobs[job_id]["priority"], jobs[job_id]["delay_s"]) for job_id in ids & jobs.keys()}
            return kinds == set(product(PRIORITIES, (0, DELAY_S)))

        await self._until(step, has_each_kind)

    async def _until(self, step: str, condition: Callable[[], bool]) -> None:
        def is_satisfied() -> bool:
            for program in (*self._workers, *self._producers):
                program.check()
            return condition()

        await self._cluster.until(is_satisfied, f"the end of the step {step!r}")
        self._report_step(step)

    def _report_step(self, step: str) -> None:
        echo(f"{time.monotonic() - self._started_s:6.1f} s  {step:40} {len(self._jobs())} jobs")

    async def _until_stats(
        self, queue: AsyncQueue, description: str, condition: Callable[[QueueStats], bool]
    ) -> None:
        async def is_satisfied() -> bool:
            return condition(await queue.stats())

        await self._cluster.until(is_satisfied, description)

    async def _check_jobs(self) -> None:
        jobs = self._jobs()
        letters = [*await self._queue.dead_letters(), *await self._backlog_queue.dead_letters()]
        assert not letters, f"{len(letters)} jobs have become dead letters, such as {letters[0]}"
        counts = {
            item.key.removeprefix(prefix): item.text
            for prefix in (COUNTERS, BACKLOG_COUNTERS)
            async for item in self._admin.scan(prefix)
        }
        wrong = {
            job_id: counts.get(job_id) for job_id in jobs.keys() | counts.keys() if counts.get(job_id) != "1"
        }
        assert not wrong, f"the writes of these jobs haven't happened once: {wrong}"
        assert counts.keys() == jobs.keys(), "jobs have run that no producer has put"
        for worker in self._workers:
            for report in worker.reports:
                early_s = jobs[report["id"]]["due_s"] - report["began_s"]
                assert early_s < CLOCK_ERROR_S, f"{worker.name} has begun a job {early_s:.1f} s too early"
        leftover_keys = [item.key async for item in self._admin.scan("queues/")]
        assert not leftover_keys, f"the empty queue has keys: {leftover_keys}"


def _is_drained(stats: QueueStats) -> bool:
    return not stats.waiting + stats.delayed + stats.running


def _count_batches(worker: QueueProcess) -> int:
    """Count the writes that have claimed several jobs, which only a batch of acknowledgements does."""
    job_counts = Counter(report["revision"] for report in worker.reports)
    return sum(count > 1 for count in job_counts.values())


def format_endpoints(cluster: Cluster) -> str:
    return ",".join(node.url for node in cluster.nodes)


async def create_user(admin: AsyncClient) -> str:
    """Create a user that can access only the queues and the counters, and return its token."""
    permissions = [
        Permission(("read", "write", "watch"), prefix=prefix)
        for prefix in (PREFIX, COUNTERS, BACKLOG_PREFIX, BACKLOG_COUNTERS)
    ]
    await admin.roles.set("mailer", permissions)
    await admin.users.set("mailer", roles=["mailer"])
    token = (await admin.tokens.create("mailer")).token
    assert token is not None
    return token


async def run(options: argparse.Namespace) -> None:
    old = Build.from_last_release()
    new = Build.from_checkout()
    root_token = os.environ[access.TOKEN_VARIABLE] = secrets.token_hex(32)
    with tempfile.NamedTemporaryFile("w") as token_file:
        print(root_token, file=token_file, flush=True)
        async with (
            running_build_cluster(old, options.directory, ("--root-token-file", token_file.name)) as cluster,
            AsyncClient(format_endpoints(cluster), token=root_token, timeout=DEADLINE_S) as admin,
            AsyncExitStack() as stack,
        ):
            await QueueUpgrade(cluster, admin, await create_user(admin), stack).run(old, new)


def main(arguments: Sequence[str] | None) -> int:
    parser = make_parser("e2e queue-upgrade", "Upgrade a queue's nodes, workers and producers.")
    asyncio.run(run(parser.parse_args(arguments)))
    return report_verdict("queue-upgrade", [])


if __name__ == "__main__":
    run_main(main)
