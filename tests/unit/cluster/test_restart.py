"""Tests that a restarted node is back without waiting for a timer, and disturbs nobody. Time is virtual."""

import asyncio
import socket
from collections.abc import Iterable
from pathlib import Path
from typing import Any
from unittest.mock import patch

import aiohttp
import pytest

from raftkv.storage import startup
from tests.support.cluster.members import start_new_node
from tests.support.cluster.operator import StartCluster
from tools.harness.cluster import HarnessNode, launch_cluster
from tools.harness.relays import running_with_relays

pytestmark = pytest.mark.slow

each_algorithm = pytest.mark.parametrize("algorithm", ["raft", "paxos", "zab"])
SLOW_TIMERS = ("--heartbeat=2s", "--election-timeout-min=10s", "--election-timeout-max=12s")


@pytest.fixture
def always_campaign_early(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip the search for a leader. A cut relay doesn't refuse connections, so the node would wait."""
    monkeypatch.setattr("raftkv.server.restart_election._may_lead", lambda peer: False)


def delay_handshakes(monkeypatch: pytest.MonkeyPatch, distant_node: HarnessNode) -> None:
    connect = aiohttp.ClientSession.ws_connect

    async def connect_slowly(session: aiohttp.ClientSession, url: Any, **options: Any) -> Any:
        if f":{distant_node.peer_port}" in str(url):
            await asyncio.sleep(0.1)
        return await connect(session, url, **options)

    monkeypatch.setattr(aiohttp.ClientSession, "ws_connect", connect_slowly)


def fail_handshakes(monkeypatch: pytest.MonkeyPatch, node: HarnessNode, errors: Iterable[OSError]) -> None:
    connect = aiohttp.ClientSession.ws_connect
    remaining_errors = iter(errors)

    async def connect_or_fail(session: aiohttp.ClientSession, url: Any, **options: Any) -> Any:
        if f":{node.peer_port}" in str(url) and (error := next(remaining_errors, None)):
            raise error
        return await connect(session, url, **options)

    monkeypatch.setattr(aiohttp.ClientSession, "ws_connect", connect_or_fail)


@each_algorithm
@pytest.mark.parametrize("dns_failures", [0, 2])
async def test_restarted_majority_does_not_depose_a_distant_leader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, algorithm: str, dns_failures: int
) -> None:
    async with launch_cluster(tmp_path, options=(*SLOW_TIMERS, f"--consensus={algorithm}")) as cluster:
        await asyncio.sleep(1)
        leader = await cluster.leader()
        term = (await cluster.require_status(leader))["term"]
        delay_handshakes(monkeypatch, leader)
        followers = cluster.others(leader)
        for node in followers:
            node.kill()
        await asyncio.sleep(0.5)
        fail_handshakes(monkeypatch, leader, [socket.gaierror(socket.EAI_AGAIN, "Try again")] * dns_failures)
        for node in followers:
            node.start()
        await asyncio.sleep(2)
        assert (await cluster.require_status(leader))["term"] == term


def test_restarted_majority_elects_nobody_before_a_distant_node_fences_it(
    start_cluster: StartCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    operator = start_cluster(3)
    n1, n2, n3 = operator.nodes
    operator.settle()
    term = operator.request("GET", n1, "/v1/status").body["term"]
    operator.kill(n1, n2, n3)
    operator.recover(n3)
    delay_handshakes(monkeypatch, n3)
    operator.start(n1, n2)
    operator.settle()
    status = operator.request("GET", n1, "/v1/status").body
    assert (status["role"], status["term"]) == ("fenced", term)


@each_algorithm
@pytest.mark.parametrize(("size", "restarted"), [(3, 3), (5, 5), (5, 3)])
async def test_restarted_cluster_elects_before_the_timeout(
    tmp_path: Path, algorithm: str, size: int, restarted: int
) -> None:
    async with launch_cluster(tmp_path, size, options=(*SLOW_TIMERS, f"--consensus={algorithm}")) as cluster:
        n1 = cluster.nodes[0]
        await asyncio.sleep(1)
        for node in cluster.nodes:
            node.kill()
        n1.options += ("--avoid-leadership",)
        for node in cluster.nodes[:restarted]:
            node.start()
        assert await cluster.leader(deadline_s=5) is not n1


@each_algorithm
@pytest.mark.parametrize("options", [(), ("--avoid-leadership",)], ids=["plain", "avoiding"])
@pytest.mark.usefixtures("always_campaign_early")
async def test_restarted_minority_does_not_depose_the_leader(
    tmp_path: Path, algorithm: str, options: tuple[str, ...]
) -> None:
    """The restarted nodes can't hear the leader, so they campaign with a complete log."""
    async with running_with_relays(tmp_path, 5, (f"--consensus={algorithm}", *options)) as (cluster, network):
        await asyncio.sleep(1)
        leader = await cluster.leader()
        term = (await cluster.require_status(leader))["term"]
        for node in cluster.others(leader)[:2]:
            node.kill()
            network.disconnect(node, leader)
            node.start()
        await asyncio.sleep(2)
        network.heal()
        assert await cluster.leader() is leader
        assert (await cluster.require_status(leader))["term"] == term


@each_algorithm
@pytest.mark.parametrize("options", [(), ("--avoid-leadership",)], ids=["plain", "avoiding"])
@pytest.mark.usefixtures("always_campaign_early")
async def test_restart_does_not_shorten_a_vote_lease(
    tmp_path: Path, algorithm: str, options: tuple[str, ...]
) -> None:
    all_options = (*SLOW_TIMERS, "--leader-lease=5s", f"--consensus={algorithm}")
    async with running_with_relays(tmp_path, 3, all_options) as (cluster, network):
        leader = await cluster.leader()
        term = (await cluster.require_status(leader))["term"]
        network.isolate(leader)
        followers = cluster.others(leader)
        followers[0].options += options
        for node in followers:
            node.kill()
            node.start()
        await asyncio.sleep(4.9)
        assert [(await cluster.require_status(node))["term"] for node in followers] == [term, term]
        await cluster.leader(among=followers)


@pytest.mark.parametrize("needs_snapshot", [False, True])
@pytest.mark.parametrize("downtime_s", [20, 21])
async def test_returning_member_waits_for_no_heartbeat_or_backoff(
    tmp_path: Path, needs_snapshot: bool, downtime_s: int
) -> None:
    async with launch_cluster(tmp_path, options=(*SLOW_TIMERS, "--snapshot-margin-bytes=0")) as cluster:
        await asyncio.sleep(1)
        leader = await cluster.leader()
        member = cluster.others(leader)[0]
        member.kill()
        for value in ("old", "new"):
            await asyncio.sleep(downtime_s / 2)
            await cluster.put(leader, "key", value)
            if needs_snapshot:
                await cluster.request("POST", leader, "/v1/snapshot")
        await asyncio.sleep(downtime_s)
        member.start()
        await cluster.until_serving(member)
        assert (await cluster.get(member, "key", "?timeout=200ms")).raw == b"new"
        assert bool(member.events("Snapshot installed")) == needs_snapshot


async def test_join_neither_parses_cas_nor_reads_the_log_twice(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, size=1) as cluster:
        (n1,) = cluster.nodes
        with patch("ssl.SSLContext.load_default_certs") as load_cas:
            n2 = start_new_node(cluster, "n2", n1, "--add-self")
            await cluster.until_logged(n2, "Connected to the cluster")
        await n2.terminate()
        with patch.object(startup, "recover_wal", wraps=startup.recover_wal) as read_log:
            n2.start()
            await cluster.until_serving(n2)
        assert (load_cas.call_count, read_log.call_count) == (0, 1)
