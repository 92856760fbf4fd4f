"""Tests that the default quota keeps real nodes within their memory limits."""

import asyncio
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from raftkv.server.host.memory import MemoryBudget
from tools.harness.cluster import HarnessNode, NodeResponse, ProcessCluster, launch_cluster

MIB = 1 << 20
MEMORY_LIMIT_WRAPPER = ("sh", "-c", f'ulimit -d {300 << 10} && exec "$@"', "sh")
# The test passes with elections, too, but they would waste much of its time on a busy machine.
LONG_ELECTION_TIMEOUT = ("--election-timeout-min", "5s", "--election-timeout-max", "6s")


def start_with(node: HarnessNode, memory_mib: int) -> None:
    node.options = ("--memory-bytes", str(memory_mib * MIB))
    node.start()


async def until_quota(
    cluster: ProcessCluster, node: HarnessNode, member: HarnessNode, memory_mib: int
) -> None:
    async def has_expected_quota() -> bool:
        status = await cluster.status(node) or {}
        expected = MemoryBudget.from_total(memory_mib * MIB).store_bytes, member.name
        return (status.get("quota_bytes"), status.get("quota_member")) == expected

    await cluster.until(has_expected_quota, f"the quota of {node.name} follows from {member.name}")


async def test_quota_is_derived_from_member_with_least_memory(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, start=False) as cluster:
        n1, n2, n3 = cluster.nodes
        for node, memory_mib in ((n1, 4000), (n2, 2000), (n3, 8)):
            start_with(node, memory_mib)
        await until_quota(cluster, n1, n3, 8)
        await cluster.until_serving(n1)

        n3.kill()
        await n1.terminate()
        n1.start()
        # although this process has never been in contact with n3
        await until_quota(cluster, n1, n3, 8)
        await cluster.until_serving(n1)
        rejection = await cluster.put(n1, "k", "v" * MIB)
        assert (rejection.status, rejection.body["code"]) == (507, "quota_exceeded")
        assert "give n3 more memory" in rejection.body["detail"]

        start_with(n3, 1000)
        await until_quota(cluster, n1, n3, 1000)
        assert (await cluster.put(n1, "k", "v" * MIB)).status == 201
        metrics = (await cluster.request("GET", n1, "/metrics")).raw.decode()
        assert f"raftkv_memory_limit_bytes {4000 * MIB / 1e9}e+09" in metrics

        assert (await cluster.request("DELETE", n1, "/v1/cluster/members/n3?force=true")).status == 200
        await until_quota(cluster, n1, n2, 2000)


def large_values(number: int) -> list[dict[str, Any]]:
    return [{"put": {"key": f"{number:04}/", "value": "v" * 1_000_000}}]


def tiny_keys(number: int) -> list[dict[str, Any]]:
    return [{"put": {"key": f"{number:04}/{index}", "value": ""}} for index in range(5_000)]


@pytest.mark.skipif(sys.platform != "linux", reason="other systems don't enforce the limit")
@pytest.mark.parametrize("puts", [large_values, tiny_keys])
@pytest.mark.deep
async def test_nodes_at_quota_stay_within_memory_limit(
    tmp_path: Path, puts: Callable[[int], list[Any]]
) -> None:
    """This includes a full log and history, snapshot installation, and a restart."""
    async with launch_cluster(tmp_path, options=LONG_ELECTION_TIMEOUT, start=False) as cluster:
        for node in cluster.nodes:
            node.start(MEMORY_LIMIT_WRAPPER)
        leader = await cluster.leader()

        async def write(operations: list[Any]) -> NodeResponse:
            while True:
                reply = await cluster.request("POST", leader, "/v1/batch", json={"ops": operations})
                if reply.body.get("code") != "overloaded":
                    return reply

        async def delete(number: int) -> None:
            deletes = [{"delete": {"key": operation["put"]["key"]}} for operation in puts(number)]
            assert (await write(deletes)).status == 200

        async def fill(number: int) -> int:
            while (reply := await write(puts(number))).status == 200:
                number += 1
            assert reply.body["code"] == "quota_exceeded"
            return number

        async def overwrite() -> None:
            for _ in range(20):
                assert (await write(large_values(9999))).status == 200

        written = await fill(0)
        behind = cluster.others(leader)[0]
        await cluster.until_caught_up(behind)
        behind.kill()
        for number in range(4):
            await delete(number)
        await asyncio.gather(*(overwrite() for _ in range(4)))
        await fill(written)
        behind.start(MEMORY_LIMIT_WRAPPER)
        await cluster.until_caught_up(behind)
        await cluster.until_logged(behind, "Snapshot installed")

        for node in cluster.nodes:
            assert node.alive
            node.kill()
            node.start(MEMORY_LIMIT_WRAPPER)
        leader = await cluster.leader()
        await cluster.until_serving(leader)
        assert (await write(puts(0))).status == 507
        await delete(4)
        await delete(5)
        assert (await write(puts(0))).status == 200
        for node in cluster.nodes:
            await cluster.until_caught_up(node)
