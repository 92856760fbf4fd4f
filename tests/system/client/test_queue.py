"""Workers with threads, signals and commands."""

from __future__ import annotations

import sys
import threading
from pathlib import Path

import pytest

from raftkv import Client, Job, JobLost
from tests.support.api.node import RestNode
from tests.support.cli.run_commands import started
from tests.support.waiting import DEADLINE_S, block_until

TTL_S = 3600


@pytest.mark.parametrize("is_loop", [False, True])
def test_the_job_of_a_blocking_function_that_hangs_is_delivered_again(client: Client, is_loop: bool) -> None:
    queue, attempts = client.queue("q", ttl=TTL_S, backoff=0, time_limit=0.05), []

    def hang(job: Job) -> None:
        with queue.get() as again:
            attempts.append(again.attempt)
        with pytest.raises(JobLost, match="time limit"):
            job.ack()
        client.stop()

    queue.put("a")
    if is_loop:
        for job in queue:
            hang(job)
    else:
        queue.work(hang)
    assert attempts == [2]


@pytest.mark.parametrize(
    ("error", "attempt"), [(KeyboardInterrupt(), 1), (SystemExit(0), 1), (SystemExit(1), 2)]
)
def test_only_a_failing_exit_uses_an_attempt(client: Client, error: BaseException, attempt: int) -> None:
    def end(job: Job) -> None:
        raise error

    queue = client.queue("q", ttl=TTL_S, backoff=0)
    queue.put("a")
    with pytest.raises(type(error)):
        queue.work(end)
    assert queue.get().attempt == attempt


def test_a_new_queue_object_for_each_job_costs_no_threads(client: Client) -> None:
    before = threading.active_count()
    for _ in range(20):
        client.queue("q", ttl=TTL_S).put("a")
        client.queue("q", ttl=TTL_S).get().ack()
    assert threading.active_count() < before + 10


def test_a_reopened_client_uses_no_lease_that_it_has_stopped_renewing(node: RestNode) -> None:
    client, leases = Client(node.url, timeout=DEADLINE_S, learn=False), set()
    queue = client.queue("q", ttl=TTL_S)
    for _ in range(2):
        with client:
            queue.put("a")
            with queue.get():
                leases |= {item.lease for item in client.scan("queues/") if item.lease}
    assert len(leases) == 2


def test_threads_let_a_suspect_job_run_alone(client: Client) -> None:
    queue, running = client.queue("q", ttl=TTL_S, max_attempts=1), {}
    queue.put("suspect")
    queue.get()
    client.revoke(client.leases()[0].lease)

    def count(job: Job) -> None:
        if job.text == "suspect":
            queue.put("other")
        running[job.text] = queue.stats().running

    workers = [threading.Thread(target=queue.work, args=(count,)) for _ in range(3)]
    for each in workers:
        each.start()
    block_until(lambda: len(running) == 2, "both jobs have run")
    client.stop()
    for each in workers:
        each.join()
    assert running == {"suspect": 1, "other": 1}


@pytest.mark.skipif(sys.platform == "win32", reason="commands need Unix")
def test_a_command_works_on_jobs_and_finishes_one_after_sigterm(
    node: RestNode, client: Client, tmp_path: Path
) -> None:
    queue, go = client.queue("q"), tmp_path / "go"
    queue.put_many({"1": "bad", "2": "slow", "3": "next"})
    script = f'[ "$(cat)" = slow ] || exit 7; echo $RAFTKV_JOB_ID; until [ -e {go} ]; do sleep 0.05; done'
    options = ("--max-attempts", "1", "--ttl", "1h", "--grace", "1h")
    with started(node, "queue", "work", "q", *options, "--", "sh", "-c", script) as worker:
        assert worker.stdout.readline() == b"2\n"
        worker.terminate()
        go.touch()
        assert worker.wait(DEADLINE_S) == 0
    assert [(each.id, each.error) for each in queue.dead_letters()] == [("1", "exit code 7")]
    assert (queue.get().id, queue.get(wait=0)) == ("3", None)


def test_a_job_whose_coroutine_is_never_awaited_is_not_done(client: Client) -> None:
    async def send(job: Job) -> None: ...

    queue = client.queue("q", ttl=TTL_S, max_attempts=1)
    queue.put("a")
    queue.put("stop")
    queue.work(lambda job: client.stop() if job.text == "stop" else send(job))
    (letter,) = queue.dead_letters()
    assert "use AsyncClient" in letter.error
