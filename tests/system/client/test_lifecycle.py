"""Tests for the parts of the client lifecycle that need signals or threads; the rest has unit tests."""

import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftkv import Client, Run
from tests.support.api.node import RestNode
from tools.harness.waiting import DEADLINE_S, block_until

PROGRAM = """
import asyncio, signal, sys, raftkv
from raftkv.client.runtime import sigterm
sigterm.LINGER_S = 0.1
client, async_client = raftkv.Client(sys.argv[1], timeout=120), raftkv.AsyncClient(sys.argv[1], timeout=120)
def work(*_):
    signal.raise_signal(signal.SIGTERM)
    client.put("result", "done")
async def async_work(*_):
    work()
async def in_the_background():
    task = asyncio.create_task(async_client.run_as_leader("l", async_work, ttl=3600))
    await asyncio.Event().wait()
async def in_the_foreground():
    async with async_client:
        await async_client.schedule("s", "* * * * * *", async_work, ttl=3600)
def stop_on_sigterm():
    signal.signal(signal.SIGTERM, lambda *_: client.stop())
"""
EXPECTED_EXIT_CODES = {
    "client.run_as_leader('l', work, ttl=3600)": 0,
    "stop_on_sigterm(); client.schedule('s', '* * * * * *', work, ttl=3600)": 0,
    "with client.partitions('p', 2, ttl=3600) as mine:\n for _ in mine.rounds(): work()": 0,
    "stop_on_sigterm()\nwith client.view('') as view:\n for _ in view.changes(): work()": 0,
    "asyncio.run(in_the_foreground())": 0,
    "asyncio.run(in_the_background())": -signal.SIGTERM,
}


@pytest.mark.parametrize("main", EXPECTED_EXIT_CODES)
def test_sigterm_lets_current_work_finish_and_releases_leased_keys(
    node: RestNode, client: Client, main: str
) -> None:
    command = [sys.executable, "-c", PROGRAM + main, node.url]
    result = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert (result.returncode, result.stderr) == (EXPECTED_EXIT_CODES[main], "")
    assert client.get("result") is not None
    assert not any(client.lease(lease.lease).keys for lease in client.leases())


@pytest.mark.parametrize(
    "changes",
    ["watch('input', from_revision=1)", "view('').changes()", "observe('e')", "follow_instances('s')"],
)
def test_sigterm_terminates_script_that_iterates_over_changes(
    node: RestNode, client: Client, changes: str
) -> None:
    client.put("input", "")
    main = f"for _ in client.{changes}: signal.raise_signal(signal.SIGTERM)\nprint('went on')"
    command = [sys.executable, "-c", PROGRAM + main, node.url]
    result = subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE_S, check=False)
    assert (result.returncode, result.stdout) == (-signal.SIGTERM, "")


@pytest.mark.parametrize("is_together", [False, True], ids=["single", "together"])
def test_watch_revision_excludes_prefetched_events(client: Client, is_together: bool) -> None:
    with client.watch("k") as watch, watch.together() if is_together else watch as steps:
        assert not is_together or next(steps) == ()
        assert not steps.poll(0)
        written = client.put("k", "v").revision
        block_until(lambda: any(batch.events for batch in watch._buffer._items))
        assert watch.revision < written
        next(filter(None, steps))
        assert watch.revision == written


def test_stopping_client_in_signal_handler_does_not_wait_for_other_threads(client: Client) -> None:
    began = threading.Event()
    has_returned = threading.Event()

    def work(*_: object) -> None:
        began.set()
        assert has_returned.wait(DEADLINE_S)

    previous_handler = signal.signal(signal.SIGUSR1, lambda *_: client.stop())
    try:
        with ThreadPoolExecutor() as pool:
            leading = pool.submit(client.run_as_leader, "l", work, ttl=3600, grace=None)
            assert began.wait(DEADLINE_S)
            signal.raise_signal(signal.SIGUSR1)
            assert not leading.done()
            has_returned.set()
            leading.result()
    finally:
        signal.signal(signal.SIGUSR1, previous_handler)


def test_closing_client_cancels_waiting_run_as_leader_and_revokes_candidate_lease(
    node: RestNode, client: Client
) -> None:
    with client.campaign("l", ttl=3600), ThreadPoolExecutor() as pool:
        with client.with_endpoints(node.url) as other:
            waiting = pool.submit(other.run_as_leader, "l", print, ttl=3600)
            block_until(lambda: client.elections.info("l").waiters)
        waiting.result()
        assert len(client.leases()) == 1


def test_scheduled_run_over_time_limit_fails_but_keeps_leadership_while_running(client: Client) -> None:
    leaders = []

    def report(run: Run) -> None:
        block_until(lambda: run.lost)
        leaders.append(client.leader("schedules/{s}/leader"))
        client.stop()

    client.schedule("s", "* * * * * *", report, ttl=3600, time_limit=0.01)
    (run,) = client.schedule_runs("s")
    assert (run.status, "time limit" in run.error) == ("failed", True)
    assert leaders[0] is not None


def test_run_as_leader_resigns_only_after_function_returns_even_past_grace_period(
    node: RestNode, client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftkv.client.recipes.lifecycle._EXTRA_WAIT_AFTER_GRACE_S", 0)
    may_return = threading.Event()
    with ThreadPoolExecutor() as pool:
        with client.with_endpoints(node.url) as other:
            began = threading.Event()
            leading = pool.submit(
                other.run_as_leader, "l", lambda *_: (began.set(), may_return.wait()), ttl=3600, grace=0
            )
            assert began.wait(DEADLINE_S)
        is_leader = client.leader("l") is not None
        may_return.set()
        leading.result()
    assert is_leader
    assert client.leader("l") is None


def test_view_resumes_when_blocking_client_is_reopened(node: RestNode) -> None:
    client = Client(node.url, timeout=DEADLINE_S)
    config = client.view("config/")
    for greeting in ("first", "second"):
        with client:
            config.wait_for(client.put("config/greeting", greeting).revision)
            assert config["config/greeting"].text == greeting
