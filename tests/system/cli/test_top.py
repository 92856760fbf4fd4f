"""Tests for diagnosing a hot prefix and a slow disk on real nodes with ``top``, ``slow`` and ``status``."""

import json
import os
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from threading import Event
from typing import Any

import pytest

from raftkv import RaftkvError
from raftkv.testing import LocalCluster
from tests.support.cli.run_commands import run_at
from tests.support.etcd.grpc_client import GrpcClient
from tools.harness.waiting import DEADLINE_S, block_until


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[LocalCluster]:
    """The disk of each node is slow while the file ``DATA_DIR.slow`` exists."""
    planned = LocalCluster(directory=tmp_path, options=["--trusted-proxy=127.0.0.1"])
    for node in planned.nodes:
        node.program = (sys.executable, "-P", "-m", "raftkv.cli.lab.playground_node", str(os.getpid()))
    with planned:
        yield planned


def test_diagnostic_commands_report_hot_prefix_and_slow_disk(cluster: LocalCluster) -> None:
    stop = Event()

    def flood() -> None:
        with cluster.client(timeout=DEADLINE_S) as client:
            while not stop.is_set():
                with suppress(RaftkvError):
                    client.put(f"cache/pages/{os.urandom(8).hex()}", "v")

    def document(command: str) -> Any:
        return json.loads(run_at(cluster.endpoints, command, "--output=json").stdout)

    def is_reported(name: str) -> bool:
        results = (run_at(cluster.endpoints, command) for command in ("top", "slow", "status"))
        return all(f"Slow disk on {name}: " in result.stderr for result in results)

    def slow_writes() -> list[dict[str, int]]:
        slow = document("slow")["slow"]
        return [request["phases_ms"] for request in slow if (request["key"] or "").startswith("cache/pages/")]

    leader = cluster.leader()
    follower = next(node for node in cluster.nodes if node is not leader)
    with ThreadPoolExecutor() as threads:
        flooding = threads.submit(flood)
        try:
            for node in (follower, leader):
                node.data_dir.with_suffix(".slow").touch()
                block_until(lambda: is_reported(node.name))  # noqa: B023 - it is called at once

            # Now each majority has a slow disk.
            block_until(lambda: any(phases.get("commit", 0) >= 100 for phases in slow_writes()))
        finally:
            stop.set()
        flooding.result()
    assert next(iter(document("top")["prefixes"])) == "cache/pages/"

    # gRPC calls are counted too, and a hung node doesn't hide the other nodes' results.
    etcd = GrpcClient(leader.port)
    etcd.metadata["x-forwarded-for"] = "10.0.0.7"

    def is_counted() -> bool:
        for _ in range(20):
            etcd("Range", key=b"etcd/k", serializable=True)
        top = json.loads(run_at(leader.url, "top", "--output=json").stdout)
        return "etcd/" in top["prefixes"] and "10.0.0.7" in top["clients"]

    with etcd.channel:
        block_until(is_counted)
    follower.pause()
    result = run_at(leader.url, "top", f"--timeout={DEADLINE_S}")
    follower.resume()
    assert f"The requests of {follower.name} are missing" in result.stderr
    assert "etcd/" in result.stdout
