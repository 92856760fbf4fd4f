"""``raftkv local`` starts, introduces, watches and stops its children; stub nodes stand in for real ones."""

from __future__ import annotations

import os
import re
import shlex
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from raftkv.cli.node.local import REPEAT_S, _stop_signals, plan_nodes
from raftkv.cli.node.local_groups import directories_of
from raftkv.cli.output import Failure
from raftkv.launcher import free_ports
from tests.support.scale import spread

ROOT = Path(__file__).resolve().parents[3]
DEADLINE_S = 120.0
LOCAL = """
import sys
from raftkv.cli import main
from raftkv.cli.node import local
from raftkv import launcher
launcher.PROGRAM = (sys.executable, "-m", "tests.support.cli.stub_serve")
local.START_S = float(sys.argv.pop(1))
main(prog_name="raftkv")
"""


class Local:
    """A running ``raftkv local``; ``first`` is its first port."""

    def __init__(self, process: subprocess.Popen[str], first: int) -> None:
        self.process = process
        self.first = first
        assert process.stdout is not None
        assert process.stderr is not None
        self.stdout, self.stderr = process.stdout, process.stderr

    def introduction(self) -> str:
        lines = []
        for line in self.stdout:
            lines.append(line)
            if line.startswith("Ctrl-C"):
                return "".join(lines)
        raise AssertionError(f"it ended: {self.finish()}")

    def pids(self, introduction: str) -> dict[str, int]:
        found = re.findall(r"^(n\d)\s+\w+\s+\S+\s+\d+\s+(\d+)", introduction, re.MULTILINE)
        return {name: int(pid) for name, pid in found}

    def finish(self) -> tuple[int, str]:
        stderr = self.stderr.read()
        return self.process.wait(), stderr


@contextmanager
def running(
    tmp_path: Path, *arguments: str, start_s: float = DEADLINE_S, **environment: str
) -> Iterator[Local]:
    first = free_ports(3)[0]
    with subprocess.Popen(
        [sys.executable, "-c", LOCAL, str(start_s), "local", "--port", str(first), *arguments],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(ROOT), **environment},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        process_group=0,
    ) as process:
        overdue = threading.Timer(DEADLINE_S, process.send_signal, [signal.SIGTERM])
        overdue.start()
        try:
            yield Local(process, first)
        finally:
            overdue.cancel()
            process.send_signal(signal.SIGTERM)
            process.wait(DEADLINE_S)


def alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


@pytest.mark.parametrize(
    "number", spread([signal.SIGINT, signal.SIGTERM, signal.SIGHUP], 3), ids=lambda n: n.name
)
def test_it_starts_all_introduces_them_and_stops_all(tmp_path: Path, number: signal.Signals) -> None:
    with running(tmp_path) as local:
        told = local.introduction()
        pids = local.pids(told)
        assert list(pids) == ["n1", "n2", "n3"]
        url = f"http://127.0.0.1:{local.first}"
        assert f"curl -X PUT --data-binary hello {url}/v1/kv/greeting\n" in told
        program = re.search(r"^  (.+) status --watch ", told, re.M)
        assert program is not None
        run = [*shlex.split(program[1]), "--version"]
        subprocess.run(run, env={"PATH": os.defpath}, cwd=ROOT, check=True, capture_output=True)
        assert f"--endpoints {url},http://127.0.0.1:{local.first + 1},http" in told
        assert re.search(
            rf"^n1 +leader +{url} +{local.first + 1_000} +{pids['n1']} +raftkv-data/n1 ", told, re.M
        )
        assert f"kill -9 {pids['n1']} " in told
        os.killpg(
            local.process.pid, number
        )  # a terminal's Ctrl-C reaches the whole group: the nodes have their own
        assert local.finish() == (0, "stopped; the data is in raftkv-data\n")
        assert not any(map(alive, pids.values()))
        log_text = (tmp_path / "raftkv-data" / "n2.log").read_text()
        assert log_text == "n2 starts in raftkv-data/n2\nn2 stops\n"


def test_other_ports_come_with_a_variable_for_other_commands(tmp_path: Path) -> None:
    with running(tmp_path, "--nodes", "1") as local:
        exports = re.findall(r"^  export.*", local.introduction(), re.MULTILINE)
    assert exports == [f"  export RAFTKV_ENDPOINTS=http://127.0.0.1:{local.first}"]


def test_the_curl_lines_work_as_pasted(tmp_path: Path) -> None:
    with running(tmp_path, "--nodes", "1") as local:
        lines = [line.strip() for line in local.introduction().splitlines() if line.startswith("  curl")]
        assert len(lines) == 2
        for line in lines:
            done = subprocess.run(f"{line} -sS -f", shell=True, capture_output=True, check=True)
        assert done.stdout == b"hello"


def test_a_death_is_reported_with_the_way_back_and_not_repaired(tmp_path: Path) -> None:
    with running(tmp_path) as local:
        pids = local.pids(local.introduction())
        os.kill(pids["n2"], signal.SIGKILL)
        assert local.stderr.readline() == f"n2 (pid {pids['n2']}) was killed by SIGKILL.\n"
        assert local.stderr.readline() == "To restart it, run this in another terminal:\n"
        command = local.stderr.readline().replace("&&", "&& exec")  # so that no shell is left over
        assert "--id n2" in command
        with subprocess.Popen(
            ["sh", "-c", command],
            cwd="/",
            env={**os.environ, "PYTHONPATH": str(ROOT)},
            stderr=subprocess.PIPE,
        ) as again:
            assert again.stderr is not None
            assert again.stderr.readline() == b"n2 starts in raftkv-data/n2\n"
            assert Path(f"/proc/{again.pid}/cwd").resolve() == tmp_path or sys.platform != "linux"
            again.kill()
        os.kill(pids["n1"], signal.SIGKILL)
        os.kill(pids["n3"], signal.SIGKILL)
        code, rest = local.finish()
        assert code == 1
        assert "all nodes that this command started have stopped" in rest


def test_a_node_that_cannot_start_ends_it_with_the_reason(tmp_path: Path) -> None:
    with running(tmp_path, STUB_DIES="n2") as local:
        code, stderr = local.finish()
        assert code == 1
        assert "n2 (pid " in stderr
        assert "ended with exit code 74" in stderr
        assert "the disk is full: free some space" in stderr
        assert local.stdout.read() == ""


def test_no_leader_in_time_ends_it(tmp_path: Path) -> None:
    with running(tmp_path, start_s=0.1, STUB_LEADERLESS="1") as local:
        code, stderr = local.finish()
        assert code == 1
        assert "no leader after" in stderr


@pytest.mark.deep
def test_a_second_signal_kills_what_does_not_stop(tmp_path: Path) -> None:
    with running(tmp_path, STUB_DEAF="n3") as local:
        pids = local.pids(local.introduction())
        local.process.send_signal(signal.SIGINT)
        while alive(pids["n1"]) or alive(pids["n2"]):  # once both are gone, it waits for n3
            assert local.process.poll() is None
        with pytest.raises(subprocess.TimeoutExpired):
            local.process.wait(REPEAT_S)  # a signal that follows the first closely counts as the same
        local.process.send_signal(signal.SIGINT)
        code, stderr = local.finish()
        assert (code, stderr.splitlines()[0]) == (0, "killed, because they did not stop in time: n3")
        assert not alive(pids["n3"])


def test_a_signal_that_comes_twice_at_once_kills_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    """``timeout 30 raftkv local`` sends it to the process, and to the process group."""
    with _stop_signals() as (stopping, hurry):
        assert not stopping.is_set()
        os.kill(os.getpid(), signal.SIGTERM)
        assert stopping.is_set()
        os.kill(os.getpid(), signal.SIGTERM)
        assert not hurry.is_set()
        monkeypatch.setattr("raftkv.cli.node.local.REPEAT_S", 0.0)
        os.kill(os.getpid(), signal.SIGTERM)
        assert hurry.is_set()


@pytest.mark.deep
def test_logs_on_stderr_have_the_nodes_name(tmp_path: Path) -> None:
    with running(tmp_path, "--logs", "--data-dir", "d") as local:
        local.introduction()
        local.process.send_signal(signal.SIGTERM)
        code, stderr = local.finish()
        assert code == 0
        assert {f"n{n} | n{n} {what}" for n in (1, 2, 3) for what in (f"starts in d/n{n}", "stops")} <= set(
            stderr.splitlines()
        )
        assert not list(tmp_path.glob("d/*.log"))


def test_a_directory_of_another_cluster_size_is_refused(tmp_path: Path) -> None:
    for name in ("n1", "n2", "n3"):
        (tmp_path / "raftkv-data" / name).mkdir(parents=True)
    with running(tmp_path, "--nodes", "5") as local:
        code, stderr = local.finish()
        assert code == 1
        assert "has the data of 3 nodes: use --nodes 3" in stderr


def test_other_groups_than_those_of_the_data_are_refused(tmp_path: Path) -> None:
    data = tmp_path / "one" / "n1", tmp_path / "two" / "g1" / "n1", tmp_path / "two" / "g2" / "n1"
    for directory in data:
        directory.mkdir(parents=True)
    with pytest.raises(Failure, match="has the data of a single group"):
        directories_of(tmp_path / "one", 2, 1)
    with pytest.raises(Failure, match="has the data of 2 groups: use --groups 2"):
        directories_of(tmp_path / "two", 1, 1)
    with pytest.raises(Failure, match="two/g1 has the data of 1 nodes"):
        directories_of(tmp_path / "two", 2, 3)
    assert directories_of(tmp_path / "one", 1, 1) == {"": tmp_path / "one"}
    assert list(directories_of(tmp_path / "two", 3, 1)) == ["g1", "g2", "g3"], "so that the store can grow"


@pytest.mark.deep
def test_a_port_in_use_is_named(tmp_path: Path) -> None:
    with running(tmp_path) as one:
        one.introduction()
        taken = one.first + 1
        done = subprocess.run(
            [sys.executable, "-m", "raftkv", "local", "--port", str(taken), "--data-dir", "other"],
            cwd=tmp_path,
            env={**os.environ, "PYTHONPATH": str(ROOT)},
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == 1
        assert f"ports in use: {taken}, {taken + 1}." in done.stderr
        assert not (tmp_path / "other").exists()


def test_the_nodes_stand_for_election_as_they_are_told(tmp_path: Path) -> None:
    for node in plan_nodes(3, 8001, tmp_path, None, "paxos"):
        assert "--consensus=paxos" in node.command
    for node in plan_nodes(3, 8001, tmp_path, None, None):
        assert "--consensus" not in " ".join(node.command), "so the file or the environment decides"
