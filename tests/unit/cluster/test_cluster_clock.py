"""Tests that schedules and tokens use the median of the members' clocks instead of the host's clock."""

import asyncio
import time
from pathlib import Path

import pytest

from raftkv import AsyncClient, NodeStatus, NoQuorum, Run, Unreachable
from raftkv.client.runtime.event_loop import EventLoopRuntime
from raftkv.client.schedules.clock import REFRESH_INTERVAL_S, ClusterWallClock
from tests.support.api.accounts import ROOT_TOKEN, bearer
from tests.support.cluster.clocks import EPOCH_S, set_clocks
from tools.harness.access import TOKEN_VARIABLE
from tools.harness.cluster import launch_cluster

DAY_S = 86_400
SKEW_WARNING = "This node's clock differs from the other members' clocks"


async def next_due(url: str, within_s: float = 5) -> float:
    ran: asyncio.Queue[Run] = asyncio.Queue()
    async with AsyncClient(url, learn=False) as client:
        task = asyncio.create_task(client.schedule("tick", "* * * * * *", ran.put))
        try:
            return (await asyncio.wait_for(ran.get(), within_s)).due.timestamp()
        finally:
            task.cancel()
            await asyncio.wait([task])


@pytest.mark.slow
@pytest.mark.parametrize("error_s", [DAY_S, pytest.param(-DAY_S, marks=pytest.mark.deep)])
async def test_schedule_uses_cluster_time_despite_skewed_client_and_node_clocks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, error_s: int
) -> None:
    set_clocks(monkeypatch, {"n1": error_s})
    async with launch_cluster(tmp_path) as cluster:
        await cluster.leader()
        await asyncio.sleep(1)
        wrong, right, _ = cluster.nodes
        with monkeypatch.context() as host:
            host.setattr(time, "time", lambda: EPOCH_S + error_s)
            first = await next_due(wrong.url)
        assert EPOCH_S < first < await next_due(right.url) < EPOCH_S + 60
    assert "This host's clock is 86" in caplog.text


async def test_client_now_returns_cluster_time_in_utc(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_clocks(monkeypatch, {})
    async with launch_cluster(tmp_path, size=1) as cluster, AsyncClient(cluster.nodes[0].url) as client:
        now = await client.now()
    assert now.tzname() == "UTC"
    assert EPOCH_S <= now.timestamp() < EPOCH_S + 60


@pytest.mark.deep
async def test_member_restarted_without_quorum_reports_no_wall_time(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path) as cluster:
        await cluster.leader()
        for node in cluster.nodes:
            await node.terminate()
        alone = cluster.nodes[0]
        alone.start()
        await asyncio.sleep(1)
        assert (await cluster.require_status(alone))["wall_ms"] is None


@pytest.mark.slow
async def test_two_wrong_clocks_of_five_do_not_decide_the_time_while_two_voters_are_down(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    errors_s: dict[str, float] = {}
    set_clocks(monkeypatch, errors_s)
    async with launch_cluster(tmp_path, size=5) as cluster:
        running = cluster.nodes[:3]
        n1, n2, n3 = running
        await cluster.request("POST", n3, "/v1/queues/later/jobs", json={"value": "x", "delay": "1h"})
        for node in cluster.nodes:
            node.kill()
        errors_s.update(n1=DAY_S, n2=DAY_S)
        n1.start()
        n2.start()
        await asyncio.sleep(2)
        # These writes are timestamped as soon as there is a leader.
        writes = [asyncio.create_task(cluster.put(node, node.name, "x")) for node in (n1, n2)]
        n3.start()
        assert [response.status for response in await asyncio.gather(*writes)] == [201, 201]
        await asyncio.sleep(2)
        for node in running:
            assert EPOCH_S < (await cluster.require_status(node))["wall_ms"] / 1000 < EPOCH_S + 60
            take = await cluster.request("POST", node, "/v1/queues/later/take", json={"ttl": "1m"})
            assert take.body["job"] is None
        assert [node for node in running if node.events(SKEW_WARNING)] == [n1, n2]


async def test_schedule_pauses_and_logs_after_clocks_are_set_back(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    errors_s = {"n1": float(DAY_S)}
    set_clocks(monkeypatch, errors_s)
    async with launch_cluster(tmp_path, size=1) as cluster:
        node = await cluster.leader()
        await next_due(node.url)
        errors_s.clear()
        await asyncio.sleep(1)
        with pytest.raises(TimeoutError):
            await next_due(node.url, 2)
    assert "The schedule 'tick' stalls until 2027-01-16" in caplog.text


@pytest.mark.slow
async def test_schedule_is_reported_late_after_backward_clock_jump_until_clock_is_restored(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    errors_s = {"n1": float(DAY_S)}
    set_clocks(monkeypatch, errors_s)
    runs: asyncio.Queue[Run] = asyncio.Queue()
    async with launch_cluster(tmp_path, size=1) as cluster, AsyncClient(cluster.nodes[0].url) as client:
        scheduler = asyncio.create_task(client.schedule("tick", "*/5 * * * * *", runs.put))
        await runs.get()
        errors_s.clear()
        await asyncio.sleep(3 * REFRESH_INTERVAL_S)
        reply = await cluster.request("GET", cluster.nodes[0], "/v1/schedules")
        (stalled,) = reply.body["schedules"]

        errors_s["n1"] = DAY_S
        await asyncio.sleep(REFRESH_INTERVAL_S + 1)
        resumed = (await client.schedules())["tick"]
        scheduler.cancel()
        await asyncio.wait([scheduler])
    assert stalled["late"]
    assert stalled["late_s"] == pytest.approx(DAY_S, abs=60)
    assert caplog.text.count("The schedule 'tick' stalls until") == 1
    assert not resumed.late


@pytest.mark.slow
@pytest.mark.parametrize("error_s", [DAY_S, -DAY_S])
async def test_token_expiry_is_unaffected_by_one_skewed_node_clock(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error_s: int
) -> None:
    token_file = tmp_path / "root.token"
    token_file.touch(0o600)
    token_file.write_text(ROOT_TOKEN)
    monkeypatch.setenv(TOKEN_VARIABLE, ROOT_TOKEN)
    set_clocks(monkeypatch, {"n1": error_s})
    monkeypatch.setattr(time, "time", lambda: EPOCH_S + error_s)
    async with launch_cluster(tmp_path, options=["--root-token-file", str(token_file)]) as cluster:
        wrong = cluster.nodes[0]
        await asyncio.sleep(1)
        await cluster.request("PUT", wrong, "/v1/roles/viewer", json={"permissions": []})
        await cluster.request("PUT", wrong, "/v1/users/ada", json={"roles": ["viewer"]})
        created = await cluster.request("POST", wrong, "/v1/tokens", json={"user": "ada", "ttl": "3s"})
        headers = dict(bearer(created.body["token"]))
        for expected in (200, 401):
            for node in cluster.nodes:
                assert (await cluster.request("GET", node, "/v1/status", headers=headers)).status == expected
            await asyncio.sleep(5)


async def test_cluster_clock_extrapolates_between_refreshes_and_during_outage() -> None:
    answers: list[int | None] = [None, 1_000_000, 5_000_000]

    async def status(**_: object) -> NodeStatus:
        if not answers:
            raise Unreachable("no node responds")
        return {"wall_ms": answers.pop(0)}

    clock = ClusterWallClock(EventLoopRuntime(), status)
    times = []
    with pytest.raises(NoQuorum):
        await clock.fetch_time()
    for pause_s in (0, 1, REFRESH_INTERVAL_S, 60):
        await asyncio.sleep(pause_s)
        times.append(await clock.fetch_time())
    assert times == pytest.approx([1000, 1001, 5000, 5060])
