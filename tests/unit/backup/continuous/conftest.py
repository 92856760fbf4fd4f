"""Fixtures that run a continuous backup's background work inline, without threads."""

from collections.abc import Callable
from concurrent.futures import Executor, Future
from typing import Any

import pytest


class InlineExecutor(Executor):
    def submit(self, work: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Future[Any]:
        future = Future[Any]()
        try:
            future.set_result(work(*args, **kwargs))
        except Exception as error:
            future.set_exception(error)
        return future


@pytest.fixture(autouse=True)
def _without_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    executor = InlineExecutor()
    monkeypatch.setattr("raftkv.backup.continuous.copier.run_in_daemon_thread", executor.submit)
    monkeypatch.setattr("raftkv.backup.continuous.objects.ThreadPoolExecutor", lambda workers: executor)
