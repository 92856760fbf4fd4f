"""Adapters that enqueue and process jobs with raftkv, rq and Celery."""

import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, Protocol

import celery
import redis
import rq
from redis.backoff import ConstantBackoff
from redis.retry import Retry

from raftkv import Client
from raftkv.launcher import reserve_ports
from tools.bench.common.wrk import require_tools
from tools.bench.queues.tally import run_job

EnqueueFunction = Callable[[str], object]
SYNC_EACH_WRITE = ("--appendonly", "yes", "--appendfsync", "always")


class QueueAdapter(Protocol):
    """One queue on a running server. Instances are pickled and sent to the worker processes."""

    def producer(self) -> AbstractContextManager[EnqueueFunction]: ...

    def programs(self, workers: int) -> list[Callable[[], None]]:
        """Return the functions to run, each in its own process, to get this number of workers."""


@dataclass(frozen=True, slots=True)
class RaftkvAdapter:
    endpoints: str
    name: str

    @contextmanager
    def producer(self) -> Iterator[EnqueueFunction]:
        with Client(self.endpoints) as client:
            yield client.queue(self.name).put

    def programs(self, workers: int) -> list[Callable[[], None]]:
        return [self._work] * workers

    def _work(self) -> None:
        with Client(self.endpoints) as client:
            client.queue(self.name).work(lambda job: run_job(job.text))


@dataclass(frozen=True, slots=True)
class RqAdapter:
    """Adapter for rq. Like the other libraries, it stores no results, and doesn't fork for each job."""

    port: int

    @contextmanager
    def producer(self) -> Iterator[EnqueueFunction]:
        with redis.Redis("127.0.0.1", self.port) as connection:
            queue = rq.Queue(connection=connection)
            yield lambda value: queue.enqueue(run_job, value, result_ttl=0)

    def programs(self, workers: int) -> list[Callable[[], None]]:
        return [self._work] * workers

    def _work(self) -> None:
        worker = rq.SimpleWorker(["default"], connection=redis.Redis("127.0.0.1", self.port))
        worker.work(logging_level="WARNING")


@dataclass(frozen=True, slots=True)
class CeleryAdapter:
    """Adapter for Celery with its default pool: one process fetches jobs and passes them to its children."""

    port: int
    acks_late: bool

    @contextmanager
    def producer(self) -> Iterator[EnqueueFunction]:
        with self._app() as app:
            yield app.tasks["job"].delay

    def programs(self, workers: int) -> list[Callable[[], None]]:
        return [partial(self._work, workers)]

    def _work(self, workers: int) -> None:
        self._app().worker_main(["--quiet", "worker", f"--concurrency={workers}"])

    def _app(self) -> Any:
        app = celery.Celery(broker=f"redis://127.0.0.1:{self.port}")
        app.conf.task_acks_late = self.acks_late
        app.task(run_job, name="job", shared=False)
        return app


def redis_version() -> str:
    """Return the version of redis-server. Raises RunError if it isn't installed."""
    require_tools(**{"redis-server": "redis-server"})
    words = subprocess.check_output(["redis-server", "--version"], text=True).split()
    return words[2].removeprefix("v=")


@contextmanager
def running_redis(parent: Path, *options: str) -> Iterator[int]:
    """Run a Redis server with default settings except for ``options``, and yield its port."""
    (port,) = reserve_ports(1)
    directory = tempfile.mkdtemp(prefix="redis-", dir=parent)
    command = ["redis-server", "--bind", "127.0.0.1", "--port", str(port), "--dir", directory, *options]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as server:
        try:
            startup_retry = Retry(ConstantBackoff(0.1), 300)
            with redis.Redis("127.0.0.1", port, retry=startup_retry) as connection:
                connection.ping()
            yield port
        finally:
            server.kill()
