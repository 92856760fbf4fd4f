"""The tasks module of the benchmark's Django project. It runs with that project's Python."""

import platform
import time
from importlib.metadata import version
from pathlib import Path

from django.conf import settings
from django.tasks import task


@task  # type: ignore[untyped-decorator]
def record(number: int) -> None:
    with Path(settings.RUNS).open("a") as runs:
        runs.write(f"{number} {time.monotonic()}\n")


def enqueue(backend: str, numbers: range) -> float:
    """Distribute tasks over the queues, and return the monotonic start time."""
    by_queue = [record.using(backend=backend, queue_name=name) for name in settings.QUEUES]
    started_s = time.monotonic()
    for number in numbers:
        by_queue[number % len(by_queue)].enqueue(number)
    return started_s


def versions() -> str:
    python = platform.python_version()
    return f"Django {version('django')} on Python {python}, django-tasks-db {version('django-tasks-db')}"
