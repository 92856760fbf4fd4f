"""Tests that the pytest plugin isolates a user's tests, run in a subprocess, from a real cluster."""

import os
import subprocess
import sys
from pathlib import Path

from raftkv.testing import LocalCluster

PROGRAM = """
import os, raftkv

from_environment = raftkv.Client()
from_settings = raftkv.Client(os.environ["REAL"], timeout=1)
"""

COMMON_TESTS = """
import asyncio, os, subprocess, sys
import pytest, raftkv, program
from raftkv.testing import LocalCluster, simulate

REAL = os.environ["REAL"]

def command(*arguments):
    return subprocess.run([sys.executable, "-m", "raftkv", *arguments], capture_output=True, text=True)

def refused():
    return pytest.raises(raftkv.Unreachable, match="may only use its own clusters")

@pytest.fixture(scope="module")
def early():
    with refused():
        program.from_settings.put("fixture", "1")

def test_module_scoped_fixture_cannot_reach_real_cluster(early, raftkv_cluster):
    raftkv.Client().put("a", "1")

def test_new_clients_and_commands_use_the_cluster(raftkv_client):
    assert "RAFTKV_TOKEN" not in os.environ
    raftkv.Client().put("client", "1")
    assert command("put", "command", "1").returncode == 0
    assert [item.key for item in raftkv_client.scan()] == ["client", "command"]

def test_other_endpoints_are_refused(raftkv_cluster):
    async def put():
        async with raftkv.AsyncClient(REAL, timeout=1) as client:
            await client.put("asyncio", "1")

    with refused():
        asyncio.run(put())
    with refused():
        program.from_settings.watch("a").start()
    assert "its own clusters" in command("put", "child", "1", "--endpoints", REAL).stderr

def test_dynamically_requested_fixture_blocks_access_to_real_cluster(request):
    request.getfixturevalue("raftkv_client")
    with refused():
        program.from_settings.put("late", "1")

@pytest.mark.raftkv_not_isolated
def test_not_isolated_marker_allows_write_to_real_cluster(raftkv_client):
    program.from_settings.put("marked", "1", timeout=60)

@simulate(seeds=1, duration=1)
async def test_isolation_allows_write_to_simulated_cluster(sim):
    await sim.client().put("simulated", "1")
"""

DEFAULT_MODE_TESTS = """
def test_a_client_from_before_the_test_is_refused(raftkv_client):
    with refused():
        program.from_environment.put("imported", "1")

def test_isolation_allows_write_to_second_local_cluster(raftkv_client):
    with LocalCluster(1) as cluster, cluster.client() as client:
        client.put("second", "1")

def test_real_cluster_is_reachable_without_raftkv_fixtures():
    assert os.environ["RAFTKV_TOKEN"] == "secret"
    raftkv.Client(token="").put("plain", "1")
"""

SESSION_MODE_TESTS = """
def test_a_client_from_before_the_test_uses_the_cluster(raftkv_client):
    program.from_environment.put("imported", "1")
    assert raftkv_client.get("imported")

def test_real_cluster_is_unreachable_even_without_raftkv_fixtures():
    with refused():
        program.from_settings.put("plain", "1")
"""


def run_tests_and_list_keys(real: LocalCluster, directory: Path, tests: str, *settings: str) -> list[str]:
    """Run the tests, which must pass, and return the keys that they wrote to ``real``."""
    real.clear()
    (directory / "pytest.ini").write_text("\n".join(("[pytest]", "raftkv_nodes = 1", *settings)))
    (directory / "program.py").write_text(PROGRAM)
    (directory / "conftest.py").write_text("import program")
    (directory / "test_program.py").write_text(COMMON_TESTS + tests)
    variables = {"REAL": real.endpoints, "RAFTKV_ENDPOINTS": real.endpoints, "RAFTKV_TOKEN": "secret"}
    variables["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    command = [sys.executable, "-m", "pytest", "-q", "--strict-markers", "-p", "raftkv.testing.plugin"]
    result = subprocess.run(
        command, cwd=directory, env=os.environ | variables, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr
    with real.client() as client:
        return [item.key for item in client.scan()]


def test_by_default_only_marked_or_fixtureless_tests_reach_real_cluster(
    raftkv_cluster: LocalCluster, tmp_path: Path
) -> None:
    assert run_tests_and_list_keys(raftkv_cluster, tmp_path, DEFAULT_MODE_TESTS) == ["marked", "plain"]


def test_with_session_isolation_only_marked_tests_reach_real_cluster(
    raftkv_cluster: LocalCluster, tmp_path: Path
) -> None:
    assert run_tests_and_list_keys(
        raftkv_cluster, tmp_path, SESSION_MODE_TESTS, "raftkv_isolation = session"
    ) == ["marked"]
