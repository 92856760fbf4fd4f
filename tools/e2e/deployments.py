"""Test that repeatedly restarts a queue's workers with SIGTERM while jobs arrive.

Each worker is a process that only calls ``work``, with the default options. Its jobs call a service, which is
down for a while. The service must see each job succeed exactly once, and each worker must exit with 0.
"""

import argparse
import asyncio
import sys
import time
from asyncio.subprocess import PIPE, Process
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress

from raftkv import AsyncClient, AsyncQueue
from tools.bench.common.harness import echo, make_parser, report_verdict, run_main, running_cluster

DEADLINE_S = 180.0
JOBS_PER_S = 10
RUN_S = 0.5  # how long each generation of workers runs, once all of them are up

BLOCKING_WORKER = """
import socket, sys, time, raftkv

def send(job):
    with socket.create_connection(("127.0.0.1", int(sys.argv[2]))) as service:
        service.sendall(f"{job.id} {job.attempt}\\n".encode())
        if service.recv(1) != b"+":
            raise ConnectionError("the service is down")
    time.sleep(0.1)

with raftkv.Client(sys.argv[1]) as client:
    client.queue("mail").work(send)
"""

ASYNC_WORKER = """
import asyncio, contextlib, sys, raftkv

async def send(job):
    reader, writer = await asyncio.open_connection("127.0.0.1", int(sys.argv[2]))
    with contextlib.closing(writer):
        writer.write(f"{job.id} {job.attempt}\\n".encode())
        if await reader.read(1) != b"+":
            raise ConnectionError("the service is down")
    await asyncio.sleep(0.1)

async def main():
    async with raftkv.AsyncClient(sys.argv[1]) as client:
        await client.queue("mail").work(send)

asyncio.run(main())
"""


class FakeService:
    """The service that jobs call. It counts each job's successes and failures."""

    def __init__(self) -> None:
        self.is_down = False
        self.successes: Counter[str] = Counter()
        self.failures: Counter[str] = Counter()
        self.violations: list[str] = []

    async def serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        job, attempt = (await reader.readline()).decode().split()
        if int(attempt) > self.failures[job] + 1:
            self.violations.append(f"{job} has attempt {attempt} after {self.failures[job]} failures")
        (self.failures if self.is_down else self.successes)[job] += 1
        writer.write(b"-" if self.is_down else b"+")
        writer.close()

    async def simulate_outage(self, duration_s: float) -> None:
        self.is_down = True
        await asyncio.sleep(duration_s)
        self.is_down = False


class WorkerProcesses:
    """Worker processes, half of them blocking and half asynchronous."""

    def __init__(self, count: int, urls: str, port: int) -> None:
        self._count = count
        self._arguments = (urls, str(port))
        self._running: list[Process] = []
        self.violations: list[str] = []

    async def start(self) -> None:
        for number in range(self._count):
            program = (BLOCKING_WORKER, ASYNC_WORKER)[number % 2]
            command = (sys.executable, "-c", program, *self._arguments)
            self._running.append(await asyncio.create_subprocess_exec(*command, stderr=PIPE))

    async def stop(self) -> None:
        for process in self._running:
            with suppress(ProcessLookupError):
                process.terminate()
        for process in self._running:
            _, errors = await process.communicate()
            if process.returncode:
                self.violations.append(f"a worker exited with {process.returncode}: {errors[-500:]!r}")
        self._running = []

    async def kill(self) -> None:
        for process in self._running:
            with suppress(ProcessLookupError):
                process.kill()
            await process.wait()


async def produce(queue: AsyncQueue, ids: list[str], stop: asyncio.Event) -> None:
    while not stop.is_set():
        ids.append(await queue.put("welcome"))
        await asyncio.sleep(1 / JOBS_PER_S)


async def wait_for_workers(client: AsyncClient, workers: int) -> None:
    """Wait until all workers are up. Each worker holds one lease."""
    while True:
        if len(await client.leases()) >= workers:
            return
        await asyncio.sleep(0.1)


async def wait_until_empty(queue: AsyncQueue) -> None:
    while True:
        stats = await queue.stats()
        if not stats.waiting + stats.delayed + stats.running:
            return
        await asyncio.sleep(0.5)


async def deploy(
    client: AsyncClient, service: FakeService, workers: WorkerProcesses, options: argparse.Namespace
) -> list[str]:
    """Restart the workers repeatedly while producing jobs, and return the job IDs."""
    queue = client.queue("mail")
    ids = list[str]()
    stop_producing = asyncio.Event()
    async with asyncio.TaskGroup() as tasks:
        tasks.create_task(produce(queue, ids, stop_producing))
        for number in range(options.restarts + 1):
            await workers.start()
            await asyncio.wait_for(wait_for_workers(client, options.workers), DEADLINE_S)
            if number == options.restarts // 4:
                tasks.create_task(service.simulate_outage(options.outage))
            if number < options.restarts:
                await asyncio.sleep(RUN_S)
                start_s = time.perf_counter()
                await asyncio.wait_for(workers.stop(), DEADLINE_S)
                if leases := await client.leases():
                    workers.violations.append(f"{len(leases)} leases have outlived their workers")
                echo(
                    f"restart {number + 1}: the workers stopped within {time.perf_counter() - start_s:.2f} s"
                )
        stop_producing.set()
    await asyncio.wait_for(wait_until_empty(queue), DEADLINE_S)
    await asyncio.wait_for(workers.stop(), DEADLINE_S)
    return ids


async def run(options: argparse.Namespace) -> int:
    service = FakeService()
    async with (
        running_cluster(options.directory) as cluster,
        await asyncio.start_server(service.serve, "127.0.0.1") as server,
        AsyncClient(urls := ",".join(node.url for node in cluster.nodes)) as client,
    ):
        workers = WorkerProcesses(options.workers, urls, server.sockets[0].getsockname()[1])
        try:
            ids = await deploy(client, service, workers, options)
        finally:
            await workers.kill()
        violations = [*service.violations, *workers.violations]
        violations += [
            f"{job_id} succeeded {n} times" for job_id in ids if (n := service.successes[job_id]) != 1
        ]
        leftover_keys = [item.key async for item in client.scan("queues/") if "/workers/" not in item.key]
        violations += [f"{key} is left" for key in leftover_keys]
        if options.outage and not service.failures:
            violations.append("no job has met the outage")
        cluster.keep_data = bool(violations)
    echo(f"{len(ids)} jobs, of which {len(service.failures)} failed {service.failures.total()} times")
    return report_verdict("deployments", violations, [cluster.directory] if violations else [])


def main(arguments: Sequence[str] | None) -> int:
    parser = make_parser("e2e deployments", "Restart a queue's workers. Each job must succeed exactly once.")
    parser.add_argument("--workers", type=int, default=8, help="processes that work on the queue")
    parser.add_argument("--restarts", type=int, default=20, help="restarts of all workers")
    parser.add_argument("--outage", type=float, default=10.0, help="seconds for which their service is down")
    return asyncio.run(run(parser.parse_args(arguments)))


if __name__ == "__main__":
    run_main(main)
