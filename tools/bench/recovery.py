"""Benchmark of whether clients recover from the backlog after a short outage.

Calls arrive in an open loop at half of the measured capacity, and then all nodes are paused. From 20 s after
the pause, no new call may fail, and latency must be normal. Each client must keep its lock. A call's latency
is measured from its scheduled time.

The calls are increments, from the tasks of one ``AsyncClient``, up to 2,000 threads of one ``Client``, or 16
processes. Each client has default settings, and holds a lock with a TTL of 30 s. Latency is normal once the
median of each second is below 50 ms, or below three times that before the pause. The table has the medians of
the 4 s before the pause, and of 20 to 24 s after it.
"""

import argparse
import asyncio
import os
import signal
import statistics
import time
from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import suppress
from multiprocessing import get_context
from typing import NamedTuple

from raftkv import AsyncClient, Client, LeaseLost, RaftkvError
from tools.bench.common.document import (
    describe_build,
    describe_environment,
    format_measurement,
    write_section,
)
from tools.bench.common.harness import echo, make_parser, report_verdict, run_main, running_cluster
from tools.bench.workloads.client_program import measure_in_tasks, measure_in_threads

PROCESSES = {"tasks": 1, "threads": 1, "processes": 16}
CAPACITY_S = 3
BEFORE_S = 4
PAUSE_S = 8
RECOVERY_S = 20
AFTER_S = 4
RUN_S = BEFORE_S + PAUSE_S + RECOVERY_S + AFTER_S
LOCK_TTL_S = 30

# Number of tasks that measure the capacity, across all processes.
CAPACITY_TASKS = 256

# Further calls wait for a thread, as in a web server.
MAX_THREADS = 2000

# A second's median latency is normal up to this multiple of the baseline, or up to this absolute limit.
NORMAL_FACTOR = 3
NORMAL_S = 0.05

TABLE_HEADER = (
    "| callers | calls/s offered | failed calls | until normal, s | latency, ms: before | after "
    "| locks lost |\n|---|---:|---:|---:|---:|---:|---:|"
)


class CallResult(NamedTuple):
    due_s: float
    latency_s: float
    has_failed: bool


class ClientLoad:
    """The calls of one client, and their results. ``starts_at`` is a monotonic timestamp."""

    def __init__(self, urls: list[str], per_second: float, starts_at: float) -> None:
        self.calls: list[CallResult] = []
        self.has_kept_lock = False
        self._urls = urls
        self._starts_at = starts_at
        self._due = [starts_at + number / per_second for number in range(int(per_second * RUN_S))]

    def run(self, mode: str) -> ClientLoad:
        with suppress(LeaseLost):
            if mode == "threads":
                self._run_with_threads()
            else:
                asyncio.run(self._run_with_tasks())
        return self

    def _record(self, due_at: float, *, has_failed: bool) -> None:
        self.calls.append(CallResult(due_at - self._starts_at, time.monotonic() - due_at, has_failed))

    def _run_with_threads(self) -> None:
        def call(due_at: float) -> None:
            result = None
            with suppress(RaftkvError):
                result = client.increment("n")
            self._record(due_at, has_failed=result is None)

        with Client(self._urls) as client, client.lock(str(os.getpid()), ttl=LOCK_TTL_S) as lock:
            with ThreadPoolExecutor(MAX_THREADS) as pool:
                for due_at in self._due:
                    if (early_s := due_at - time.monotonic()) > 0:
                        time.sleep(early_s)
                    pool.submit(call, due_at)
            self.has_kept_lock = not lock.lost

    async def _run_with_tasks(self) -> None:
        async def call(due_at: float) -> None:
            result = None
            with suppress(RaftkvError):
                result = await client.increment("n")
            self._record(due_at, has_failed=result is None)

        async with AsyncClient(self._urls) as client, client.lock(str(os.getpid()), ttl=LOCK_TTL_S) as lock:
            async with asyncio.TaskGroup() as tasks:
                for due_at in self._due:
                    if (early_s := due_at - time.monotonic()) > 0:
                        await asyncio.sleep(early_s)
                    tasks.create_task(call(due_at))
            self.has_kept_lock = not lock.lost


def measure_capacity(urls: list[str], mode: str) -> float:
    """Measure the calls per second of one client under closed-loop load."""

    async def with_tasks() -> float:
        async with AsyncClient(urls) as client:
            return await measure_in_tasks(
                lambda: client.increment("n"), CAPACITY_TASKS // PROCESSES[mode], CAPACITY_S
            )

    if mode != "threads":
        return asyncio.run(with_tasks())
    with Client(urls) as client:
        return measure_in_threads(lambda: client.increment("n"), "threads", CAPACITY_S)


async def measure(mode: str, options: argparse.Namespace) -> list[ClientLoad]:
    loop = asyncio.get_running_loop()
    count = PROCESSES[mode]
    async with running_cluster(options.directory) as cluster:
        urls = [node.url for node in cluster.nodes]
        with ProcessPoolExecutor(count, get_context("spawn")) as pool:
            rounds = []
            for _ in range(3):
                rates = await asyncio.gather(
                    *(loop.run_in_executor(pool, measure_capacity, urls, mode) for _ in range(count))
                )
                rounds.append(sum(rates))

            # In the first round, the processes start at different times.
            per_second = max(rounds[1:])
            echo(f"{mode}: the capacity is {per_second:,.0f} calls/s")
            starts_at = time.monotonic() + 1
            load = ClientLoad(urls, per_second / count / 2, starts_at)
            loads = [loop.run_in_executor(pool, load.run, mode) for _ in range(count)]
            await asyncio.sleep(starts_at + BEFORE_S - time.monotonic())
            try:
                for node in cluster.nodes:
                    os.kill(node.pid, signal.SIGSTOP)
                await asyncio.sleep(PAUSE_S)
            finally:
                for node in cluster.nodes:
                    os.kill(node.pid, signal.SIGCONT)
            return await asyncio.gather(*loads)


def evaluate_recovery(mode: str, loads: Sequence[ClientLoad]) -> tuple[str, list[str]]:
    """Return a table row and the violations."""
    calls = [call for load in loads for call in load.calls]
    latencies_s = defaultdict(list)
    for call in calls:
        latencies_s[int(call.due_s)].append(call.latency_s)
    medians_s = [statistics.median(latencies_s[second]) for second in sorted(latencies_s)]
    before_s = statistics.median(medians_s[:BEFORE_S])
    after_s = statistics.median(medians_s[-AFTER_S:])
    slow = [
        second
        for second, median_s in enumerate(medians_s)
        if median_s > max(NORMAL_S, NORMAL_FACTOR * before_s)
    ]
    failed = [int(call.due_s) for call in calls if call.has_failed]
    recovery_s = max(0, max(slow + failed, default=0) + 1 - BEFORE_S - PAUSE_S)
    lost = sum(not load.has_kept_lock for load in loads)
    row = (
        f"| {mode} | {format_measurement(len(calls) / RUN_S)} | {len(failed):,} of {len(calls):,} | "
        f"{recovery_s} | {format_measurement(before_s * 1000)} | {format_measurement(after_s * 1000)} | "
        f"{lost} of {len(loads)} |"
    )
    violations = []
    if recovery_s > RECOVERY_S:
        violations.append(f"{mode}: no recovery within {RECOVERY_S} s")
    if lost:
        violations.append(f"{mode}: {lost} of {len(loads)} locks were lost")
    return row, violations


def main(arguments: Sequence[str] | None = None) -> int:
    parser = make_parser("bench recovery", "Measure how clients recover after all nodes have paused.")
    parser.add_argument("--only", choices=PROCESSES, help="run only this kind of callers")
    parser.add_argument("--write", action="store_true", help="update docs/reference/benchmarks.md")
    options = parser.parse_args(arguments)
    if options.write and options.only:
        parser.error("--write publishes the whole table: leave out --only")
    report = [TABLE_HEADER]
    violations = []
    for mode in [options.only] if options.only else PROCESSES:
        row, missed = evaluate_recovery(mode, asyncio.run(measure(mode, options)))
        report.append(row)
        violations += missed
    report += ["", describe_environment(f"{describe_build()}; one run of {RUN_S} s for each row")]
    echo("\n".join(["", *report]))
    if options.write:
        write_section("scripts/bench recovery", report)
    return report_verdict("recovery", violations)


if __name__ == "__main__":
    run_main(main)
