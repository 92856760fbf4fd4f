"""Tests for ``raftkv local``, which starts, monitors and stops real nodes."""

import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from raftkv.cli import main
from raftkv.cli.node.local import SIGNAL_DEBOUNCE_S, _handle_stop_signals
from raftkv.launcher import reserve_ports
from tests.support.cli.local import ROOT, running_local_cluster
from tests.support.cli.run_commands import run_at
from tests.support.scale import sample_cases
from tools.harness.waiting import DEADLINE_S, block_until

STOPPED = "Stopped"


def alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


@pytest.mark.parametrize(
    "number", sample_cases([signal.SIGINT, signal.SIGTERM, signal.SIGHUP], 3), ids=lambda n: n.name
)
def test_local_starts_three_nodes_prints_banner_and_stops_them_on_signal(
    tmp_path: Path, number: signal.Signals
) -> None:
    with running_local_cluster(tmp_path) as local:
        banner = local.read_banner()
        pids = local.parse_pids(banner)
        assert list(pids) == ["n1", "n2", "n3"]
        url = f"http://127.0.0.1:{local.first_port}"
        assert f"curl -X PUT --data-binary hello {url}/v1/kv/greeting\n" in banner
        program = re.search(r"^  (.+) status --watch ", banner, re.M)
        assert program is not None
        run = [*shlex.split(program[1]), "--version"]
        subprocess.run(run, env={"PATH": os.defpath}, cwd=ROOT, check=True, capture_output=True)
        assert f"--endpoints {url},http://127.0.0.1:{local.first_port + 1},http" in banner
        assert re.search(
            rf"^n1 +\w+ +{url} +{local.first_port + 1_000} +{pids['n1']} +raftkv-data/n1 ", banner, re.M
        )
        (leader,) = re.findall(r"^(n\d) +leader ", banner, re.M)
        assert f"kill -9 {pids[leader]} " in banner
        dashboard_port = local.first_port + (2 if leader == "n2" else 1)
        assert f"Dashboard: http://127.0.0.1:{dashboard_port}/ui\n" in banner
        # Like Ctrl-C, signal the whole process group. The nodes have their own groups.
        os.killpg(local.process.pid, number)
        assert local.finish() == (0, "stopped; the data is in raftkv-data\n")
        assert not any(map(alive, pids.values()))
    for name in pids:
        assert STOPPED in (tmp_path / "raftkv-data" / f"{name}.log").read_text()
        assert CliRunner().invoke(main, ["wal", "verify", f"{tmp_path}/raftkv-data/{name}"]).exit_code == 0


@pytest.mark.parametrize("option", ["", *sample_cases(["--secure", "--client-cert-auth"], 2)])
def test_example_commands_in_banner_succeed_in_shell(tmp_path: Path, option: str) -> None:
    def paste(line: str) -> str:
        environment = os.environ | {"RAFTKV_TIMEOUT": f"{DEADLINE_S:g}s"}
        return subprocess.check_output(line, shell=True, cwd=tmp_path, env=environment, text=True)

    options = ("--nodes", "1", *option.split())
    with running_local_cluster(tmp_path, *options, RAFTKV_REQUEST_TIMEOUT="60s") as local:
        banner = local.read_banner()
        put, get = re.findall(r"^  (curl .*)", banner, re.MULTILINE)
        paste(f"{put} -sS -f")
        assert paste(f"{get} -sS -f") == "hello"
        response = paste(re.sub(r" --(cert|key) \S+", "", get))
        assert ("requires a client certificate" in response) is (option == "--client-cert-auth")
        (status,) = re.findall(r"^  (.* status --watch.*)", banner, re.MULTILINE)
        assert "leader" in paste(status.replace(" --watch", ""))
        exports = re.findall(r"^  (export .*)", banner, re.MULTILINE)
        assert paste("; ".join([*exports, f"{sys.executable} -m raftkv get greeting"])) == "hello"
    if option:
        result = CliRunner().invoke(main, ["local", "--nodes", "1", "--data-dir", f"{tmp_path}/raftkv-data"])
        assert (result.exit_code, "has a secured cluster: add --secure" in result.output) == (1, True)
    else:
        assert exports == [f"export RAFTKV_ENDPOINTS=http://127.0.0.1:{local.first_port}"]


def test_killed_node_is_reported_with_usable_restart_command(tmp_path: Path) -> None:
    with running_local_cluster(tmp_path) as local:
        pids = local.parse_pids(local.read_banner())
        os.kill(pids["n2"], signal.SIGKILL)
        assert local.stderr.readline() == f"n2 (pid {pids['n2']}) was killed by SIGKILL.\n"
        assert local.stderr.readline() == "To restart it, run this in another terminal:\n"
        command = local.stderr.readline().replace("&&", "&& exec")  # so that no shell is left over
        assert "--id n2" in command
        with subprocess.Popen(
            ["sh", "-c", command],
            cwd="/",
            env={**os.environ, "PYTHONPATH": str(ROOT)},
            stderr=subprocess.DEVNULL,
        ) as again:
            try:
                url = f"http://127.0.0.1:{local.first_port + 1}"
                block_until(lambda: run_at(url, "health", "--ready").exit_code == 0, "n2 to join again")
            finally:
                again.kill()
        os.kill(pids["n1"], signal.SIGKILL)
        os.kill(pids["n3"], signal.SIGKILL)
        code, rest = local.finish()
        assert code == 1
        assert "all nodes that this command started have stopped" in rest


def test_restart_is_not_suggested_for_node_that_lost_its_data(tmp_path: Path) -> None:
    with running_local_cluster(tmp_path) as local:
        pids = local.parse_pids(local.read_banner())
        [directory] = (path for path in tmp_path.rglob("n2") if path.is_dir())
        directory.rename(tmp_path / "moved")
        assert "exited with code 65" in local.stderr.readline()
        os.kill(pids["n1"], signal.SIGKILL)
        os.kill(pids["n3"], signal.SIGKILL)
        _, rest = local.finish()
        assert "A restart can't help" in rest
        assert "--id n2" not in rest


def test_local_exits_1_with_reason_if_node_fails_to_start(tmp_path: Path) -> None:
    fail = "echo the disk is full: free some space; exit 74"
    with running_local_cluster(
        tmp_path, NODE_SCRIPT=f'case "$*" in *"--id n2"*) {fail};; esac; exec sleep 3600'
    ) as local:
        code, stderr = local.finish()
        assert code == 1
        assert "n2 (pid " in stderr
        assert "exited with code 74" in stderr
        assert "the disk is full: free some space" in stderr
        assert local.stdout.read() == ""


def test_local_exits_1_if_no_leader_is_elected_in_time(tmp_path: Path) -> None:
    with running_local_cluster(tmp_path, START_S="0.1", NODE_SCRIPT="exec sleep 3600") as local:
        code, stderr = local.finish()
        assert code == 1
        assert "no leader after" in stderr


def test_second_sigint_kills_node_that_ignores_sigterm(tmp_path: Path) -> None:
    script = "trap 'touch told' TERM; touch runs; while :; do sleep 0.02; done"
    with running_local_cluster(tmp_path, "--nodes", "1", NODE_SCRIPT=script) as local:
        block_until((tmp_path / "runs").exists, "the start of the node")
        local.process.send_signal(signal.SIGINT)
        block_until((tmp_path / "told").exists, "the node's SIGTERM")
        # A signal that follows the first closely counts as the same.
        with pytest.raises(subprocess.TimeoutExpired):
            local.process.wait(SIGNAL_DEBOUNCE_S)
        local.process.send_signal(signal.SIGINT)
        code, stderr = local.finish()
        assert (code, stderr.splitlines()[0]) == (0, "killed, because they did not stop in time: n1")


def test_repeated_signal_within_debounce_interval_does_not_force_shutdown(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """``timeout 30 raftkv local`` signals both the process and its process group."""
    monkeypatch.setattr("raftkv.cli.node.local.SIGNAL_DEBOUNCE_S", DEADLINE_S)
    with _handle_stop_signals() as (stopping, hurry):
        assert not stopping.is_set()
        os.kill(os.getpid(), signal.SIGTERM)
        assert stopping.is_set()
        os.kill(os.getpid(), signal.SIGTERM)
        assert not hurry.is_set()
        monkeypatch.setattr("raftkv.cli.node.local.SIGNAL_DEBOUNCE_S", 0.0)
        os.kill(os.getpid(), signal.SIGTERM)
        assert hurry.is_set()


@pytest.mark.deep
def test_logs_option_prints_node_logs_on_stderr_with_name_prefix(tmp_path: Path) -> None:
    with running_local_cluster(tmp_path, "--logs", "--data-dir", "d") as local:
        local.read_banner()
        local.process.send_signal(signal.SIGTERM)
        code, stderr = local.finish()
        assert code == 0
        assert {line[:5] for line in stderr.splitlines() if STOPPED in line} == {"n1 | ", "n2 | ", "n3 | "}
        assert not list(tmp_path.glob("d/*.log"))


def test_second_instance_on_same_data_directory_exits_1_and_adds_no_files(tmp_path: Path) -> None:
    pid_file = tmp_path / "d" / "n1.pid"
    with running_local_cluster(tmp_path, "--nodes", "1", "--data-dir", "d") as local:
        pid = local.parse_pids(local.read_banner())["n1"]
        block_until(pid_file.exists)
        before = sorted(pid_file.parent.iterdir())
        second = ["local", "--nodes", "1", "--secure", "--port", str(reserve_ports(1)[0])]
        result = CliRunner().invoke(main, [*second, "--data-dir", str(pid_file.parent)])
        assert sorted(pid_file.parent.iterdir()) == before
        assert (result.exit_code, f"in use by process {pid};" in result.stderr) == (1, True)


def test_local_exits_1_and_lists_ports_in_use(tmp_path: Path) -> None:
    first = reserve_ports(3)[0]
    with socket.create_server(("127.0.0.1", first + 1)), socket.create_server(("127.0.0.1", first + 2)):
        result = CliRunner().invoke(main, ["local", "--port", str(first), "--data-dir", f"{tmp_path}/data"])
    assert (result.exit_code, f"ports in use: {first + 1}, {first + 2}." in result.stderr) == (1, True)
    assert not (tmp_path / "data").exists()


@pytest.mark.parametrize("lost", [pytest.param("n1", marks=pytest.mark.deep), "n3"])
def test_node_that_has_lost_its_directory_rejoins(tmp_path: Path, lost: str) -> None:
    with running_local_cluster(tmp_path) as local:
        local.read_banner()
        assert run_at(f"http://127.0.0.1:{local.first_port}", "put", "hello", "world").exit_code == 0
    shutil.rmtree(tmp_path / "raftkv-data" / lost)
    with running_local_cluster(tmp_path, "--nodes", "4") as local:
        assert "use --nodes 3" in local.finish()[1]
    with running_local_cluster(tmp_path) as local:
        local.read_banner()
        url = f"http://127.0.0.1:{local.first_port + int(lost[1]) - 1}"
        assert run_at(url, "get", "hello").stdout.strip() == "world"


@pytest.mark.deep
def test_advice_after_losing_a_majority_of_the_directories_works(tmp_path: Path) -> None:
    with running_local_cluster(tmp_path) as local:
        local.read_banner()
        url = f"http://127.0.0.1:{local.first_port}"
        assert run_at(url, "put", "hello", "world", "--replicated", "all").exit_code == 0
    for name in ("n1", "n3"):
        shutil.rmtree(tmp_path / "raftkv-data" / name)
    with running_local_cluster(tmp_path) as local:
        _, _, commands = local.finish()[1].partition("start again:")
    subprocess.run(["sh", "-ec", commands], check=True, capture_output=True)
    with running_local_cluster(tmp_path) as local:
        local.read_banner()
        assert run_at(f"http://127.0.0.1:{local.first_port + 2}", "get", "hello").stdout.strip() == "world"
