"""Print the jobs per second at which workers finish a backlog: ``backlog_program.py URL WORKERS JOB_MS``.

Each build runs this file with its own Python, so it must import nothing from ``tools``.
"""

import asyncio
import random
import secrets
import sys
import time

import raftkv

JOBS = 1_000
JOBS_PER_PUT = 100
TIMEOUT_S = 60


async def measure_job_rate(url: str, workers: int, job_ms: int) -> float:
    values = [b"%064d" % number for number in range(JOBS)]
    finished: list[tuple[float, bytes]] = []
    durations = random.Random(0)

    async def run_job(job: raftkv.AsyncJob) -> None:
        # Durations vary by ±50 %, so that the workers don't run in lockstep.
        await asyncio.sleep(job_ms / 1000 * durations.uniform(0.5, 1.5))
        finished.append((time.perf_counter(), job.value))

    async with raftkv.AsyncClient(url, timeout=TIMEOUT_S) as client:
        queue = client.queue(f"backlog-{secrets.token_hex(4)}")
        for start in range(0, JOBS, JOBS_PER_PUT):
            await queue.put_many(values[start : start + JOBS_PER_PUT])
        started_s = time.perf_counter()
        await client.work({queue: run_job}, concurrency=workers, until_empty=True)
    assert sorted(value for _, value in finished) == values, "a job was lost, or has run twice"
    return JOBS / (finished[-1][0] - started_s)


if __name__ == "__main__":
    sys.stdout.write(f"{asyncio.run(measure_job_rate(sys.argv[1], int(sys.argv[2]), int(sys.argv[3])))}\n")
