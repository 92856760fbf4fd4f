"""``raftkv exec``, and the health checks of ``raftkv service register``."""

from __future__ import annotations

import os
import signal
import socket
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftkv.kv.store.locks import SERVICE, LockEntries, LockId
from tests.support.api.node import RestNode
from tests.support.cli.run_commands import DEADLINE_S, run, says, started, url
from tests.support.logs import capture_logs
from tests.support.loop_thread import LoopThread


@pytest.fixture
def node() -> Iterator[RestNode]:
    thread = LoopThread()
    node = RestNode(thread)
    with capture_logs():
        yield node
    node.close()
    thread.close()


def test_a_command_gets_the_keys_and_is_restarted(node: RestNode) -> None:
    run(node, "put", "config/db/host", "a b")
    with started(
        node, "exec", "--prefix", "config/", "--", "sh", "-c", 'echo "$DB_HOST $$"; exec sleep 600'
    ) as process:
        first, _, pid = says(process).rpartition(b" ")
        assert first == b"a b"
        run(node, "put", "config/db-host", "the same name")
        assert b"keeps its variables" in process.stderr.readline()
        run(node, "delete", "config/db/host")
        assert says(process).startswith(b"the same name ")
        assert not Path(f"/proc/{int(pid)}").exists()
        process.terminate()
        assert process.wait(DEADLINE_S) == 143


def test_exec_returns_the_exit_code(node: RestNode) -> None:
    run(node, "put", "config/code", "7")
    assert run(node, "exec", "--prefix", "config/", "--", "sh", "-c", "exit $CODE").exit_code == 7


def test_a_command_that_has_reloaded_on_sighup_is_still_restarted(node: RestNode) -> None:
    script = 'trap "echo reloaded" HUP; echo "is $A"; while :; do sleep 0.05; done'
    with started(node, "exec", "--prefix", "config/", "--", "sh", "-c", script) as process:
        assert says(process).strip() == b"is"
        process.send_signal(signal.SIGHUP)
        assert says(process).strip() == b"reloaded"
        run(node, "put", "config/a", "new")
        assert says(process).strip() == b"is new"


def test_exec_refuses_more_than_a_program_can_get(node: RestNode, monkeypatch: pytest.MonkeyPatch) -> None:
    run(node, "put", "config/a", "x" * 100)
    monkeypatch.setattr(os, "sysconf", lambda name: 200)
    assert "at most 100" in run(node, "exec", "--prefix", "config/", "--", "true").stderr


def test_a_check_that_cannot_be_made_fails(node: RestNode) -> None:
    with started(node, "service", "register", "web", "host:80", "--check-tcp", "a..b:80") as process:
        assert b"health check fails" in process.stderr.readline()


def test_a_registration_that_is_refused_is_an_error_also_with_a_check(node: RestNode) -> None:
    with started(node, "service", "register", "w" * 5000, "host:80", "--check-command", "true") as process:
        assert process.wait(DEADLINE_S) != 0


def listed(node: RestNode) -> int:
    return len(LockEntries(node.store, LockId(SERVICE, b"web")))


@pytest.mark.parametrize("command", [(), ("--", "sleep", "600")], ids=["alone", "with a command"])
def test_an_instance_is_listed_while_it_is_healthy(
    node: RestNode, tmp_path: Path, command: tuple[str, ...]
) -> None:
    check = "--check-command", f"test -e {tmp_path}/ok", "--check-interval", "200ms"
    with started(node, "service", "register", "web", "host:80", *check, *command) as process:
        assert b"health check fails" in process.stderr.readline()
        assert node.store.revision == 0
        for _ in range(2):
            (tmp_path / "ok").touch()
            node.wait(lambda: listed(node) == 1)
            (tmp_path / "ok").unlink()
            node.wait(lambda: listed(node) == 0)


@pytest.mark.parametrize("kind", ["http", "tcp"])
def test_checks_over_the_network(node: RestNode, kind: str) -> None:
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        targets = {
            "http": (f"{url(node)}/livez", f"{url(node)}/nothing"),
            "tcp": (f"127.0.0.1:{node.port}", f"127.0.0.1:{closed.getsockname()[1]}"),
        }
        for target, news in zip(targets[kind], (b"passes", b"fails"), strict=True):
            with started(node, "service", "register", "web", "host:80", f"--check-{kind}", target) as process:
                assert news in process.stderr.readline()
