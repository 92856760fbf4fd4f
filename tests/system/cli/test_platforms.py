"""Tests for the CLI on a Windows-like Python.

The commands run in one process, from which the modules, functions and signals of Unix are removed.
"""

import json
import subprocess
import sys
from collections.abc import Iterable
from contextlib import closing
from pathlib import Path

import pytest

from tests.support.api.groups import GroupPair
from tests.support.api.node import RestNode
from tests.support.cli.contexts import ALL_CONTEXTS
from tests.support.cli.reports import make_member_list, make_member_row, make_status_report
from tests.support.cli.run_commands import build_cli_environment
from tests.support.loop_thread import LoopThread

# The standard library first chooses its code for this platform. None stands for a missing module.
WITHOUT_UNIX = """
import asyncio, concurrent.futures, getpass, os, shutil, signal, subprocess, sys, tarfile, tempfile, uuid
sys.modules.update(dict.fromkeys("fcntl grp pty pwd readline resource termios tty uvloop".split()))
for name in '''fork register_at_fork killpg getuid geteuid getpgrp setsid pread pwrite fdatasync statvfs
        fchmod posix_fadvise posix_fallocate O_CLOEXEC O_DIRECTORY O_NONBLOCK O_NOCTTY WNOHANG'''.split():
    vars(os).pop(name, None)
for name in list(vars(signal)):
    kept = name.removeprefix("SIG") in "ABRT FPE ILL INT SEGV TERM _DFL _IGN".split()
    if (name.startswith("SIG") and not kept) or name in ("alarm", "pthread_sigmask", "setitimer"):
        delattr(signal, name)
"""
RUN = """
import json
from click.testing import CliRunner
from raftkv.cli import main
results = {line: CliRunner().invoke(main, line.split(), catch_exceptions=False) for line in sys.argv[1:]}
print(json.dumps({line: (each.exit_code, each.output) for line, each in results.items()}))
"""
SERVE = "serve --id n1 --data-dir n1 --cluster n1=127.0.0.1:1"
CLIENT_COMMANDS = (
    *("put k v", "get k", "list", "watch --from 1 --limit 1", "txn txn.json", "batch batch.json", "delete k"),
    *("lease grant 1h --id 7", "lease keepalive 7", "lease get 7", "lease list"),
    *("election campaign e --lease 7", "election leader e", "election observe e --limit 1"),
    *("election proclaim e v --lease 7", "election resign e --lease 7"),
    *("service register s h:1 --id i", "service list", "service watch s --limit 1", "service remove s i"),
    *("lease revoke 7", "partitions p --watch --limit 1 --output json"),
    *("role set r admin", "role list", "user set u --role r", "user list", "token create u", "token list"),
    *("user delete u", "role delete r", "health", "shards", "shards where k"),
    *("backup one.snap", "snapshot verify one.snap", "completion bash"),
)
NEED_UNIX = (
    *(SERVE, "local", "playground", "simulate", "compare"),
    *("lock l -- true", "election campaign e -- true", "service register s h:1 -- true"),
    *("backup backups --every 1h", "snapshot verify txn.json --restore"),
    "restore txn.json --data-dir n1 --id n1 --cluster n1=h:1",
    "recover --data-dir . --new-data-dir n1 --id n1 --cluster n1=h:1",
)


def run(setup: str, lines: Iterable[str], directory: Path, url: str = "") -> dict[str, tuple[int, str]]:
    """Run each command line, and return its exit code and output."""
    (directory / "txn.json").write_text('{"then": [{"get": {"key": "k"}}]}')
    (directory / "batch.json").write_text('{"ops": [{"get": {"key": "k"}}]}')
    result = subprocess.run(
        [sys.executable, "-c", f"{setup}\n{RUN}", *lines],
        env=build_cli_environment(url),
        cwd=directory,
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    return {line: (code, output) for line, (code, output) in json.loads(result.stdout).items()}


def failures(results: dict[str, tuple[int, str]]) -> dict[str, str]:
    return {line: output for line, (code, output) in results.items() if code}


def test_help_of_every_command_succeeds_without_unix_apis(tmp_path: Path) -> None:
    lines = [f"{context.command_path.removeprefix('raftkv')} --help" for context in ALL_CONTEXTS]
    assert failures(run(WITHOUT_UNIX, lines, tmp_path)) == {}


def test_client_commands_succeed_without_unix_apis(node: RestNode, tmp_path: Path) -> None:
    assert failures(run(WITHOUT_UNIX, CLIENT_COMMANDS, tmp_path, node.url)) == {}


def test_admin_commands_succeed_without_unix_apis(
    node: RestNode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node.service.status_report = make_status_report("n1", "leader", 3, "n1")
    monkeypatch.setattr(
        node.service,
        "members",
        lambda: make_member_list(make_member_row("n1", "leader"), make_member_row("n4", "learner")),
    )
    lines = ("status", "members", "member promote n4", "transfer n1")
    assert failures(run(WITHOUT_UNIX, lines, tmp_path, node.url)) == {}


def test_unix_only_commands_report_that_linux_or_macos_is_required(tmp_path: Path) -> None:
    for line, (code, output) in run(WITHOUT_UNIX, NEED_UNIX, tmp_path).items():
        assert (code, output.count("\n"), "needs Linux or macOS" in output) == (1, 1, True), (line, output)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["batch.json", "txn.json"]


def test_backup_succeeds_without_unix_apis(thread: LoopThread, tmp_path: Path) -> None:
    with closing(GroupPair(thread, None)) as groups:
        lines = ("put k v", "backup all.snap", "snapshot verify all.snap")
        assert failures(run(WITHOUT_UNIX, lines, tmp_path, groups.home.url)) == {}
