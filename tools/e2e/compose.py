"""Run the procedures of docs/operations/docker.md in containers.

The test kills, pauses and partitions the leader, removes one volume, removes two and recovers, and grows to
five nodes. A sharded store also loses a volume. ``docker.sh`` tests the first startup.
"""

import argparse
import json
import os
import re
import shlex
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

from raftkv import Client, NoQuorum, RaftkvError
from raftkv.launcher import reserve_ports
from tools.bench.common.harness import echo, report_verdict, run_main

ROOT = Path(__file__).parents[2]
PROJECT = f"raftkv-compose-{os.getpid()}"
IMAGE = f"raftkv:{PROJECT}"
DEADLINE_S = 120
KEYS = [f"key{number}" for number in range(8)]

# The published ports in the Compose files and on the page.
PORTS = (8001, 8002, 8003, 8004, 8005, 8011, 8012, 8013)


def docker(*arguments: str) -> str:
    """Run Docker, and return its stdout. The command must succeed."""
    result = subprocess.run(["docker", *arguments], capture_output=True, text=True, timeout=900, check=False)
    assert result.returncode == 0, f"docker {shlex.join(arguments)} failed:\n{result.stdout}{result.stderr}"
    return result.stdout


def wait_until(condition: Callable[[], object], description: str) -> None:
    deadline_s = time.monotonic() + DEADLINE_S
    while time.monotonic() < deadline_s:
        with suppress(RaftkvError):
            if condition():
                return
        time.sleep(0.5)
    raise AssertionError(f"timed out: {description}")


def read_code_blocks(heading: str) -> list[str]:
    """Return the code blocks in a section of the page."""
    page = (ROOT / "docs/operations/docker.md").read_text(encoding="utf-8")
    section = page.partition(f"## {heading}\n")[2].partition("\n## ")[0]
    return re.findall(r"```\w+\n(.*?)```", section.replace("\\\n  ", ""), re.DOTALL)


class ComposeProject:
    """A Compose file that runs with free ports and its own image. ``text`` may be edited."""

    def __init__(self, text: str, directory: Path) -> None:
        self.text = text
        self._file = directory / "docker-compose.yml"
        self._ports = dict(zip(PORTS, reserve_ports(len(PORTS)), strict=True))

    def compose(self, *arguments: str) -> str:
        text = self._replace_ports(self.text)
        self._file.write_text(text.replace("raftkv:local", IMAGE).replace("build: .", ""), encoding="utf-8")
        return docker("compose", "--file", str(self._file), "--project-name", PROJECT, *arguments)

    def client(self, port: int) -> Client:
        return Client(f"http://127.0.0.1:{self._ports[port]}", learn=False)

    def run_commands(self, commands: str) -> str:
        """Run a block of commands from the page, and return its stdout. The commands must succeed."""
        script = self._replace_ports(commands).replace("raftkv_", f"{PROJECT}_")
        environment = os.environ | {"COMPOSE_FILE": str(self._file), "COMPOSE_PROJECT_NAME": PROJECT}
        result = subprocess.run(
            ["bash", "-ec", script], env=environment, capture_output=True, text=True, timeout=900, check=False
        )
        assert result.returncode == 0, f"{script}failed:\n{result.stdout}{result.stderr}"
        return result.stdout

    def _replace_ports(self, text: str) -> str:
        return re.sub("|".join(map(str, PORTS)), lambda port: str(self._ports[int(port[0])]), text)

    def remove_volumes(self, *services: str) -> None:
        self.compose("rm", "--stop", "--force", *services)
        docker("volume", "rm", *(f"{PROJECT}_{service}" for service in services))
        self.compose("up", "-d", *services)

    def wait_for_log(self, service: str, text: str) -> str:
        """Wait until ``service`` has logged ``text``, and return its log."""
        wait_until(lambda: text in self.compose("logs", service), f"{service} logs {text!r}")
        return self.compose("logs", service)

    def write_keys(self) -> None:
        with self.client(8001) as client:
            for key in KEYS:
                client.put(key, key, timeout=DEADLINE_S)

    def expect_voters(self, port: int, count: int) -> None:
        """Wait until the node at ``port`` is one of ``count`` healthy voters. It must serve all keys."""
        with self.client(port) as client:

            def are_voters() -> bool:
                members = client.members().members
                voters = [
                    member for member in members if member.healthy and member.role in ("leader", "voter")
                ]
                return len(voters) == len(members) == count

            wait_until(are_voters, f"the node at {port} has {count} voters")
            for key in KEYS:
                item = client.get(key, timeout=DEADLINE_S)
                assert item is not None, f"{key} is lost"


@contextmanager
def running_project(name: str) -> Iterator[ComposeProject]:
    with tempfile.TemporaryDirectory() as directory:
        project = ComposeProject((ROOT / name).read_text(encoding="utf-8"), Path(directory))
        try:
            project.compose("up", "-d")
            yield project
        except Exception:
            echo(project.compose("logs", "--tail=40"))
            raise
        finally:
            project.compose("down", "--volumes", "--timeout=0")


def fail_leader(project: ComposeProject) -> None:
    def count_failovers() -> int:
        return len(re.findall(r"Failover complete.*previous_leader=n1", project.compose("logs")))

    for commands in read_code_blocks("Watch a failover") + read_code_blocks("Pause or partition the leader"):
        earlier_failovers = count_failovers()
        output = project.run_commands(commands)
        assert count_failovers() > earlier_failovers, output
        project.expect_voters(8001, 3)
    echo("n1 was killed, paused and partitioned as the leader, and has come back each time")


def lose_one_volume(project: ComposeProject) -> None:
    project.run_commands(*read_code_blocks("Lose one volume"))
    project.wait_for_log("n3", "] Caught up with the leader")
    project.expect_voters(8003, 3)
    assert "[error" not in project.compose("logs"), "a node has logged an error"
    echo("n3 has lost its volume, and has come back by itself")


def lose_two_volumes(project: ComposeProject) -> None:
    project.remove_volumes("n2", "n3")
    advice = project.wait_for_log("n1", "Too many members have lost their data")
    for service in ("n2", "n3"):
        project.wait_for_log(service, "raftkv status says what to do")
    for port in (8001, 8002, 8003):
        with project.client(port) as client, suppress(NoQuorum):
            client.get(KEYS[0], timeout=3)
            raise AssertionError(f"the node at {port} serves reads without a quorum")

    commands, setting = read_code_blocks("Lose two volumes")
    assert f"run='raftkv {commands.partition('--rm n1 ')[2].strip()}'" in advice
    assert f"start n1 with --data-dir {setting.split()[1]} " in advice
    project.run_commands(commands)
    project.text = project.text.replace("RAFTKV_ID: n1\n", f"RAFTKV_ID: n1\n{setting}")
    project.compose("up", "-d")
    project.expect_voters(8002, 3)
    echo("n2 and n3 have lost their volumes, and the advice of n1 has recovered the data")


def grow_to_five(project: ComposeProject) -> None:
    settings, end = read_code_blocks("Grow to five nodes")
    for line in settings.splitlines():
        project.text = re.sub(f"{line.partition(':')[0]}:.*", line, project.text)
    project.text = project.text.rpartition("volumes:")[0] + end
    project.compose("up", "-d")
    project.expect_voters(8005, 5)
    project.expect_voters(8002, 5)
    statuses = json.loads(
        project.compose("exec", "-T", "n2", "raftkv", "status", "--output=json", "--timeout=30s")
    )
    assert sorted(status["node"] for status in statuses) == ["n1", "n2", "n3", "n4", "n5"], statuses
    project.compose("kill", "n1", "n2")
    with project.client(8004) as client:
        client.put("five", "nodes", timeout=DEADLINE_S)
    echo("Five nodes tolerate two failures, and raftkv status in a container shows them all")


def lose_volume_in_sharded_store(project: ComposeProject) -> None:
    def has_joined() -> bool:
        container = project.compose("ps", "--all", "--quiet", "join").strip()
        return docker("inspect", "--format={{.State.Status}} {{.State.ExitCode}}", container) == "exited 0\n"

    wait_until(has_joined, "the second group joins")
    project.write_keys()
    project.remove_volumes("g2-n1")
    project.expect_voters(8011, 3)
    echo("A node of a sharded store has lost its volume, and has come back by itself")


def main(arguments: Sequence[str] | None) -> int:
    argparse.ArgumentParser("e2e compose", description=__doc__).parse_args(arguments)
    docker("build", "--tag", IMAGE, str(ROOT))
    try:
        has_bytecode = "import argparse, os; assert os.path.exists(argparse.__spec__.cached), 'no bytecode'"
        docker("run", "--rm", "--entrypoint=python", IMAGE, "-c", has_bytecode)
        with running_project("docker-compose.yml") as project:
            _start, wait_for_quorum = read_code_blocks("Three nodes")
            project.run_commands(wait_for_quorum)
            project.write_keys()
            project.expect_voters(8003, 3)
            fail_leader(project)
            lose_one_volume(project)
            lose_two_volumes(project)
            grow_to_five(project)
        with running_project("docker-compose.sharded.yml") as project:
            lose_volume_in_sharded_store(project)
    finally:
        docker("rmi", "--no-prune", IMAGE)
    return report_verdict("compose", [], [])


if __name__ == "__main__":
    run_main(main)
