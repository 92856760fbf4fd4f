"""Tests for examples/minimal_node.py, as real processes."""

import asyncio
import itertools
import math
import random
import shlex
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing
from http.client import HTTPConnection, HTTPException
from pathlib import Path

import pytest

from raftkv import verify
from raftkv.launcher import reserve_ports
from raftkv.verify.history import Get, Item, Operation, Put, ReadResult, RecordedOutcome, WriteResult
from tests.support.examples.programs import EXAMPLES, Program
from tools.harness.pages import ROOT
from tools.harness.waiting import DEADLINE_S, until

NODES = ("n1", "n2", "n3")


def send_once(port: int, action: Put | Get) -> tuple[int, bytes]:
    """Return the status and body. Unlike aiohttp, this never repeats a PUT whose connection breaks."""
    with closing(HTTPConnection("127.0.0.1", port, timeout=DEADLINE_S)) as connection:
        path = f"/kv/{action.key.decode()}"
        if isinstance(action, Put):
            connection.request("PUT", path, action.value)
        else:
            connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read()


class MinimalCluster:
    """The example's nodes on free ports, and the history of all requests to them."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.ports = dict(zip(NODES, reserve_ports(3), strict=True))
        self.programs: dict[str, Program] = {}
        self.history: verify.History = []
        self.has_clients = True

    def start(self, node: str, setup: str = "pass") -> Program:
        code = f"import minimal_node as example; example.PORTS.update({self.ports}); {setup}; example.main()"
        command = shlex.join([sys.executable, "-c", code, node])
        environment = {"PYTHONPATH": f"{EXAMPLES}:{ROOT}"}
        self.programs[node] = Program(command, self.directory / "nodes.log", environment)
        return self.programs[node]

    def latest_leader(self) -> str:
        elections = self.programs["n1"].find_in_log(r"(n\d) term (\d+): Leader")
        return max(elections, key=lambda election: int(election[1]))[0]

    async def request(self, client: str, node: str, action: Put | Get) -> bool:
        """Send a request, record it, and return whether it has succeeded."""
        called_at_s = time.monotonic()
        try:
            status, body = await asyncio.to_thread(send_once, self.ports[node], action)
        except ConnectionRefusedError:
            return False
        except OSError, HTTPException:
            status = None
        if status == 503:
            return False
        if status in (None, 504):
            self.history.append(Operation(client, action, called_at_s, math.inf, RecordedOutcome.UNKNOWN))
            return False
        result = {204: WriteResult(), 200: ReadResult(Item(body)), 404: ReadResult(None)}[status]
        self.history.append(
            Operation(client, action, called_at_s, time.monotonic(), RecordedOutcome.OK, result)
        )
        return True

    async def run_client(self, client: str) -> None:
        rng = random.Random(client)
        values = (f"{client}-{number}".encode() for number in itertools.count())

        async def send_random_request() -> bool:
            # The clients contend for one key at a time, so that later writes can't hide a lost write.
            key = b"key-%d" % (len(self.history) // 20)
            action = rng.choice([Put(key, next(values)), Get(key)])
            return await self.request(client, rng.choice(NODES), action)

        while self.has_clients:
            await until(send_random_request, "a successful request")

    async def wait_for_writes(self) -> None:
        start = len(self.history)
        await until(lambda: sum(op.has_changed_store for op in self.history[start:]) >= 60, "writes")

    async def read(self, node: str, key: bytes) -> None:
        await until(lambda: self.request("reader", node, Get(key)), f"a read at {node}")


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[MinimalCluster]:
    cluster = MinimalCluster(tmp_path)
    yield cluster
    for program in cluster.programs.values():
        program.kill()


async def test_history_is_linearizable_after_killing_leader_and_then_all_nodes(
    cluster: MinimalCluster,
) -> None:
    for node in NODES:
        cluster.start(node)
    async with asyncio.TaskGroup() as clients:
        for number in range(6):
            clients.create_task(cluster.run_client(f"client-{number}"))
        await cluster.wait_for_writes()

        leader = cluster.latest_leader()
        cluster.programs[leader].kill()
        await cluster.wait_for_writes()
        assert cluster.latest_leader() != leader
        cluster.start(leader)
        await cluster.read(leader, b"key-0")

        for node in NODES:
            cluster.programs[node].kill()
        for node in NODES:
            cluster.start(node)
        await cluster.wait_for_writes()
        cluster.has_clients = False

    for node, key in itertools.product(NODES, {operation.key for operation in cluster.history}):
        await cluster.read(node, key)
    verdict = verify.check(cluster.history, verify.Register())
    assert verdict, verdict
    assert "Traceback" not in cluster.programs["n1"].log


async def test_node_stops_if_its_log_cannot_be_written(cluster: MinimalCluster) -> None:
    cluster.start("n1")
    broken = cluster.start("n2", setup="import os; example.Wal.append_and_sync = lambda *_: os.fsync(999)")
    await until(lambda: broken.process.poll() == 1, "the node's exit")
    assert "n2: [Errno 9]" in broken.log
    assert "Leader" not in broken.log


@pytest.mark.parametrize("arguments", [[], ["n4"]])
def test_wrong_argument_prints_usage_line(arguments: list[str], tmp_path: Path) -> None:
    command = [sys.executable, EXAMPLES / "minimal_node.py", *arguments]
    result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert result.returncode == 2
    assert result.stderr.startswith("usage: minimal_node.py [-h] {n1,n2,n3}\n")
    assert not list(tmp_path.iterdir())
