"""Tests that run the README's commands, and the guides that build on them, in one shell on free ports.

``e2e docker`` runs the README's commands for Docker.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from raftkv.launcher import reserve_ports
from tools.harness.pages import ROOT, extract_section, find_code_blocks, read_doc_page
from tools.harness.waiting import DEADLINE_S, block_until

README = read_doc_page("README.md")
WITH_DOCKER, WITHOUT_DOCKER = find_code_blocks(extract_section(README, "Quick start"), "sh")
# The block ends by restarting the cluster, which takes less time than a reader needs for the next command.
QUICK_START = WITHOUT_DOCKER + "until [ -f data/cluster/n1.pid ]; do kill -0 $!; sleep 0.1; done\n"
(RESTORE_DRILL,) = find_code_blocks(
    extract_section(read_doc_page("docs/operations/backups.md"), "Try a restore"), "sh"
)
ACTIVATE = ". .venv/bin/activate\n"
DJANGO = extract_section(read_doc_page("docs/guide/django.md"), "Try the example project")
pytestmark = pytest.mark.skipif(shutil.which("curl") is None, reason="curl isn't installed")


class Checkout:
    """A directory in which the README's commands use the raftkv that is installed here."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.groups: list[int] = []
        ports = [*reserve_ports(3), *reserve_ports(3)]
        self.ports = dict(zip(("8001", "8002", "8003", "8101", "8102", "8103"), map(str, ports), strict=True))
        first = self.ports["8001"]
        (directory / ".venv").symlink_to(sys.prefix)
        (directory / "examples").symlink_to(ROOT / "examples")
        (directory / "scripts").mkdir()
        script = directory / "scripts" / "cluster"
        local = f"{sys.executable} -m tests.support.cli.local local --port {first} --data-dir data/cluster"
        script.write_text(f'#!/bin/sh\nexec {local} "$@" >>cluster.log 2>&1\n')
        script.chmod(0o755)

        # The examples rely on default timeouts, which a busy machine could exceed.
        timeouts = ("TIMEOUT", "REQUEST_TIMEOUT", "MAX_REQUEST_TIMEOUT")
        self.environment = os.environ | {f"RAFTKV_{name}": f"{DEADLINE_S:g}s" for name in timeouts}
        self.environment |= {
            "PYTHONPATH": str(ROOT),
            "PYTHONUNBUFFERED": "1",
            "PATH": os.pathsep.join(
                entry for entry in os.get_exec_path() if not Path(entry, "raftkv").exists()
            ),
            "RAFTKV_ENDPOINTS": ",".join(f"http://127.0.0.1:{port}" for port in ports[:3]),
        }

    def start(self, *commands: str) -> subprocess.Popen[bytes]:
        """Start a shell that runs blocks of commands, and exits if one of them fails."""
        script = re.sub(r"\b8[01]0[123]\b", lambda match: self.ports[match[0]], "".join(commands))
        with (self.directory / "shell.log").open("w") as log:
            shell = subprocess.Popen(
                ["bash", "-ec", script],
                cwd=self.directory,
                env=self.environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                process_group=0,
            )
        self.groups.append(shell.pid)
        return shell

    def output(self) -> str:
        return (self.directory / "shell.log").read_text()

    def paste(self, *commands: str) -> str:
        """Run blocks of commands, all of which must succeed, and return their output."""
        status = self.start(*commands).wait(DEADLINE_S)
        assert status == 0, (self.output(), (self.directory / "cluster.log").read_text())
        return self.output()


@contextmanager
def checkout_in(directory: Path) -> Iterator[Checkout]:
    checkout = Checkout(directory)
    try:
        yield checkout
    finally:
        for group in checkout.groups:
            try:
                os.killpg(group, signal.SIGTERM)
            except ProcessLookupError:
                continue
        log = directory / "cluster.log"
        block_until(lambda: log.read_text().count("stopped; ") == log.read_text().count("Dashboard: "))


def test_readme_commands_succeed_in_order_in_single_shell(tmp_path: Path) -> None:
    (program,) = find_code_blocks(README, "python")
    (tmp_path / "hello.py").write_text(program.replace("Client()", f"Client(timeout={DEADLINE_S})"))
    commands = re.findall(r"`((?:python|raftkv) [^`]+)`", README)

    # The playground runs last. It replaces the shell, so that the test can interrupt it.
    commands.remove("raftkv playground")
    assert f"`{ACTIVATE.strip()}`" in README
    playground = f"exec raftkv playground --no-open --port {reserve_ports(10)[0]}"
    with checkout_in(tmp_path) as checkout:
        shell = checkout.start(QUICK_START, ACTIVATE, "\n".join([*commands, playground]))
        block_until(lambda: shell.poll() is not None or "Ctrl-C stops them" in checkout.output())
        shell.send_signal(signal.SIGINT)
        assert shell.wait(DEADLINE_S) == 0, checkout.output()

    failover = r'^world\n.*"leader": ?"n1".*^still here\n'
    no_quorum = r'.*"status": ?503.*^still here\n.*'
    rest = r"hello from Python\n.*The playground is at"
    assert re.search(failover + no_quorum + rest, checkout.output(), re.DOTALL | re.MULTILINE), (
        checkout.output()
    )
    assert not list(tmp_path.glob("data/*/*.pid"))


@pytest.mark.parametrize(
    "block", [WITH_DOCKER, WITHOUT_DOCKER, RESTORE_DRILL], ids=["docker", "script", "drill"]
)
def test_failed_start_ends_block_without_sending_requests_or_killing_stale_pid(
    tmp_path: Path, block: str
) -> None:
    (tmp_path / "scripts").mkdir()
    script = tmp_path / "scripts/cluster"
    script.write_text("#!/bin/sh\nexit 1\n")
    script.chmod(0o755)
    for name in ("cluster/n1.pid", "cluster/n2.pid", "restored/n1.pid"):
        pid_file = tmp_path / "data" / name
        pid_file.parent.mkdir(parents=True, exist_ok=True)
        pid_file.write_text("stale\n")
    stand_ins = """
        docker() { false; }
        curl() { echo "curl $*"; }
        raftkv() { echo "raftkv $*"; }
        kill() { if [ "$1" = -0 ]; then builtin kill "$@"; else echo "kill $*"; fi; }
    """
    command = ["bash", "-c", f"{stand_ins}{block}echo the shell is open"]
    output = subprocess.check_output(command, cwd=tmp_path, text=True, timeout=DEADLINE_S)
    assert output == "the shell is open\n"


def test_readme_has_fewer_than_900_words() -> None:
    assert len(README.split()) < 900


@pytest.mark.deep
def test_documented_restore_drill_recovers_quick_start_key(tmp_path: Path) -> None:
    page = read_doc_page("docs/operations/backups.md")
    steps = find_code_blocks(extract_section(page, "Back up") + extract_section(page, "Try a restore"), "sh")
    with checkout_in(tmp_path) as checkout:
        checkout.paste(QUICK_START)
        assert "hello" in checkout.paste(ACTIVATE, *steps)


@pytest.mark.deep
def test_restore_drill_can_be_repeated_with_same_file_name(tmp_path: Path) -> None:
    with checkout_in(tmp_path) as checkout:
        checkout.paste(QUICK_START)
        for key in ("first-week", "second-week"):
            back_up = f"raftkv put {key} x >/dev/null\nraftkv backup --force monday.snap\n"
            assert key in checkout.paste(
                ACTIVATE, back_up, RESTORE_DRILL, "kill $!; wait; rm -rf data/restored\n"
            )


def test_django_guide_commands_print_documented_log_message(tmp_path: Path) -> None:
    """``e2e versions`` runs this with a Python that has Django 6."""
    pytest.importorskip("django.tasks")
    (expected_message,) = re.findall(r"logs `(.*?)`", DJANGO)

    # The packages are installed already.
    _install, *steps = find_code_blocks(DJANGO, "sh")
    with checkout_in(tmp_path) as checkout:
        assert expected_message in checkout.paste(QUICK_START, ACTIVATE, *steps)
