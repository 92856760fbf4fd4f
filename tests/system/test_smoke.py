"""Smoke tests with real nodes: the only system tests that ``scripts/test`` runs by default.

``scripts/e2e versions`` also runs them with other versions of Python and of the libraries.
"""

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from urllib.request import urlopen

import pytest

from raftkv.testing import LocalCluster
from tools.harness.waiting import DEADLINE_S

# At the end of each run, one worker holds the lock, and the others wait for it.
SIMULATED_TEST = """
import asyncio
from raftkv.testing import simulate

@simulate(seeds=5)
async def test_tokens_increase(sim):
    tokens = []

    async def worker(client):
        while True:
            async with client.lock("report", ttl=10) as lock:
                await client.put("report", "new")
                tokens.append(lock.fencing_token)
                await asyncio.sleep(3)

    for name in ("a", "b", "c"):
        sim.process(name, worker)
    sim.eventually(lambda: len(set(tokens)) >= 2)
"""


@pytest.fixture(scope="module")
def cluster() -> Iterator[LocalCluster]:
    with LocalCluster(3) as cluster:
        yield cluster


def run(*arguments: str | Path, stderr: str = "") -> str:
    """Run a Python module and return its stdout. It must succeed, and match the regex ``stderr``."""
    result = subprocess.run([sys.executable, "-m", *arguments], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result
    assert re.fullmatch(stderr, result.stderr), result
    return result.stdout


def test_cluster_keeps_data_and_accepts_writes_after_leader_is_killed() -> None:
    with LocalCluster(3) as cluster, cluster.client(timeout=DEADLINE_S) as client:
        client.put("before", "written")
        cluster.leader().kill()
        client.put("after", "written too")
        assert [client.get(key).text for key in ("before", "after")] == ["written", "written too"]


async def test_blocking_and_async_clients_read_written_value(cluster: LocalCluster) -> None:
    with cluster.client() as client:
        client.put("hello", "world")
        assert client.get("hello").text == "world"
    async with cluster.async_client() as client:
        assert (await client.get("hello")).text == "world"


def test_cli_puts_and_gets_value_and_status_shows_leader(cluster: LocalCluster) -> None:
    endpoints = ("--endpoints", cluster.endpoints)
    run("raftkv", "put", "color", "blue", *endpoints)
    assert run("raftkv", "get", "color", *endpoints).strip() == "blue"
    assert "leader" in run("raftkv", "status", *endpoints, stderr=r"Leader n\d, term \d+\. 3 of 3 .*\n")


def test_node_serves_metrics_openapi_document_and_etcd_gateway(cluster: LocalCluster) -> None:
    url = cluster.nodes[0].url
    with urlopen(f"{url}/metrics") as response:
        assert b"raftkv_" in response.read()
    with urlopen(f"{url}/openapi.json") as response:
        assert json.load(response)["paths"]
    with urlopen(f"{url}/v3/kv/put", b'{"key": "YQ==", "value": "Yg=="}') as response:
        assert json.load(response)["header"]["revision"]


@pytest.mark.slow
def test_passing_simulated_test_prints_no_tracebacks(tmp_path: Path) -> None:
    file = tmp_path / "test_simulated.py"
    file.write_text(SIMULATED_TEST)
    # Without --rootdir, pytest would keep its cache in a parent directory that other users share.
    options = ("-q", "-W", "error", "-p", "no:schemathesis", "-p", "no:asyncio", "--rootdir", tmp_path)
    output = run("pytest", *options, file)
    assert "Traceback" not in output
    assert "1 passed" in output


@pytest.mark.slow
def test_local_cluster_starts_with_security_variables_of_another_cluster(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("RAFTKV_ROOT_TOKEN", "for the deployment scripts")
    monkeypatch.setenv("RAFTKV_TLS_CERT", "")
    with LocalCluster(1) as cluster, cluster.client() as client:
        assert client.get("greeting") is None
