"""Tests for queues with the blocking client: worker threads, signals and ``raftkv queue work``."""

import subprocess
import sys
import threading
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from raftkv import Client, DuplicateJob, Increment, Job, JobLost, Put
from raftkv.client.queues import isolation
from raftkv.client.queues.ack_batcher import AckBatcher
from raftkv.client.runtime import threads
from tests.support.api.node import RestNode
from tests.support.cli.run_commands import spawn_cli
from tools.harness.waiting import DEADLINE_S, block_until

TTL_S = 3600


@pytest.mark.parametrize("is_loop", [False, True])
def test_job_over_time_limit_becomes_dead_letter_with_blocking_client(client: Client, is_loop: bool) -> None:
    queue = client.queue("q", ttl=TTL_S, backoff=0, time_limit=0.05)

    def hang(job: Job) -> None:
        block_until(queue.dead_letters)
        with pytest.raises(JobLost, match="time limit"):
            job.ack()
        client.stop()

    queue.put("a")
    if is_loop:
        for job in queue:
            hang(job)
    else:
        queue.work(hang)
    (letter,) = queue.dead_letters()
    assert (letter.attempts, "may still run" in letter.error) == (1, True)


@pytest.mark.parametrize(
    ("error", "attempt"),
    [(KeyboardInterrupt(), 1), (SystemExit(143), 1), (SystemExit(0), 2), (SystemExit(1), 2)],
)
def test_worker_exit_consumes_attempt_unless_caused_by_signal(
    client: Client, error: BaseException, attempt: int
) -> None:
    def end(job: Job) -> None:
        raise error

    queue = client.queue("q", ttl=TTL_S, backoff=0)
    queue.put("a")
    with pytest.raises(type(error)):
        queue.work(end)
    assert queue.get().attempt == attempt


def test_creating_queue_object_per_job_does_not_leak_threads(client: Client) -> None:
    before = threading.active_count()
    for _ in range(20):
        client.queue("q", ttl=TTL_S).put("a")
        client.queue("q", ttl=TTL_S).get().ack()
    assert threading.active_count() < before + 10


@pytest.mark.parametrize("is_loop", [False, True])
def test_worker_does_not_start_thread_per_job(
    client: Client, monkeypatch: pytest.MonkeyPatch, is_loop: bool
) -> None:
    queue = client.queue("q", ttl=TTL_S, time_limit=TTL_S)
    start_thread = threads.start_thread
    starts = []

    def counted(run: Callable[[], object]) -> None:
        starts.append(run)
        start_thread(run)

    def function(job: Job) -> None:
        job.ack()
        if job.text == "last":
            client.stop()

    queue.put_many([*["job"] * 200, "last"])
    monkeypatch.setattr(threads, "start_thread", counted)
    if is_loop:
        for job in queue:
            function(job)
    else:
        queue.work(function)

    # Connections and lease checks need some threads, more on a slow machine.
    assert len(starts) < 100


def test_job_exceeding_grace_period_is_requeued_without_consuming_attempt(client: Client) -> None:
    queue = client.queue("q", ttl=TTL_S)

    def function(job: Job) -> None:
        if job.text == "slow":
            client.stop()
            block_until(lambda: job.lost, "the job is taken away")

    queue.put_many(["quick", "quick", "slow"])
    queue.work(function, grace=0.01)
    block_until(lambda: queue.stats().waiting, "the job is back")
    job = queue.get()
    assert (job.text, job.attempt) == ("slow", 1)


def test_worker_threads_process_one_queue_concurrently(client: Client) -> None:
    barrier = threading.Barrier(3, timeout=DEADLINE_S)
    queue = client.queue("q", ttl=TTL_S)
    queue.put_many(["job"] * 3)
    queue.work(lambda job: barrier.wait(), concurrency=3, max_jobs=3)
    assert list(client.scan("queues/")) == []


def test_worker_threads_process_multiple_queues_concurrently(client: Client) -> None:
    barrier = threading.Barrier(3, timeout=DEADLINE_S)
    thread_ids = set()
    queues = [client.queue(name, ttl=TTL_S) for name in "ab"]

    def function(job: Job) -> None:
        thread_ids.add(threading.get_ident())
        barrier.wait()

    for queue in queues:
        queue.put_many(["job"] * 4)
    client.work(dict.fromkeys(queues, function), concurrency=3, max_jobs=6)
    assert (len(thread_ids), sum(queue.stats().waiting for queue in queues)) == (3, 2)
    client.work({"a": lambda job: None, "b": lambda job: None}, concurrency=2, until_empty=True)
    assert list(client.scan("queues/")) == []


def test_stopping_client_ends_multithreaded_worker_waiting_on_multiple_queues(client: Client) -> None:
    queues = [client.queue(name, ttl=TTL_S) for name in "ab"]
    functions = dict.fromkeys(queues, lambda job: client.stop())
    worker = threading.Thread(target=client.work, args=(functions,), kwargs={"concurrency": 3})
    worker.start()
    block_until(client.leases, "the worker has begun")
    queues[1].put("job")
    worker.join(DEADLINE_S)
    assert (worker.is_alive(), list(client.scan("queues/"))) == (False, [])


@pytest.mark.skipif(sys.platform == "win32", reason="signals need Unix")
def test_sigterm_lets_other_thread_finish_job_after_main_thread_is_done(
    node: RestNode, client: Client
) -> None:
    program = """if True:
        import os, signal, sys, threading, time, raftkv

        together = threading.Barrier(2)

        def function(job):
            together.wait()
            if threading.current_thread() is not threading.main_thread():
                while len(client._lifecycle._activities) > 1:
                    time.sleep(0.01)
                os.kill(os.getpid(), signal.SIGTERM)
                while not client.stopping:
                    time.sleep(0.01)

        with raftkv.Client(sys.argv[1], timeout=600, learn=False) as client:
            client.work({client.queue("q", ttl=3600): function}, concurrency=2, max_jobs=2, grace=None)
        """
    client.queue("q").put_many(["a", "b"])
    subprocess.run([sys.executable, "-c", program, node.url], check=True, timeout=DEADLINE_S)
    assert list(client.scan("queues/")) == []


@pytest.mark.skipif(sys.platform == "win32", reason="signals need Unix")
@pytest.mark.parametrize("jobs", [3, 4], ids=["with an idle thread", "all threads busy"])
def test_ctrl_c_releases_jobs_of_all_threads_without_waiting_for_them(
    node: RestNode, client: Client, jobs: int
) -> None:
    program = """if True:
        import itertools, os, signal, sys, time, raftkv
        from raftkv.client.runtime import threads

        signal.signal(signal.SIGINT, signal.default_int_handler)
        started = itertools.count(1)

        def function(job):
            if next(started) == int(sys.argv[2]):
                os.kill(os.getpid(), signal.SIGINT)
            while True:
                time.sleep(0.01)

        with raftkv.Client(sys.argv[1], timeout=600, learn=False) as client:
            # On a busy machine, the releases may need more time than a cleanup gets.
            threads._EXIT_GRACE_S = 600
            try:
                client.work({client.queue("q", ttl=3600): function}, concurrency=4, grace=None)
            finally:
                threads._EXIT_GRACE_S = 0
        """
    queue = client.queue("q")
    queue.put_many([""] * jobs)
    command = [sys.executable, "-c", program, node.url, str(jobs)]
    result = subprocess.run(command, capture_output=True, text=True, check=False, timeout=DEADLINE_S)
    assert result.stderr.endswith("KeyboardInterrupt\n")
    assert [(job.state, job.attempts) for job in queue.jobs()] == [("waiting", 0)] * jobs


def test_blocking_queue_supports_put_options_listing_pause_and_clear(client: Client) -> None:
    queue = client.queue("q", ttl=TTL_S)
    queue.put("plain", id="plain", writes=[Put("order", "17")])
    queue.put("urgent", id="urgent", priority=5)
    queue.put("later", id="later", at=datetime(2999, 1, 1, tzinfo=UTC))
    with pytest.raises(DuplicateJob):
        queue.put("again", id="plain", if_duplicate="raise")
    assert [job.id for job in queue.jobs()] == ["urgent", "plain", "later"]
    assert (queue.job("later").state, client.get("order").text) == ("delayed", "17")
    queue.pause()
    assert (queue.get(wait=0), queue.stats().paused) == (None, True)
    queue.resume()
    assert (queue.get().priority, queue.clear()) == (5, 2)


def test_reopened_client_claims_job_with_new_lease(node: RestNode) -> None:
    client = Client(node.url, timeout=DEADLINE_S, learn=False)
    leases = set()
    queue = client.queue("q", ttl=TTL_S)
    for _ in range(2):
        with client:
            queue.put("a")
            with queue.get():
                leases |= {item.lease for item in client.scan("queues/") if item.lease}
    assert len(leases) == 2


def test_job_redelivered_after_two_lost_leases_runs_alone_despite_multiple_worker_threads(
    client: Client,
) -> None:
    queue = client.queue("q", ttl=TTL_S, max_attempts=1)
    running = {}
    queue.put("suspect")
    for _ in range(2):
        queue.get()
        client.revoke(client.leases()[0].lease)

    def count(job: Job) -> None:
        if job.text == "suspect":
            queue.put("other")
        running[job.text] = queue.stats().running

    workers = [threading.Thread(target=queue.work, args=(count,)) for _ in range(3)]
    for worker in workers:
        worker.start()
    block_until(lambda: len(running) == 2, "both jobs have run")
    client.stop()
    for worker in workers:
        worker.join()
    assert running == {"suspect": 1, "other": 1}


def test_threads_start_other_jobs_beside_a_long_suspect_but_no_second_suspect(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(isolation, "MAX_EXCLUSIVE_S", 0.2)
    first, second, healthy = (client.queue(name, ttl=TTL_S) for name in ("first", "second", "healthy"))
    for queue in first, second:
        queue.put(queue.name, id="suspect")
        for _ in range(2):
            client.revoke(queue.get()._inner._claimed._lease.kept_lease.id)
    second.pause()
    healthy.pause()
    healthy.put("healthy")
    finished = list[str]()

    def is_second_released() -> bool:
        items = client.scan("queues/{second}/jobs/")
        return [item.key.endswith("-2.2") for item in items] == [True]

    def run(job: Job) -> None:
        if job.text == "first":
            second.resume()
            block_until(is_second_released, "the second suspect is released")
            healthy.resume()
            block_until(lambda: finished, "another job has finished")
        finished.append(job.text)
        if len(finished) == 3:
            client.stop()

    client.work(dict.fromkeys((first, second, healthy), run), concurrency=3)
    assert finished == ["healthy", "first", "second"]


@pytest.mark.skipif(sys.platform == "win32", reason="commands need Unix")
def test_queue_work_command_records_exit_code_and_finishes_job_after_sigterm(
    node: RestNode, client: Client, tmp_path: Path
) -> None:
    queue = client.queue("q")
    go = tmp_path / "go"
    queue.put_many({"1": "bad", "2": "slow", "3": "next"})
    script = f'[ "$(cat)" = slow ] || exit 7; echo $RAFTKV_JOB_ID; until [ -e {go} ]; do sleep 0.05; done'
    options = ("--max-attempts", "1", "--ttl", "1h", "--grace", "1h")
    with spawn_cli(node, "queue", "work", "q", *options, "--", "sh", "-c", script) as worker:
        assert worker.stdout.readline() == b"2\n"
        worker.terminate()
        go.touch()
        assert worker.wait(DEADLINE_S) == 0
    assert [(letter.id, letter.error) for letter in queue.dead_letters()] == [("1", "exit code 7")]
    assert (queue.get().id, queue.get(wait=0)) == ("3", None)


@pytest.mark.skipif(sys.platform == "win32", reason="commands need Unix")
@pytest.mark.parametrize("obeys", [True, False])
def test_cancel_sends_command_sigterm_and_then_sigkill_after_grace_period(
    node: RestNode, client: Client, obeys: bool
) -> None:
    queue = client.queue("q")
    queue.put_many({"long": "", "next": ""})
    cleanup = "sleep 0.5; echo cleaned up; exit 1" if obeys else ""
    script = f"""trap '{cleanup}' TERM; echo $RAFTKV_JOB_ID
        while [ $RAFTKV_JOB_ID = long ]; do sleep 0.05; done"""
    options = ("--ttl", "1h", "--max-jobs", "2", "--grace", "1h" if obeys else "200ms")
    with spawn_cli(node, "queue", "work", "q", *options, "--", "sh", "-c", script) as worker:
        assert worker.stdout.readline() == b"long\n"
        assert queue.cancel("long")
        assert worker.wait(DEADLINE_S) == 0
        assert worker.stdout.read() == (b"cleaned up\nnext\n" if obeys else b"next\n")
        log = worker.stderr.read()
    assert b"attempt 1> was cancelled" in log
    assert b"returns to the queue" not in log
    assert list(client.scan("queues/")) == []


def test_blocking_handler_sees_cancellation_as_lost(client: Client, caplog: pytest.LogCaptureFixture) -> None:
    def export(job: Job) -> None:
        assert queue.cancel(job.id)
        block_until(lambda: job.lost)

    queue = client.queue("q", ttl=TTL_S)
    queue.put("", id="a")
    queue.work(export, max_jobs=1)
    assert caplog.messages == ["<job a of the queue 'q', attempt 1> was cancelled"]


def test_job_fails_when_blocking_handler_returns_coroutine(client: Client) -> None:
    async def send(job: Job) -> None: ...

    queue = client.queue("q", ttl=TTL_S, max_attempts=1)
    queue.put("a")
    queue.put("stop")
    queue.work(lambda job: client.stop() if job.text == "stop" else send(job))
    (letter,) = queue.dead_letters()
    assert "use AsyncClient" in letter.error


def test_job_traceback_is_printed_without_logging_configuration(client: Client) -> None:
    client.queue("q").put("a")
    program = f"""
import raftkv, raftkv.base.logs
with raftkv.Client({list(client.endpoints)!r}, timeout={DEADLINE_S}) as client:
    client.queue("q", ttl="1h").work(lambda job: 1 / 0, max_jobs=1)
"""
    result = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, timeout=DEADLINE_S, check=True
    )
    assert b"in <lambda>" in result.stderr


@pytest.mark.parametrize("fault", ["none", "interrupt_before", "interrupt_after", "no_thread"])
def test_threads_finish_their_batch_despite_fault_in_thread_that_starts_it(
    client: Client, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    slots = 16
    spawn = threads.ThreadRuntime.spawn
    faults = iter([fault])
    barrier = threading.Barrier(slots, timeout=DEADLINE_S)
    started = set[str]()
    acknowledged = list[str]()
    interrupted = list[str]()

    def spawn_with_fault(runtime: threads.ThreadRuntime, work: Any) -> Any:
        if work.__name__ != AckBatcher._run_batch.__name__ or next(faults, "none") == "none":
            return spawn(runtime, work)
        if fault == "interrupt_after":
            spawn(runtime, work)
        else:
            work.close()
        raise RuntimeError if fault == "no_thread" else KeyboardInterrupt

    def run(job: Job) -> None:
        if job.id in started:
            return
        started.add(job.id)
        barrier.wait()
        try:
            job._ack_and_prefetch(Increment(f"done/{job.id}"))
        except KeyboardInterrupt:
            interrupted.append(job.id)
        else:
            acknowledged.append(job.id)

    monkeypatch.setattr(threads.ThreadRuntime, "spawn", spawn_with_fault)
    queue = client.queue("q", ttl=TTL_S)
    queue.put_many([""] * slots)
    client.work({queue: run}, concurrency=slots, until_empty=True)
    counters = {item.key: item.text for item in client.scan("done/")}
    assert len(interrupted) == fault.count("interrupt")
    assert [counters[f"done/{job_id}"] for job_id in acknowledged] == ["1"] * (slots - len(interrupted))
