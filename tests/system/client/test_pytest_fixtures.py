"""Tests that the fixtures leave nothing of one test to the next. A user's tests run in a subprocess."""

import subprocess
import sys
from pathlib import Path

import pytest

from raftkv import BadRequest, Client, IdempotencyKeyReused

LEFTOVER_TESTS = """
import pytest, raftkv

# Made at import time, so it lasts for all tests.
early = raftkv.Client()

@pytest.mark.parametrize("turn", [1, 2])
def test_order(raftkv_client, turn):
    mail = raftkv_client.queue("mail", max_attempts=1)
    stats = mail.stats()
    assert (stats.waiting, stats.delayed, stats.running, stats.dead, stats.paused) == (0, 0, 0, 0, False)
    assert not list(raftkv_client.scan()) and not raftkv_client.leases()
    for client in (raftkv_client, early):
        client.increment("orders", idempotency_key="order-17")
        client.queue("mail").put("receipt", idempotency_key="order-17")
    assert (early.get("orders").text, mail.stats().waiting) == ("1", 1)
    mail.get().give_up("dead")
    assert mail.stats().dead == 1
    assert mail.put("later", id="reminder", delay="1h", if_duplicate="raise")
    mail.put("running")
    mail.get()
    mail.pause()
    early.put("login", "anna", ttl="1h")
"""

NODE_TESTS = """
import pytest

def list_healthy(cluster):
    with cluster.client(timeout=60) as client:
        return [node.name for node in cluster.nodes if node.alive and client.nodes.health(node.url).ok]

def test_fails_without_a_majority(raftkv_cluster, raftkv_client):
    raftkv_cluster.node("n1").kill()
    raftkv_cluster.node("n2").pause()
    pytest.fail("on purpose")

def test_all_nodes_are_back(raftkv_cluster):
    assert list_healthy(raftkv_cluster) == ["n1", "n2", "n3"]

@pytest.fixture
def broken(raftkv_cluster):
    raftkv_cluster.node("n3").kill()
    raise RuntimeError("on purpose")

def test_setup_fails(broken): ...

def test_all_nodes_are_back_again(raftkv_cluster):
    assert list_healthy(raftkv_cluster) == ["n1", "n2", "n3"]

class TestDegraded:
    @pytest.fixture(scope="class")
    @classmethod
    def degraded(cls, raftkv_cluster):
        raftkv_cluster.node("n3").kill()
        yield raftkv_cluster
        raftkv_cluster.node("n3").start()
        raftkv_cluster.wait_ready()

    @pytest.mark.parametrize("turn", [1, pytest.param(2, marks=pytest.mark.skip), 3])
    def test_node_that_a_fixture_has_killed_stays_dead(self, degraded, turn):
        assert list_healthy(degraded) == ["n1", "n2"]

@pytest.fixture
def paused(raftkv_cluster):
    raftkv_cluster.node("n3").pause()

def test_fixture_does_not_clean_up(paused): ...

def test_nodes_are_back_once_the_fixture_has_ended(raftkv_cluster):
    assert list_healthy(raftkv_cluster) == ["n1", "n2", "n3"]
"""

ASYNC_TESTS = """
import asyncio, pytest

workers = []

async def leave_a_worker(client):
    assert all(worker.done() for worker in workers)
    assert await client.get("k") is None
    await client.put("k", "v")
    handled = asyncio.Event()
    async def handle(job):
        handled.set()
    workers.append(asyncio.create_task(client.queue("q").work(handle)))
    await client.queue("q").put("job")
    await handled.wait()

@pytest.fixture
def anyio_backend():
    return "asyncio"

@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize("turn", [1, 2])
async def test_shared_loop(raftkv_async_client, turn):
    await leave_a_worker(raftkv_async_client)

@pytest.mark.asyncio
async def test_strict_mode(raftkv_async_client):
    await leave_a_worker(raftkv_async_client)

@pytest.mark.anyio
async def test_anyio(raftkv_async_client):
    await leave_a_worker(raftkv_async_client)

def test_no_plugin(raftkv_async_client):
    asyncio.run(leave_a_worker(raftkv_async_client))

def test_unused(raftkv_async_client): ...
"""


@pytest.mark.parametrize(
    ("tests", "settings", "summary"),
    [
        (LEFTOVER_TESTS, "raftkv_nodes = 1\nraftkv_isolation = session", "2 passed"),
        (NODE_TESTS, "", "1 failed, 6 passed, 1 skipped, 1 error"),
        (ASYNC_TESTS, "raftkv_nodes = 1\nfilterwarnings = error", "6 passed"),
    ],
    ids=["data", "nodes", "asyncio"],
)
def test_each_test_starts_afresh(tmp_path: Path, tests: str, settings: str, summary: str) -> None:
    (tmp_path / "pytest.ini").write_text(
        f"[pytest]\nasyncio_default_fixture_loop_scope = function\n{settings}"
    )
    (tmp_path / "test_program.py").write_text(tests)
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:schemathesis"]
    output = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False).stdout
    assert output.splitlines()[-1].startswith(f"{summary} in "), output


def test_idempotency_keys_work_as_in_production_within_a_test(raftkv_client: Client) -> None:
    key = "k" * 256
    for endpoint in raftkv_client.endpoints:
        with Client(endpoint, learn=False) as client:
            assert client.increment("n", idempotency_key=key).value == 1
    with pytest.raises(IdempotencyKeyReused):
        raftkv_client.increment("other", idempotency_key=key)
    with pytest.raises(BadRequest, match="1 to 256"):
        raftkv_client.increment("n", idempotency_key=key + "k")
