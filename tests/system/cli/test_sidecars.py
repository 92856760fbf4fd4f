"""Tests for ``raftkv exec``, and for the health checks of ``raftkv service register``."""

import os
import signal
from pathlib import Path

import pytest

from tests.support.api.node import RestNode
from tests.support.cli.lock_holders import WEB, list_queued_leases
from tests.support.cli.run_commands import read_output_line, run, spawn_cli
from tools.harness.waiting import DEADLINE_S


def test_exec_passes_keys_as_environment_and_restarts_command_on_change(node: RestNode) -> None:
    run(node, "put", "config/db/host", "a b")
    with spawn_cli(
        node, "exec", "--prefix", "config/", "--", "sh", "-c", 'echo "$DB_HOST $$"; exec sleep 600'
    ) as process:
        first, _, pid = read_output_line(process).rpartition(b" ")
        assert first == b"a b"
        run(node, "put", "config/db-host", "the same name")
        assert b"keeps its variables" in process.stderr.readline()
        run(node, "delete", "config/db/host")
        assert read_output_line(process).startswith(b"the same name ")
        assert not Path(f"/proc/{int(pid)}").exists()
        process.terminate()
        assert process.wait(DEADLINE_S) == 143


def test_exec_returns_exit_code_of_command(node: RestNode) -> None:
    run(node, "put", "config/code", "7")
    assert run(node, "exec", "--prefix", "config/", "--", "sh", "-c", "exit $CODE").exit_code == 7


def test_exec_still_restarts_command_on_change_after_forwarding_sighup(node: RestNode) -> None:
    script = 'trap "echo reloaded" HUP; echo "is $A"; while :; do sleep 0.05; done'
    with spawn_cli(node, "exec", "--prefix", "config/", "--", "sh", "-c", script) as process:
        assert read_output_line(process).strip() == b"is"
        process.send_signal(signal.SIGHUP)
        assert read_output_line(process).strip() == b"reloaded"
        run(node, "put", "config/a", "new")
        assert read_output_line(process).strip() == b"is new"


def test_exec_rejects_environment_over_size_limit(node: RestNode, monkeypatch: pytest.MonkeyPatch) -> None:
    run(node, "put", "config/a", "x" * 100)
    monkeypatch.setattr(os, "sysconf", lambda name: 200)
    assert "over the limit of 100 bytes" in run(node, "exec", "--prefix", "config/", "--", "true").stderr


@pytest.mark.parametrize(
    ("kind", "target", "passes"),
    [
        ("http", "{url}/livez", True),
        ("http", "{url}/nothing", False),
        ("tcp", "127.0.0.1:{port}", True),
        ("tcp", "127.0.0.1:1", False),
        ("tcp", "a..b:80", False),
        ("command", "true", True),
        ("command", "false", False),
    ],
)
def test_instance_is_registered_only_if_health_check_passes(
    node: RestNode, kind: str, target: str, passes: bool
) -> None:
    """The interval is also each check's timeout, so only the first check runs here."""
    check = f"--check-{kind}", target.format(url=node.url, port=node.port), "--check-interval", "1h"
    with spawn_cli(node, "service", "register", "web", "host:80", "--ttl", "1h", *check) as process:
        assert (b"check passes" if passes else b"check fails") in process.stderr.readline()
        node.wait(lambda: len(list_queued_leases(node, WEB)) == passes)
