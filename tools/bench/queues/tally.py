"""The benchmark's job, which only records in shared memory that it has run."""

import time
from multiprocessing import get_context
from typing import ClassVar

from tools.bench.common.harness import RunError

PROCESS_CONTEXT = get_context("forkserver")
DEADLINE_S = 60
VALUE_BYTES = 64


class JobTally:
    """Job counters shared by a producer and its workers. Jobs have numbers below ``size``.

    Attributes:
        started_s: Each job's start time (``time.monotonic``), or 0.
        gate: Jobs can only finish while this event is set.
    """

    # The instance that a worker's jobs report to. It is global because rq and Celery can only pass plain
    # values to a job.
    current: ClassVar[JobTally]

    def __init__(self, size: int) -> None:
        self.started_s = PROCESS_CONTEXT.RawArray("d", size)
        self.gate = PROCESS_CONTEXT.Event()
        self._runs = PROCESS_CONTEXT.RawArray("i", size)
        self._finished = PROCESS_CONTEXT.Semaphore(0)

    def run(self, number: int) -> None:
        self.started_s[number] = time.monotonic()
        self._runs[number] += 1
        self.gate.wait()
        self._finished.release()

    def wait(self, jobs: int) -> None:
        """Wait until ``jobs`` more jobs have finished. Raises RunError if the workers stall."""
        for finished in range(jobs):
            if not self._finished.acquire(timeout=DEADLINE_S):
                raise RunError(f"Only {finished} of {jobs} jobs have run, and none for {DEADLINE_S} s")

    def check_and_clear(self, jobs: int) -> None:
        """Reset the counts. Raises RunError unless exactly the first ``jobs`` jobs have run, once each."""
        for number, runs in enumerate(self._runs):
            expected = 1 if number < jobs else 0
            if runs != expected:
                raise RunError(f"Job {number} has run {runs} times instead of {expected}")
            self._runs[number] = 0


def make_payload(number: int) -> str:
    return str(number).zfill(VALUE_BYTES)


def run_job(value: str) -> None:
    JobTally.current.run(int(value))
