"""Measurements with one producer and its workers. Each measurement checks that every job ran."""

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from multiprocessing.process import BaseProcess

from tools.bench.common.harness import RunError
from tools.bench.queues.libraries import EnqueueFunction, QueueAdapter
from tools.bench.queues.tally import DEADLINE_S, PROCESS_CONTEXT, JobTally, make_payload

# After a job has finished, its worker still has to acknowledge it, and to request the next one.
PAUSE_S = 0.02
SETTLE_S = 0.2


@dataclass(frozen=True, slots=True)
class QueueWorkload:
    put: EnqueueFunction
    tally: JobTally

    def warm_up(self, workers: int) -> None:
        """Wait until each worker holds a job, so that no measurement includes worker startup."""
        self.tally.gate.clear()
        self._put_all(workers)
        deadline_s = time.monotonic() + DEADLINE_S
        while not all(self.tally.started_s[:workers]):
            if time.monotonic() > deadline_s:
                raise RunError(f"Not all workers have started within {DEADLINE_S} s")
            time.sleep(PAUSE_S)
        self.tally.gate.set()
        self.tally.wait(workers)
        self._finish(workers)

    def measure_backlog(self, jobs: int) -> tuple[float, float]:
        """Measure puts per second while all workers are blocked, then jobs per second as the queue drains."""
        self.tally.gate.clear()
        started_s = time.monotonic()
        self._put_all(jobs)
        filled_s = time.monotonic()
        self.tally.gate.set()
        self.tally.wait(jobs)
        emptied_s = time.monotonic()
        self._finish(jobs)
        return jobs / (filled_s - started_s), jobs / (emptied_s - filled_s)

    def measure_stream(self, jobs: int) -> float:
        """Measure jobs per second while the producer and the workers run concurrently."""
        started_s = time.monotonic()
        self._put_all(jobs)
        self.tally.wait(jobs)
        took_s = time.monotonic() - started_s
        self._finish(jobs)
        return jobs / took_s

    def measure_latencies_ms(self, jobs: int) -> list[float]:
        """Measure each job's latency from the put call to its start, with idle workers."""
        latencies_ms = []
        for number in range(jobs):
            enqueued_s = time.monotonic()
            self.put(make_payload(number))
            self.tally.wait(1)
            latencies_ms.append((self.tally.started_s[number] - enqueued_s) * 1000)
            time.sleep(PAUSE_S)
        self._finish(jobs)
        return latencies_ms

    def _put_all(self, jobs: int) -> None:
        for number in range(jobs):
            self.put(make_payload(number))

    def _finish(self, jobs: int) -> None:
        time.sleep(SETTLE_S)
        self.tally.check_and_clear(jobs)


@contextmanager
def running_workload(library: QueueAdapter, workers: int, jobs: int) -> Iterator[QueueWorkload]:
    """Start and warm up the workers. ``jobs`` is the maximum number of jobs in one measurement."""
    tally = JobTally(max(jobs, workers))
    with ExitStack() as stack:
        processes: list[BaseProcess] = []
        stack.callback(_stop, processes)
        for program in library.programs(workers):
            process = PROCESS_CONTEXT.Process(target=_work, args=(program, tally))
            process.start()
            processes.append(process)
        stack.callback(tally.gate.set)
        workload = QueueWorkload(stack.enter_context(library.producer()), tally)
        workload.warm_up(workers)
        yield workload


def _work(program: Callable[[], None], tally: JobTally) -> None:
    JobTally.current = tally
    program()


def _stop(processes: list[BaseProcess]) -> None:
    """Stop the workers, with SIGTERM first, because Celery needs it to stop its children."""
    for process in processes:
        process.terminate()
    for process in processes:
        process.join(10)
        process.kill()
