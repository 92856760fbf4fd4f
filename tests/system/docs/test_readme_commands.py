"""Tests that run the README's commands, and the guides that build on them, in one shell on free ports.

``e2e docker`` runs the README's commands for Docker.
"""

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest

from raftkv.launcher import reserve_ports
from tools.harness.pages import ROOT, extract_section, find_code_blocks, read_doc_page
from tools.harness.quick_start import STEPS
from tools.harness.waiting import DEADLINE_S, block_until

README = read_doc_page("README.md")
OVERVIEW = read_doc_page("docs/index.md")
ACTIVATE = ". .venv/bin/activate\n"
DJANGO = extract_section(read_doc_page("docs/guide/django.md"), "Try the example project")
pytestmark = pytest.mark.skipif(shutil.which("curl") is None, reason="curl isn't installed")


class Checkout:
    """A directory in which the README's commands use the raftkv that is installed here."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.shells: list[subprocess.Popen[bytes]] = []
        ports = reserve_ports(3)
        self.ports = dict(zip(("8001", "8002", "8003"), map(str, ports), strict=True))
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
            "RAFTKV_ENDPOINTS": ",".join(f"http://127.0.0.1:{port}" for port in ports),
        }

    def start(self, *commands: str) -> subprocess.Popen[bytes]:
        """Start a shell that runs blocks of commands, and exits if one of them fails."""
        script = re.sub(r"\b800[123]\b", lambda match: self.ports[match[0]], "".join(commands))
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
        self.shells.append(shell)
        return shell

    def start_cluster(self) -> subprocess.Popen[bytes]:
        """Run ``./scripts/cluster`` as if in a second terminal, until it has printed its table."""
        script = self.start("exec ./scripts/cluster")
        block_until(lambda: script.poll() is not None or (self.directory / "data/cluster/n3.pid").exists())
        assert script.poll() is None, (self.directory / "cluster.log").read_text()
        return script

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
        for shell in checkout.shells:
            with suppress(ProcessLookupError):
                os.killpg(shell.pid, signal.SIGTERM)
            shell.wait(DEADLINE_S)
        log = directory / "cluster.log"
        block_until(lambda: log.read_text().count("stopped; ") == log.read_text().count("Dashboard: "))


def follow_quick_start_without_docker(checkout: Checkout) -> None:
    """Run each step, and compare its output with the README's. The cluster keeps running."""
    assert "`kill -9 $(cat data/cluster/n1.pid)`" in README
    _start, *steps, restart_step = STEPS
    replacements = {f":{port}": f":{free_port}" for port, free_port in checkout.ports.items()}
    replacements[r"docker compose kill (\w+)"] = r"kill -9 $(cat data/cluster/\1.pid)"
    replacements[r"docker compose start .*"] = ""
    script = checkout.start_cluster()
    for step in steps:
        step.run(replacements, checkout.directory)
    script.send_signal(signal.SIGINT)
    assert script.wait(DEADLINE_S) == 0
    checkout.start_cluster()
    restart_step.run(replacements, checkout.directory)


def test_quick_start_without_docker_prints_what_the_readme_shows(tmp_path: Path) -> None:
    with checkout_in(tmp_path) as checkout:
        follow_quick_start_without_docker(checkout)


def test_quick_start_needs_no_feature_and_no_tool_for_learning_or_testing(tmp_path: Path) -> None:
    package = shutil.copytree(ROOT / "raftkv", tmp_path / "copy" / "raftkv")
    for feature in ("etcd", "locks", "queues", "schedules"):
        shutil.rmtree(package / "features" / feature)
    (package / "features" / "installed.py").write_text("FEATURES = ()\n")
    for folder in ("contrib", "playground", "sim", "testing", "verify"):
        shutil.rmtree(package / folder)

    with checkout_in(tmp_path) as checkout:
        checkout.environment["PYTHONPATH"] = os.pathsep.join([str(package.parent), str(ROOT)])
        follow_quick_start_without_docker(checkout)

        # The nodes did run the copy, and their metrics and API document work without the features.
        checkout.paste("curl -sSf http://127.0.0.1:8003/metrics")
        paths = json.loads(checkout.paste("curl -sSf http://127.0.0.1:8003/openapi.json"))["paths"]
        assert "/v1/kv" in paths
        assert not [path for path in paths if re.match("/v1/(locks|queues|schedules|import)", path)]


def test_quick_start_has_plain_commands_that_end_after_a_failed_start() -> None:
    (port,) = reserve_ports(1)
    for step in STEPS:
        assert re.fullmatch(r"((docker compose|curl|sleep) [^;&|\n]*\n)+", step.commands)
        script = "docker() { false; }\n" + re.sub(r":800[123]", f":{port}", step.commands)
        result = subprocess.run(["bash", "-c", script], capture_output=True, timeout=DEADLINE_S, check=False)
        assert (result.returncode != 0, result.stdout.strip()) == (True, b"")


def test_first_program_without_a_cluster_shows_one_frame_of_raftkv() -> None:
    (program,) = find_code_blocks(README, "python")
    environment = os.environ | {"RAFTKV_ENDPOINTS": f"http://127.0.0.1:{reserve_ports(1)[0]}"}
    result = subprocess.run(
        [sys.executable, "-c", program], env=environment, capture_output=True, text=True, check=False
    )
    assert re.findall(r'File ".*, in (.*)', result.stderr) == ["<module>", "blocking_method"]
    assert "whether the cluster is running" in result.stderr.splitlines()[-1]


def test_other_commands_of_readme_and_overview_succeed_in_order_in_single_shell(tmp_path: Path) -> None:
    programs = find_code_blocks(README + OVERVIEW, "python")
    for name, program in zip(("bank.py", "hello.py", "jobs.py"), programs, strict=True):
        (tmp_path / name).write_text(program.replace("Client()", f"Client(timeout={DEADLINE_S})"))
    (balances,) = find_code_blocks(extract_section(README, "Use it from Python"), "text")
    commands = re.findall(r"`((?:(?:\.venv/bin/)?python|raftkv) [^`]+)`", README + OVERVIEW)

    # The playground and the jobs run until Ctrl-C. Each replaces its shell, so that it gets the signal.
    commands.remove("raftkv playground")
    playground = f"exec raftkv playground --no-open --port {reserve_ports(10)[0]}"
    assert f"`{ACTIVATE.strip()}`" in OVERVIEW
    with checkout_in(tmp_path) as checkout:
        checkout.start_cluster()
        assert checkout.paste(ACTIVATE, "\n".join(commands)).startswith(balances)
        assert checkout.paste(ACTIVATE, "python hello.py") == "Only one process at a time gets here.\n"
        jobs = checkout.start(ACTIVATE, "exec .venv/bin/python jobs.py")
        block_until(lambda: jobs.poll() is not None or "+00:00\n" in checkout.output())
        jobs.send_signal(signal.SIGINT)
        assert (jobs.wait(DEADLINE_S), checkout.output().splitlines()[0]) == (0, "welcome ada")
        shell = checkout.start(ACTIVATE, playground)
        block_until(lambda: shell.poll() is not None or "Ctrl-C stops them" in checkout.output())
        shell.send_signal(signal.SIGINT)
        assert shell.wait(DEADLINE_S) == 0, checkout.output()
        assert "The playground is at" in checkout.output()
    assert not list(tmp_path.glob("data/*/*.pid"))


@pytest.mark.parametrize(("options", "offset"), [(["--port", "{}"], 2), (["--nodes=5", "--port={}"], 1004)])
def test_cluster_script_reports_taken_port_before_it_installs_anything(
    tmp_path: Path, options: list[str], offset: int
) -> None:
    port, *_ = reserve_ports(5)
    with socket.create_server(("127.0.0.1", port + offset)):
        result = subprocess.run(
            [ROOT / "scripts/cluster", *(option.format(port) for option in options)],
            env=os.environ | {"VENV_DIR": str(tmp_path / "venv"), "PYTHON": "false"},
            capture_output=True,
            text=True,
            timeout=DEADLINE_S,
            check=False,
        )
    assert (result.returncode, f"port {port + offset} is in use" in result.stderr) == (1, True)


@pytest.mark.deep
def test_documented_restore_of_local_cluster_loses_only_later_writes(tmp_path: Path) -> None:
    page = read_doc_page("docs/operations/backups.md")
    (back_up,) = find_code_blocks(extract_section(page, "Back up"), "sh")
    restore = find_code_blocks(extract_section(page, "Restore"), "sh")[0]
    with checkout_in(tmp_path) as checkout:
        script = checkout.start_cluster()
        checkout.paste(ACTIVATE, "raftkv put before x\n", back_up, "raftkv put after x\n")
        script.send_signal(signal.SIGINT)
        assert script.wait(DEADLINE_S) == 0
        checkout.paste(ACTIVATE, restore.removesuffix("./scripts/cluster\n"))
        checkout.start_cluster()
        assert checkout.paste(ACTIVATE, "raftkv list --keys-only").split() == ["before"]


def test_django_guide_commands_print_documented_log_message(tmp_path: Path) -> None:
    (expected_message,) = re.findall(r"logs `(.*?)`", DJANGO)

    # The packages are installed already.
    _install, *steps = find_code_blocks(DJANGO, "sh")
    with checkout_in(tmp_path) as checkout:
        checkout.start_cluster()
        assert expected_message in checkout.paste(ACTIVATE, *steps)


def test_settings_of_django_guide_pass_djangos_checks(tmp_path: Path) -> None:
    settings = find_code_blocks(read_doc_page("docs/guide/django.md"), "python")[0]
    (tmp_path / "guide_settings.py").write_text(settings)
    command = [sys.executable, "-m", "django", "check", "--settings", "guide_settings"]
    assert "no issues" in subprocess.check_output(command, cwd=tmp_path, text=True)
