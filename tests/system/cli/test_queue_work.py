"""Tests for ``raftkv queue work`` with real commands."""

import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftkv import Client
from tests.support.api.node import RestNode
from tests.support.cli.run_commands import run, spawn_cli
from tools.harness.waiting import DEADLINE_S, block_until

WORK = ("queue", "work", "mail", "--ttl", "1h", "--max-attempts", "1")


@pytest.fixture
def client(node: RestNode) -> Iterator[Client]:
    with Client(node.url, learn=False, timeout=DEADLINE_S) as client:
        yield client


@pytest.fixture
def broken(tmp_path: Path) -> Path:
    """An executable script whose interpreter is missing."""
    script = tmp_path / "send"
    script.write_text(f"#!{tmp_path}/interpreter\ncat\n")
    script.chmod(0o755)
    return script


def test_worker_alternates_queues_and_exits_at_max_jobs_or_when_queues_are_empty(
    node: RestNode, client: Client, capfd: pytest.CaptureFixture[str]
) -> None:
    client.queue("mail").put_many(["a", "b", "c"])
    client.queue("sms").put("d")
    command = ("--also", "sms", "--", "sh", "-c", 'echo "$RAFTKV_JOB_QUEUE-$(cat)"')
    assert run(node, *WORK, "--max-jobs", "2", *command).exit_code == 0
    assert sorted(capfd.readouterr().out.split()) == ["mail-a", "sms-d"]
    assert run(node, *WORK, "--until-empty", *command).exit_code == 0
    assert (capfd.readouterr().out.split(), client.queues()) == (["mail-b", "mail-c"], {})


def test_worker_prints_one_line_for_each_job_that_is_done(node: RestNode, client: Client) -> None:
    client.queue("mail").put("secret", id="a")
    result = run(node, *WORK, "--until-empty", "--", "true")
    assert re.fullmatch(r"<job a of the queue 'mail', attempt 1> is done after \d+\.\d+ s\n", result.stderr)


def test_idle_worker_is_listed_with_each_queue_until_sigterm(raftkv_client: Client) -> None:
    def list_workers() -> dict[str, list[str]]:
        queues = raftkv_client.queues().items()
        return {name: [worker.rpartition(":")[2] for worker in stats.workers] for name, stats in queues}

    environment = os.environ | {"RAFTKV_ENDPOINTS": ",".join(raftkv_client.endpoints)}
    command = [sys.executable, "-m", "raftkv", *WORK, "--also", "sms", "--", "cat"]
    with subprocess.Popen(command, env=environment) as worker:
        try:
            expected = {name: [str(worker.pid)] for name in ("mail", "sms")}
            block_until(lambda: list_workers() == expected, "the worker is listed")
        finally:
            worker.terminate()
    assert (worker.returncode, list_workers()) == (0, {})


@pytest.mark.skipif(not hasattr(os, "memfd_create"), reason="the system has no files in memory")
def test_worker_needs_no_writable_temporary_directory(
    node: RestNode, client: Client, capfd: pytest.CaptureFixture[str], tmp_path: Path
) -> None:
    client.queue("mail").put("hello")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
        assert run(node, *WORK, "--until-empty", "--", "cat").exit_code == 0
    assert capfd.readouterr().out == "hello"


def test_job_attempt_is_consumed_only_if_command_starts(node: RestNode, client: Client, broken: Path) -> None:
    queue = client.queue("mail")
    queue.put("hello")
    result = run(node, *WORK, "--until-empty", "--", str(broken))
    assert result.exit_code == 1
    assert f"can't start {broken}: no such file or directory" in result.stderr
    assert [(job.state, job.attempts) for job in queue.jobs()] == [("waiting", 0)]
    assert run(node, *WORK, "--until-empty", "--", "sh", "-c", "exit 127").exit_code == 0
    assert [job.error for job in queue.dead_letters()] == ["exit code 127"]


def test_worker_runs_requeued_job_once_command_can_start(
    node: RestNode, client: Client, broken: Path
) -> None:
    client.queue("mail").put("hello\n")
    with spawn_cli(node, *WORK, "--", str(broken)) as worker:
        assert any(b"returns to the queue: can't start" in line for line in worker.stderr)
        broken.with_name("interpreter").symlink_to("/bin/sh")
        assert worker.stdout.readline() == b"hello\n"
        worker.terminate()
        assert worker.wait(DEADLINE_S) == 0


def test_worker_suggests_queue_with_similar_name(node: RestNode) -> None:
    with Client(node.url, learn=False) as client:
        client.queue("django.mail").put("x")
    with spawn_cli(node, *WORK, "--until-empty", "--", "true") as worker:
        assert b"Did you mean django.mail?" in worker.communicate(timeout=DEADLINE_S)[1]
