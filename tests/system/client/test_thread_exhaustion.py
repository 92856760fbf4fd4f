"""Tests for the blocking client when no thread can be started, as at a container's limit."""

from collections.abc import Callable
from itertools import count
from typing import Any

import pytest

from raftkv import QueueStats
from raftkv.client.http import attempts, retries
from raftkv.client.runtime import threads
from raftkv.testing import LocalCluster


def plan_overdue(*arguments: Any, **options: Any) -> attempts.RequestAttempt:
    attempt = attempts.plan_attempt(*arguments, **options)
    attempt.overdue_at_s = attempt.clock()
    return attempt


@pytest.mark.parametrize("spare_threads", [0, 1, 2])
def test_write_succeeds_without_threads_for_hedging(
    raftkv_cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch, spare_threads: int
) -> None:
    """Hedging needs three threads, and member discovery needs a fourth."""
    start_thread = threads.start_thread
    started = count()

    def start_if_spare(run: Callable[[], object]) -> None:
        if next(started) >= spare_threads:
            raise RuntimeError("can't start new thread")
        start_thread(run)

    key = f"without threads/{spare_threads}"
    with raftkv_cluster.client(timeout=60) as client:
        monkeypatch.setattr(threads, "start_thread", start_if_spare)
        monkeypatch.setattr(retries, "plan_attempt", plan_overdue)
        assert [client.increment(key).value for _ in range(2)] == [1, 2]


def fail_thread_start(run: Callable[[], object]) -> None:
    raise RuntimeError("can't start new thread")


def test_job_ack_succeeds_when_no_thread_can_start(
    raftkv_cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    with raftkv_cluster.client(timeout=60) as client:
        queue = client.queue("without threads", ttl=600)
        queue.put("job")
        job = queue.get()
        monkeypatch.setattr(threads, "start_thread", fail_thread_start)
        job.ack()
        assert queue.stats() == QueueStats(0, 0, 0, 0, 0)
