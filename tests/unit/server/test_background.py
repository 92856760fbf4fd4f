"""Tests for the supervision of a node's background tasks."""

import asyncio
from itertools import pairwise
from pathlib import Path

import aiohttp
import pytest

from raftkv import Node
from raftkv.consensus.types import InvariantViolation
from raftkv.errors import FatalNodeError
from raftkv.server.background import BackgroundTaskSupervisor
from raftkv.server.housekeeping import LeaderHousekeeper
from tests.support.logs import capture_logs
from tests.support.virtual_time import advance
from tools.harness.embedded import make_configs
from tools.harness.waiting import DEADLINE_S
from tools.harness.word_list import WordListMachine


class FailingTask:
    """A task that raises the next of ``errors`` after ``after_ms`` on each run, and finally returns."""

    def __init__(self, *errors: BaseException, after_ms: float = 0) -> None:
        self.called_s: list[float] = []
        self.failures: dict[str, int] = {}
        self.fatal: list[InvariantViolation] = []
        self._errors = list(errors)
        self._after_ms = after_ms
        self.tasks = BackgroundTaskSupervisor(self.failures, self.fatal.append)
        self.tasks.start("work", self._run)

    async def _run(self) -> None:
        self.called_s.append(asyncio.get_running_loop().time())
        await advance(self._after_ms)
        if self._errors:
            raise self._errors.pop(0)

    @property
    def intervals_s(self) -> list[float]:
        return [round(later - earlier, 2) for earlier, later in pairwise(self.called_s)]


@pytest.mark.parametrize("error", [TypeError("a bug"), asyncio.CancelledError()])
async def test_failed_task_is_logged_counted_and_restarted(error: BaseException) -> None:
    with capture_logs() as lines:
        work = FailingTask(error)
        assert work.failures == {"work": 0}
        await advance(60_000)
    assert (len(work.called_s), work.failures, work.fatal) == (2, {"work": 1}, [])
    assert [(line["log_level"], line["task"], line["exc_info"]) for line in lines] == [
        ("error", "work", True)
    ]


async def test_restart_backoff_grows_only_while_task_fails_immediately() -> None:
    fails_immediately = FailingTask(*[KeyError()] * 8)
    fails_slowly = FailingTask(*[KeyError()] * 3, after_ms=10_000)
    await advance(60_000)
    assert fails_immediately.intervals_s == [0.1, 0.2, 0.4, 0.8, 1.6, 3.2, 5, 5]
    assert fails_slowly.intervals_s == [10.1] * 3


@pytest.mark.parametrize("stop_ms", [500, 1_050], ids=["running", "before its restart"])
async def test_stopped_task_is_not_restarted(stop_ms: int) -> None:
    work = FailingTask(KeyError(), after_ms=1_000)
    await advance(stop_ms)
    work.tasks.stop()
    await advance(60_000)
    assert (len(work.called_s), work.failures) == (1, {"work": stop_ms // 1_000})


async def test_node_restarts_failed_task_and_counts_failure_in_metrics(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    errors = [TypeError("a bug")]
    restarted = asyncio.Event()

    async def run(*_: object) -> None:
        if errors:
            raise errors.pop()
        restarted.set()

    monkeypatch.setattr(LeaderHousekeeper, "run", run)
    (config,) = make_configs(tmp_path, 1)
    async with (
        asyncio.timeout(DEADLINE_S),
        Node(config, WordListMachine()),
        aiohttp.ClientSession() as session,
    ):
        await restarted.wait()
        async with session.get(f"{config.client_url}/metrics") as response:
            lines = (await response.text()).splitlines()
    assert 'raftkv_task_failures_total{task="housekeeping"} 1.0' in lines
    assert 'raftkv_task_failures_total{task="mover"} 0.0' in lines


async def test_invariant_violation_in_task_stops_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run(*_: object) -> None:
        raise InvariantViolation("two leaders")

    monkeypatch.setattr(LeaderHousekeeper, "run", run)
    (config,) = make_configs(tmp_path, 1)
    with pytest.raises(FatalNodeError, match="a broken invariant: two leaders"):
        async with asyncio.timeout(DEADLINE_S), Node(config, WordListMachine()) as node:
            await node.wait()
