"""Tests for detecting a stuck log, whose entries aren't being committed."""

import asyncio
from collections.abc import Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import aiohttp
import pytest

from raftkv import Node
from raftkv.consensus.messages import AppendEntries, Envelope
from raftkv.server.monitors.log_monitor import StuckLogMonitor
from raftkv.transport.network import PeerNetwork
from tests.support.consensus.resignation import start_resignation_backoff
from tests.support.replica.harness import ReplicaCluster, ReplicaServer
from tools.harness.embedded import make_configs
from tools.harness.waiting import until
from tools.harness.word_list import WordListMachine

INTERVAL_S = 0.25


def monitored_leader() -> tuple[ReplicaCluster, ReplicaServer, StuckLogMonitor]:
    cluster = ReplicaCluster()
    leader = cluster.elect()
    start_resignation_backoff(leader.replica.node)
    return cluster, leader, StuckLogMonitor(cast(Any, SimpleNamespace(replica=leader.replica, network=None)))


def stuck_checks(cluster: ReplicaCluster, monitor: StuckLogMonitor, checks: int) -> int:
    """Run ``checks`` checks, one per interval, and return how many found the log stuck."""
    stuck = 0
    for _ in range(checks):
        cluster.advance(INTERVAL_S * 1000, step_ms=25)
        monitor.check(INTERVAL_S)
        stuck += monitor.is_stuck
    return stuck


def test_log_is_stuck_after_five_seconds_without_commit_until_next_apply() -> None:
    cluster, leader, monitor = monitored_leader()
    cluster.dropped_types = {AppendEntries}
    assert stuck_checks(cluster, monitor, 30) == 0, "nothing waits"
    leader.put(b"k")
    assert stuck_checks(cluster, monitor, 19) == 0
    assert stuck_checks(cluster, monitor, 30) == 30, "although the write has timed out"
    cluster.dropped_types = set()
    cluster.advance(500)
    assert not monitor.is_stuck


def test_slowly_committing_log_is_not_reported_as_stuck() -> None:
    """Entries wait at every check, each for four seconds."""
    cluster, leader, monitor = monitored_leader()
    for number in range(4):
        cluster.dropped_types = {AppendEntries}
        leader.put(b"%d" % number)
        assert stuck_checks(cluster, monitor, 16) == 0
        cluster.dropped_types = set()
        cluster.advance(500)


@pytest.mark.mostly_slow
@pytest.mark.parametrize("size", [3, 5])
def test_log_is_stuck_once_resignations_have_not_helped(size: int) -> None:
    """Each voter may lead for four seconds and resign, before one has to stay."""
    cluster = ReplicaCluster(size=size)
    leader = cluster.elect()
    network = SimpleNamespace(get_peer_views=list)
    monitors = [
        StuckLogMonitor(cast(Any, SimpleNamespace(replica=server.replica, network=network)))
        for server in cluster.live_servers
    ]
    cluster.dropped_types = {AppendEntries}
    leader.put(b"k")
    reports = []
    for _ in range(int((5 * size + 20) / INTERVAL_S)):
        cluster.advance(INTERVAL_S * 1000, step_ms=25)
        for monitor in monitors:
            monitor.check(INTERVAL_S)
        reports.append(any(monitor.is_stuck for monitor in monitors))
    assert leader.replica.node.condition.has_resigned
    assert all(reports[-int(10 / INTERVAL_S) :])
    cluster.dropped_types = set()
    cluster.advance(500)
    assert not any(monitor.is_stuck for monitor in monitors)


def test_follower_trusts_log_stuck_flag_only_from_leader_in_current_term() -> None:
    cluster = ReplicaCluster()
    leader = cluster.elect()
    follower, other = cluster.followers
    term = follower.replica.node.current_term
    view = SimpleNamespace()
    network = SimpleNamespace(get_peer_views=lambda: [view])
    monitor = StuckLogMonitor(cast(Any, SimpleNamespace(replica=follower.replica, network=network)))
    for sender, reported_term, is_stuck in (
        (leader, term, True),
        (leader, term - 1, False),
        (other, term, False),
    ):
        view.node = sender.name
        view.status = {"log_stuck": True, "term": reported_term}
        assert monitor.is_stuck is is_stuck


@pytest.mark.slow
async def test_readyz_returns_503_on_all_nodes_while_log_is_stuck(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The followers don't even get the entry."""
    send = PeerNetwork.send
    lost = list[type]()

    def send_some(network: PeerNetwork, envelopes: Sequence[Envelope]) -> None:
        send(network, [envelope for envelope in envelopes if type(envelope.message) not in lost])

    monkeypatch.setattr(PeerNetwork, "send", send_some)
    members = make_configs(tmp_path, 3)
    async with AsyncExitStack() as stack:
        nodes = [await stack.enter_async_context(Node(config, WordListMachine())) for config in members]
        session = await stack.enter_async_context(aiohttp.ClientSession())
        await nodes[0].propose(b"one")
        services = [node._started_runtime.database.node_interface for node in nodes]
        lost.append(AppendEntries)
        writing = asyncio.create_task(nodes[0].propose(b"two", timeout=600))
        await until(lambda: all(service.is_log_stuck for service in services))
        for config in members:
            async with session.get(f"{config.client_url}/readyz") as response:
                assert response.status == 503
        lost.clear()
        await writing
        await until(lambda: not any(service.status()["log_stuck"] for service in services))
