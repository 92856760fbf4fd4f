"""Tests for blocking workers whose threads have all exceeded the time limit."""

import os
import re
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from raftkv import Client, Job
from tests.support.api.node import RestNode
from tools.harness.waiting import DEADLINE_S, block_until

GUIDE = Path(__file__).parents[3] / "docs/guide/queues.md"


@pytest.mark.parametrize("names", [["q"], ["q", "idle"]])
def test_stuck_worker_logs_and_is_unlisted_until_function_returns(
    client: Client, caplog: pytest.LogCaptureFixture, names: list[str]
) -> None:
    queues = [client.queue(name, ttl=3600) for name in names]
    may_return = threading.Semaphore(0)

    def wait_for_workers(count: int) -> None:
        block_until(lambda: all(queue.stats().worker_count == count for queue in queues))

    functions = dict.fromkeys(queues, lambda _: may_return.acquire())
    with ThreadPoolExecutor() as pool:
        worker = pool.submit(client.work, functions, concurrency=2, time_limit=0.05)
        try:
            queues[0].put("first")
            block_until(queues[0].dead_letters)
            for reports in range(2):
                wait_for_workers(1)
                assert caplog.text.count("is stuck") == reports
                queues[0].put("next")
                wait_for_workers(0)
                assert caplog.text.count("is stuck") == reports + 1
                may_return.release()
        finally:
            client.stop()
            may_return.release(3)
        worker.result()


@pytest.mark.parametrize("error", [OSError, SystemExit])
def test_error_in_on_stuck_is_logged_and_worker_continues(
    client: Client, caplog: pytest.LogCaptureFixture, error: type[BaseException]
) -> None:
    may_return = threading.Semaphore(0)

    def on_stuck() -> None:
        may_return.release()
        raise error

    client.queue("q").put_many(["a", "b"])
    functions = {"q": lambda _: may_return.acquire(timeout=DEADLINE_S)}
    client.work(functions, time_limit=0.05, max_jobs=2, on_stuck=on_stuck)
    assert caplog.text.count("on_stuck has failed") == 2


def test_function_that_returns_when_its_job_is_lost_is_not_stuck(client: Client) -> None:
    stuck = threading.Event()

    def clean_up_when_lost(job: Job) -> None:
        block_until(lambda: job.lost)
        stuck.wait(0.2)

    client.queue("q").put("a")
    client.queue("q").work(clean_up_when_lost, time_limit=0.05, max_jobs=1, on_stuck=stuck.set)
    assert not stuck.is_set()


def test_end_of_grace_period_calls_on_stuck_without_error_log(
    client: Client, caplog: pytest.LogCaptureFixture
) -> None:
    stuck = threading.Event()

    def hang(_: Job) -> None:
        client.stop()
        stuck.wait(DEADLINE_S)

    client.queue("q").put("a")
    client.queue("q").work(hang, grace=0.05, on_stuck=stuck.set)
    assert stuck.is_set()
    assert "is stuck" not in caplog.text


def test_guide_example_exits_stuck_worker(node: RestNode, client: Client) -> None:
    (example,) = re.findall(r"`(work\(.*on_stuck=.*\))`", GUIDE.read_text())
    program = f"""if True:
        import os, threading, raftkv
        send = lambda job: threading.Event().wait()
        raftkv.Client().queue("q").{example.replace("5m", "50ms")}
        """
    client.queue("q").put("a")
    result = subprocess.run(
        [sys.executable, "-c", program],
        env=os.environ | {"RAFTKV_ENDPOINTS": node.url},
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )
    assert (result.returncode, "is stuck" in result.stderr) == (1, True)
    assert len(client.queue("q").dead_letters()) == 1
