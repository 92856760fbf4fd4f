"""Tests for leases and locks during node crashes: no early expiry, and no lock with two holders.

Times are those that a client can rely on: by its own clock, from when it *sent* a successful request.
"""

import asyncio
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from random import Random

import aiohttp
import pytest

from tests.support.virtual_time import advance
from tools.harness.cluster import HarnessNode, NodeResponse, ProcessCluster, launch_cluster


def now_s() -> float:
    return asyncio.get_running_loop().time()


async def post(cluster: ProcessCluster, node: HarnessNode, path: str, **body: object) -> NodeResponse:
    return await cluster.request("POST", node, path, json=body)


@pytest.mark.slow
async def test_leader_change_does_not_shorten_leases(tmp_path: Path) -> None:
    """The leader dies while there are two leases. One was renewed before."""
    ttl_s = 3.0
    async with launch_cluster(tmp_path) as cluster:
        leader = await cluster.leader()
        others = cluster.others(leader)
        sent_s = {}
        for name, node in zip(("kept", "left"), others, strict=True):
            sent_s[name] = now_s()
            granted = await post(cluster, node, "/v1/leases", ttl=f"{round(ttl_s * 1000)}ms")
            assert granted.status == 201
            lease = granted.body["lease"]
            assert (await cluster.put(leader, name, "v", f"?lease={lease}")).status == 201
            info = (await cluster.request("GET", leader, f"/v1/leases/{lease}")).body
            assert (info["exact"], info["keys"]) == (True, [{"key": name}])
            assert info["remaining_ms"] <= ttl_s * 1000
            if name == "kept":
                sent_s[name] = now_s()
                assert (await post(cluster, node, f"/v1/leases/{lease}/keepalive")).status == 200
        leader.kill()

        async def gone(name: str) -> None:
            async def is_gone() -> bool:
                return (await cluster.get(others[0], name, "?timeout=20s")).status == 404

            await cluster.until(is_gone, "the lease has expired")
            assert now_s() >= sent_s[name] + ttl_s

        await asyncio.gather(*map(gone, sent_s))
        reply = await cluster.request("GET", others[1], f"/v1/leases/{lease}?timeout=20s")
        assert (reply.status, reply.body["code"]) == (404, "no_such_lease")


TTL_S = 1.5


@dataclass(frozen=True)
class HoldInterval:
    """An interval during which a client certainly held the lock."""

    token: int
    begun_s: float
    ended_s: float


class LockClient:
    """Acquires a lock repeatedly, and sometimes doesn't release it."""

    def __init__(self, cluster: ProcessCluster, number: int, held: list[HoldInterval]) -> None:
        self._cluster = cluster
        self._random = Random(number)
        self._held = held
        self.stopping = False

    async def run(self) -> None:
        while not self.stopping:
            node = self._random.choice(self._cluster.nodes)
            try:
                await self._once(node)
            except aiohttp.ClientError, TimeoutError:
                await advance(10)  # the node is down: try another one

    async def _once(self, node: HarnessNode) -> None:
        reply = await post(self._cluster, node, "/v1/locks/job?wait=5s", ttl=f"{round(TTL_S * 1000)}ms")
        if reply.status != 200:
            assert reply.status in (404, 409, 503, 504), reply
            return
        lease = reply.body["lease"]
        token = reply.body["fencing_token"]
        sure_until_s = 0.0
        begun_s = 0.0
        for _ in range(self._random.randrange(1, 3)):
            sent_s = now_s()
            reply = await post(self._cluster, node, f"/v1/leases/{lease}/keepalive")
            if reply.status != 200:
                break
            sure_until_s = sent_s + TTL_S
            begun_s = begun_s or now_s()
        if not begun_s:
            return
        if self._random.random() < 0.08:
            self._held.append(HoldInterval(token, begun_s, sure_until_s))
            return  # without a release
        self._held.append(HoldInterval(token, begun_s, min(sure_until_s, now_s())))
        await self._cluster.request("DELETE", node, f"/v1/locks/job?fencing_token={token}")


@pytest.mark.deep
async def test_lock_stays_exclusive_with_increasing_tokens_across_leader_crashes(tmp_path: Path) -> None:
    held: list[HoldInterval] = []
    async with launch_cluster(tmp_path) as cluster:
        clients = [LockClient(cluster, number, held) for number in range(4)]
        tasks = [asyncio.create_task(client.run()) for client in clients]
        for _ in range(2):
            enough = len(held) + 4
            await cluster.until(lambda: len(held) >= enough, "the lock is acquired")  # noqa: B023
            victim = await cluster.leader()
            victim.kill()
            enough = len(held) + 4
            await cluster.until(lambda: len(held) >= enough, "the lock is acquired without a node")  # noqa: B023
            await victim.wait_for_exit()
            victim.start()
        for client in clients:
            client.stopping = True
        await asyncio.gather(*tasks)
    held.sort(key=lambda each: each.begun_s)
    for earlier, later in pairwise(held):
        assert earlier.ended_s <= later.begun_s, "the lock had two holders"
        assert earlier.token < later.token
