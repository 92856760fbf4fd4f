"""Tests of a user's test run as a process: what it shows, and what it leaves behind when it is killed."""

import os
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from raftkv.launcher import is_port_free
from tools.harness.waiting import DEADLINE_S, block_until

KILLED_RUN = """
import os, pathlib, signal, sys
from raftkv.testing import LocalCluster

with LocalCluster(1, directory=pathlib.Path(sys.argv[1]) if sys.argv[1] else None) as cluster:
    [node] = cluster.nodes
    node.kill()
    node.start()
    cluster.wait_ready()
    node.pause()
    print(node.port, node.data_dir, flush=True)
    os.kill(os.getpid(), signal.SIGKILL)
"""

KILLED_RUN_WITH_FORKS = """
import os, signal, sys
from raftkv.testing import LocalCluster

with LocalCluster(1) as cluster:
    [node] = cluster.nodes
    if os.fork() == 0:
        sys.exit()
    os.wait()
    cluster.wait_ready()
    if os.fork() == 0:
        sys.stdin.read()
        os._exit(0)
    print(node.port, node.data_dir.exists(), flush=True)
    os.kill(os.getpid(), signal.SIGKILL)
"""

LONG_SIMULATION = """
from raftkv.testing import simulate, simulation

simulation._PROGRESS_INTERVAL_S = 0

@simulate(seeds=2)
async def test_long(sim):
    sim.process("reader", lambda client: client.get("k"))
"""


def run_python(directory: Path, *arguments: str) -> subprocess.CompletedProcess[str]:
    """Run Python, and wait for its watchdog too, which inherits stderr."""
    return subprocess.run(
        [sys.executable, *arguments],
        cwd=directory,
        env={**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTEST_ADDOPTS": ""},
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )


@pytest.mark.deep
@pytest.mark.parametrize("is_temporary", [True, False])
def test_killed_run_stops_restarted_node_and_deletes_only_temporary_directory(
    is_temporary: bool, tmp_path: Path
) -> None:
    run = run_python(tmp_path, "-c", KILLED_RUN, "" if is_temporary else str(tmp_path))
    assert run.returncode == -signal.SIGKILL, run.stderr
    port, data_dir = run.stdout.strip().split(maxsplit=1)
    block_until(lambda: is_port_free(int(port)), "the node to exit")
    assert Path(data_dir).exists() != is_temporary


@pytest.mark.deep
def test_forked_children_neither_clean_up_nor_keep_nodes_of_killed_run_alive() -> None:
    command = [sys.executable, "-c", KILLED_RUN_WITH_FORKS]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as run:
        port, has_data = run.stdout.readline().split()
        block_until(lambda: is_port_free(int(port)), "the node to exit")
    assert has_data == "True"


@pytest.mark.deep
def test_pytest_does_not_capture_simulation_progress(tmp_path: Path) -> None:
    (tmp_path / "test_long.py").write_text(LONG_SIMULATION)
    run = run_python(tmp_path, "-m", "pytest", "-p", "raftkv.testing.plugin")
    assert run.returncode == 0, run.stdout
    assert "test_long.py::test_long: 1 of 2 seeds passed" in run.stdout
