"""``raftkv lock`` and ``raftkv lease``, on a node's real REST server whose cluster time the test moves."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager
from pathlib import Path
from typing import cast

import pytest
from click.testing import CliRunner

from raftkv import Run
from raftkv.cli import main
from raftkv.cli.coordination.holding import CommandPrevented, run_while_valid
from raftkv.database import AcquireRequest
from raftkv.errors import NoQuorum
from raftkv.kv.store.locks import LOCK, LockEntries, LockId
from tests.support.api.node import RestNode
from tests.support.cli.run_commands import DEADLINE_S, run, says, url
from tests.support.cli.run_commands import started as started_command
from tests.support.cli.stub import dead_url
from tests.support.kv.encoded import encode_keep_alive, encode_put, encode_tick
from tests.support.logs import capture_logs
from tests.support.loop_thread import LoopThread

JOB = LockId(LOCK, b"job")


@pytest.fixture
def node() -> Iterator[RestNode]:
    thread = LoopThread()
    node = RestNode(thread)
    with capture_logs():  # else they were among what the command says
        yield node
    node.close()
    thread.close()


def started(
    node: RestNode, *command: str, options: tuple[str, ...] = ()
) -> AbstractContextManager[subprocess.Popen[bytes]]:
    return started_command(node, "lock", "job", *options, "--", *command)


def hold(node: RestNode) -> int:
    """Somebody else has the lock. Its lease."""
    work = node.service.database.locks.acquire(JOB, AcquireRequest(ttl_ms=10**6), wait_ms=0, timeout_ms=1000)
    return node.run(work).lease


def queued(node: RestNode) -> int:
    return len(list(LockEntries(node.store, JOB)))


def test_the_command_runs_with_its_token_and_the_lock_is_released(node: RestNode, tmp_path: Path) -> None:
    for token in (1, 3):
        seen = tmp_path / f"seen{token}"
        result = run(node, "lock", "job", "--", "sh", "-c", f"echo $RAFTKV_FENCING_TOKEN > {seen}; exit 7")
        assert (result.exit_code, result.output) == (7, "")
        assert int(seen.read_text()) == token
        assert queued(node) == 0
        assert len(node.service.machine.leases) == 0


@pytest.mark.parametrize(
    ("command", "code", "says"),
    [
        (["sh", "-c", "kill -9 $$"], 137, ""),
        (["./nothing-here"], 127, "Error: ./nothing-here: no such file or directory\n"),
        (["/"], 126, "Error: /: permission denied\n"),
    ],
)
def test_how_the_command_ends_is_said(
    node: RestNode, command: list[str], code: int, says: str, capfd: pytest.CaptureFixture[str]
) -> None:
    result = run(node, "lock", "job", "--", *command)
    assert (result.exit_code, result.output) == (code, "")
    assert capfd.readouterr().err == says
    assert queued(node) == 0


def test_who_does_not_wait(node: RestNode, tmp_path: Path) -> None:
    hold(node)
    for wait in ("0s", "50ms"):
        result = run(node, "lock", "job", "--wait", wait, "--", "touch", str(tmp_path / "ran"))
        assert result.exit_code == 1
        assert result.output.startswith("Error: the lock 'job' is held by lease 1")
    assert not (tmp_path / "ran").exists()
    assert (queued(node), len(node.service.machine.leases)) == (1, 1)


@pytest.mark.parametrize("is_terminal", [False, True])
def test_a_terminal_is_told_that_it_waits(
    node: RestNode, monkeypatch: pytest.MonkeyPatch, is_terminal: bool
) -> None:
    monkeypatch.setattr("click.testing._NamedTextIOWrapper.isatty", lambda _: is_terminal)
    hold(node)
    result = run(node, "lock", "job", "--wait", "10ms", "--", "true")
    assert result.exit_code == 1
    assert result.output.startswith("Waiting for the lock job, for up to 0.01 s\n") == is_terminal


def test_who_holds_it_is_shown(node: RestNode) -> None:
    result = run(node, "lock", "job", "--show")
    assert (result.exit_code, result.output) == (1, "Error: the lock job is not held\n")
    hold(node)
    result = run(node, "lock", "job", "--show")
    shown = "HOLDER  FENCING TOKEN  LEASE  WAITING\n-       1              1      0\n"
    assert (result.exit_code, result.output) == (0, shown)
    found = json.loads(run(node, "lock", "job", "--show", "--output", "json").output)
    assert found["holder"] == {"lease": 1, "fencing_token": 1, "value": ""}
    for arguments in (("job",), ("job", "--show", "--", "true")):
        assert run(node, "lock", *arguments).exit_code == 2


def test_no_node_answers(tmp_path: Path) -> None:
    arguments = ["lock", "job", "--timeout", "300ms", "--endpoints", dead_url(), "--", "true"]
    result = CliRunner().invoke(main, arguments)
    assert result.exit_code == 1
    assert result.output.startswith("Error: no node answered: ")


def test_it_waits_and_keeps_its_lease_alive_meanwhile(node: RestNode) -> None:
    lease = hold(node)
    with started(node, "true", options=("--ttl", "6s")) as process:
        node.wait(lambda: queued(node) == 2)
        own = list(LockEntries(node.store, JOB))[1].lease
        node.wait(lambda: node.service.commands.count(encode_keep_alive(own)) >= 2)
        node.run(node.service.database.locks.release(JOB, lease=lease, deadline=float("inf")))
        assert process.communicate(timeout=DEADLINE_S) == (b"", b"")
        assert process.returncode == 0


def test_a_lease_that_ends_takes_the_command_with_it(node: RestNode) -> None:
    script = ("sh", "-c", "echo runs; exec sleep 60")
    with started(node, *script, options=("--ttl", "6s")) as process:
        assert says(process) == b"runs\n"
        node.service.time_ms += 6000
        node.run(node.service.propose(encode_tick()))
        _, said = process.communicate(timeout=DEADLINE_S)
        assert process.returncode == 1
        assert said.startswith(
            b"Error: the lock job was lost, so the command was stopped: the lease has expired"
        )


def test_a_command_is_told_before_the_lock_may_be_anothers(node: RestNode) -> None:
    script = ("sh", "-c", "trap 'echo told; exit 0' TERM; echo runs; while :; do sleep 0.02; done")
    with started(node, *script, options=("--ttl", "6s", "--timeout", "3s")) as process:
        assert says(process) == b"runs\n"
        node.service.propose_error = NoQuorum("no leader")
        output, said = process.communicate(timeout=DEADLINE_S)
        assert output == b"told\n"
        assert process.returncode == 1
        assert b"Error: the lock job was lost, so the command was stopped: the lease " in said
        assert b"release" not in said


class LateLease:
    """With a TTL of a minute. Its renewal is overdue when it is first looked at, and then has an outcome."""

    def __init__(self, *, is_renewed: bool) -> None:
        self._ends_s = iter([time.monotonic() + 10] * 3)
        self._last_end_s = time.monotonic() + 60 if is_renewed else float("-inf")

    @property
    def valid_until(self) -> float:
        return next(self._ends_s, self._last_end_s)

    @property
    def lost(self) -> bool:
        return self.valid_until < time.monotonic()


def test_a_command_is_not_started_while_a_renewal_is_overdue() -> None:
    """It would be stopped at once, and a standby that has waited for days would give up."""
    assert run_while_valid(cast("Run", LateLease(is_renewed=True)), ("sleep", "0.2"), {}, 60) == 0
    with pytest.raises(CommandPrevented, match="the command was not started"):
        run_while_valid(cast("Run", LateLease(is_renewed=False)), ("true",), {}, 60)


def test_a_lock_that_cannot_be_released(node: RestNode, tmp_path: Path) -> None:
    script = ("sh", "-c", f"echo runs; until [ -e {tmp_path}/end ]; do sleep 0.02; done")
    with started(node, *script, options=("--ttl", "60s", "--timeout", "3s")) as process:
        assert says(process) == b"runs\n"
        node.service.propose_error = NoQuorum("no leader")
        (tmp_path / "end").touch()
        _, said = process.communicate(timeout=DEADLINE_S)
        assert process.returncode == 0
        assert said.startswith(b"Can't release the lock job (")
        assert said.endswith(b"). It expires within 60 s\n")


@pytest.mark.parametrize("waits", [True, False])
def test_sigterm_releases_the_lock(node: RestNode, waits: bool) -> None:
    if waits:
        hold(node)
    with started(node, "sh", "-c", "echo runs; exec sleep 60") as process:
        if waits:
            node.wait(lambda: queued(node) == 2)
        else:
            assert says(process) == b"runs\n"
        process.send_signal(signal.SIGTERM)
        process.communicate(timeout=DEADLINE_S)
        assert process.returncode == 128 + signal.SIGTERM
        node.wait(lambda: queued(node) == waits)


def test_leases(node: RestNode) -> None:
    result = run(node, "lease", "grant", "30s")
    assert (result.exit_code, result.output) == (0, "1\n")
    result = run(node, "lease", "grant", "30s", "--id", "7", "--output", "json")
    assert json.loads(result.output) == {"lease": 7, "ttl_ms": 30_000, "revision": 0}
    node.run(node.service.propose(encode_put(b"a\n", b"", lease=7)))
    assert run(node, "lease", "get", "7").output == "lease 7: at most 30000 ms of 30000 ms left\na\\n\n"
    node.service.leads, node.service.time_ms = True, 10_000
    assert run(node, "lease", "keepalive", "7").output == "renewed lease 7 for 30000 ms\n"
    assert run(node, "lease", "list").output == (
        "LEASE  TTL       REMAINING\n1      30000 ms  20000 ms\n7      30000 ms  30000 ms\n"
    )
    listed = json.loads(run(node, "lease", "list", "--output", "json").output)
    assert [each["lease"] for each in listed] == [1, 7]
    result = run(node, "lease", "revoke", "7")
    assert (result.exit_code, result.output) == (0, "revoked lease 7 and deleted 1 key\n")
    for verb in ("revoke", "keepalive", "get"):
        result = run(node, "lease", verb, "7")
        assert (result.exit_code, result.output) == (
            1,
            "Error: there is no lease 7; it may have expired or been revoked\n",
        )
    assert run(node, "lease", "grant", "soon").exit_code == 2
    assert run(node, "lease", "get", "x").exit_code == 2


def test_the_environment_of_the_command(node: RestNode, tmp_path: Path) -> None:
    seen = tmp_path / "seen"
    assert run(node, "lock", "job", "--", "sh", "-c", f"env > {seen}").exit_code == 0
    lines = seen.read_text().splitlines()
    assert {"RAFTKV_FENCING_TOKEN=1", "RAFTKV_HELD_LEASE=1"} <= set(lines)
    assert f"PATH={os.environ['PATH']}" in lines


def test_what_the_command_puts_stays_when_the_lock_is_released(node: RestNode) -> None:
    """What it is told must not be taken for options of commands that it runs itself."""
    put = (sys.executable, "-m", "raftkv", "put", "k", "v", "--endpoints", url(node))
    assert run(node, "lock", "job", "--", *put).exit_code == 0
    item = node.store.get(b"k")
    assert item is not None
    assert item.lease == 0


def test_others_see_which_process_holds_it(node: RestNode) -> None:
    with started(node, "sleep", "60") as process:
        node.wait(lambda: queued(node) == 1)
        assert f"process {process.pid} on " in run(node, "lock", "job", "--show").output
        process.terminate()


@pytest.mark.parametrize(
    ("line", "said"),
    [
        ("lock --tll 2 job -- true", "No such option"),
        ("lock job --tll 2 -- true", "No such option"),
        ("election campaign --vale me cron -- true", "No such option"),
        ("service register --tll 2 web host:80 -- true", "No such option"),
        ("lock my job -- true", "unexpected argument 'job'"),
        ("election campaign cron me -- true", "unexpected argument 'me'"),
        ("service register web -- true now", "an argument is missing"),
    ],
)
def test_a_mistake_before_the_command_is_a_usage_error(node: RestNode, line: str, said: str) -> None:
    result = run(node, *line.split())
    assert (result.exit_code, node.store.revision) == (2, 0)
    assert said in result.stderr


@pytest.mark.parametrize("line", ["lock job -- true --tll -- x", "lock job true", "lock -- -job true"])
def test_ways_to_give_the_command(node: RestNode, line: str) -> None:
    with started_command(node, *line.split()) as process:
        assert process.wait(DEADLINE_S) == 0


def test_a_limit_lets_several_hold_the_lock(node: RestNode) -> None:
    holder = AcquireRequest(ttl_ms=10**6, limit=2)
    for code in (0, 1):
        node.run(node.service.database.locks.acquire(JOB, holder, wait_ms=0, timeout_ms=1000))
        assert run(node, "lock", "job", "--limit", "2", "--wait", "0s", "--", "true").exit_code == code
    assert "limit of 2, not 3" in run(node, "lock", "job", "--limit", "3", "--", "true").stderr


def test_cron_runs_a_command_until_it_is_stopped(node: RestNode, tmp_path: Path) -> None:
    script = f"echo $RAFTKV_DUE; test -e {tmp_path}/ran && exec sleep 600; touch {tmp_path}/ran; exit 7"
    with started_command(
        node, "cron", "job", "* * * * * *", "--timezone", "Asia/Kolkata", "--", "sh", "-c", script
    ) as process:
        dues = [says(process).decode().strip() for _ in range(2)]
        process.terminate()
        assert process.wait(DEADLINE_S) == 128 + signal.SIGTERM
        assert b"has failed: exit code 7" in process.stderr.read()
    assert dues[0] < dues[1]
    assert dues[0].endswith("+05:30")
    runs = json.loads(run(node, "cron", "job", "--show", "--output", "json").stdout)["runs"]
    assert [each["due"] for each in runs] == dues[::-1]
    assert (runs[1]["status"], runs[1]["error"]) == ("failed", "exit code 7")
    assert run(node, "cron", "job", "--show").exit_code == 0


def test_cron_retries_a_command_that_it_has_stopped(node: RestNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """It is stopped before the lease ends, and a late renewal may still save that."""
    dues = []

    def run_while_valid(claimed: Run, *_: object) -> None:
        dues.append(claimed.due)
        if len(dues) == 2:
            sys.exit(0)
        raise CommandPrevented

    monkeypatch.setattr("raftkv.cli.coordination.cron.run_while_valid", run_while_valid)
    monkeypatch.setattr("raftkv.cli.coordination.cron.end_on_sigterm", lambda: None)
    assert run(node, "cron", "job", "* * * * * *", "--retry", "--", "true").exit_code == 0
    assert dues[0] == dues[1]
    assert node.service.machine.numbered_keys.rows()  # so its writes can be retried


@pytest.mark.parametrize(
    "arguments", [["job"], ["job", "* * *", "--", "true"], ["{job}", "* * * * *", "--", "true"]]
)
def test_cron_refuses_wrong_arguments(node: RestNode, arguments: list[str]) -> None:
    assert run(node, "cron", *arguments).exit_code == 2
    assert node.store.revision == 0
