"""Tests for real commands run by ``lock``, ``election``, ``service`` and ``cron``.

They cover exit codes, environment variables and signals. Lease expiry is tested in ``unit/cli``.
"""

import json
import os
import signal
import sys
from pathlib import Path

import pytest

from raftkv.state_machine.store.locks import LockId
from tests.support.api.node import RestNode
from tests.support.cli.lock_holders import CRON, JOB, WEB, acquire_as_other_client, list_queued_leases
from tests.support.cli.run_commands import read_output_line, run, spawn_cli
from tools.harness.waiting import DEADLINE_S

LOCK = ("lock", "job", "--ttl", "1h", "--")
CAMPAIGN = ("election", "campaign", "cron", "--ttl", "1h", "--")
REGISTER = ("service", "register", "web", "h:80", "--ttl", "1h", "--")


@pytest.mark.parametrize(
    ("command", "code", "said"),
    [
        (["sh", "-c", "exit 7"], 7, ""),
        (["sh", "-c", "kill -9 $$"], 137, ""),
        (["./nothing-here"], 127, "Error: ./nothing-here: no such file or directory\n"),
        (["/"], 126, "Error: /: permission denied\n"),
    ],
)
def test_command_exit_code_is_propagated_and_lock_or_registration_is_released(
    node: RestNode, command: list[str], code: int, said: str, capfd: pytest.CaptureFixture[str]
) -> None:
    for holder, queue in ((LOCK, JOB), (REGISTER, WEB)):
        result = run(node, *holder, *command)
        assert (result.exit_code, result.output, capfd.readouterr().err) == (code, "", said)
        assert list_queued_leases(node, queue) == []


def test_lock_command_gets_fencing_token_lease_and_inherited_environment(
    node: RestNode, capfd: pytest.CaptureFixture[str]
) -> None:
    assert run(node, *LOCK, "env").exit_code == 0
    expected = {"RAFTKV_FENCING_TOKEN=1", "RAFTKV_HELD_LEASE=1", f"PATH={os.environ['PATH']}"}
    assert expected <= set(capfd.readouterr().out.splitlines())


def test_key_written_by_child_of_lock_command_is_not_attached_to_lock_lease(node: RestNode) -> None:
    """Nested raftkv commands must not mistake the lock's environment variables for options."""
    assert run(node, *LOCK, sys.executable, "-m", "raftkv", "put", "k", "v").exit_code == 0
    assert node.store.get(b"k").lease == 0


@pytest.mark.parametrize("holder", [LOCK, CAMPAIGN, REGISTER], ids=lambda holder: holder[0])
def test_sigterm_is_forwarded_to_command_and_lease_is_revoked(
    node: RestNode, holder: tuple[str, ...]
) -> None:
    script = "trap 'echo told; exit 7' TERM; echo runs; while :; do sleep 0.02; done"
    with spawn_cli(node, *holder, "sh", "-c", script) as process:
        assert read_output_line(process) == b"runs\n"
        assert len(node.service.machine.leases) == 1
        process.terminate()
        assert (process.communicate(timeout=DEADLINE_S)[0], process.returncode) == (b"told\n", 7)
    assert len(node.service.machine.leases) == 0


@pytest.mark.parametrize(("waiter", "queue"), [(LOCK, JOB), (CAMPAIGN, CRON)], ids=["lock", "election"])
def test_sigterm_while_waiting_exits_143_and_leaves_wait_queue(
    node: RestNode, waiter: tuple[str, ...], queue: LockId
) -> None:
    node.run(acquire_as_other_client(node, queue))
    with spawn_cli(node, *waiter, "true") as process:
        node.wait(lambda: list_queued_leases(node, queue) == [1, 2])
        process.terminate()
        assert process.communicate(timeout=DEADLINE_S) == (b"", b"")
        assert process.returncode == 128 + signal.SIGTERM
    assert list_queued_leases(node, queue) == [1]


def test_sidecar_reregisters_after_lease_loss_and_deregisters_on_sigterm(node: RestNode) -> None:
    check = "--check-command", "true", "--check-interval", "1h"
    with spawn_cli(node, "service", "register", "web", "h:80", "--ttl", "3s", *check) as process:
        node.wait(lambda: list_queued_leases(node, WEB) == [1])
        run(node, "lease", "revoke", "1")
        node.wait(lambda: list_queued_leases(node, WEB) not in ([], [1]))
        process.terminate()
        assert process.wait(DEADLINE_S) == 0
    assert list_queued_leases(node, WEB) == []


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_interrupted_campaign_removes_given_lease_from_wait_queue(node: RestNode, number: int) -> None:
    node.run(acquire_as_other_client(node, CRON))
    run(node, "lease", "grant", "1h", "--id", "7")
    with spawn_cli(node, "election", "campaign", "cron", "--lease", "7") as process:
        node.wait(lambda: list_queued_leases(node, CRON) == [1, 7])
        process.send_signal(number)
        assert process.wait(DEADLINE_S) != 0
    assert list_queued_leases(node, CRON) == [1]


def test_cron_continues_after_failed_run_and_records_run_history(node: RestNode, tmp_path: Path) -> None:
    script = f"echo $RAFTKV_DUE; test -e {tmp_path}/ran && exec sleep 600; touch {tmp_path}/ran; exit 7"
    with spawn_cli(
        node,
        "cron",
        "job",
        "* * * * * *",
        "--ttl",
        "1h",
        "--grace",
        "100ms",
        "--timezone",
        "Asia/Kolkata",
        "--",
        "sh",
        "-c",
        script,
    ) as process:
        dues = [read_output_line(process).decode().strip() for _ in range(2)]
        process.terminate()
        assert process.wait(DEADLINE_S) == 0
        assert b"has failed: exit code 7" in process.stderr.read()
    assert dues[0] < dues[1]
    assert dues[0].endswith("+05:30")
    runs = json.loads(run(node, "cron", "job", "--show", "--output", "json").stdout)["runs"]
    assert [cron_run["due"] for cron_run in runs] == dues[::-1]
    assert (runs[1]["status"], runs[1]["error"]) == ("failed", "exit code 7")
    assert run(node, "cron", "job", "--show").exit_code == 0
