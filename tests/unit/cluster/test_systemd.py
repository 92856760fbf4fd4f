"""Tests for when a node sends its readiness notification and its status line to systemd."""

import asyncio
from itertools import chain, repeat
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest

from raftkv import backup
from raftkv.config import Config
from raftkv.errors import TimedOut
from raftkv.server import systemd
from raftkv.server.bootstrap import restoring
from raftkv.server.driver import Driver
from tests.support.backup.files import encode_backup, make_sample_machine
from tools.harness.cluster import launch_cluster


@pytest.fixture
def notify(monkeypatch: pytest.MonkeyPatch) -> Mock:
    notify = Mock()
    monkeypatch.setenv("NOTIFY_SOCKET", "/run/notify")
    monkeypatch.setattr(systemd, "notify", notify)
    return notify


def ready_count(notify: Mock) -> int:
    return sum(call.args[1].startswith("READY=1\n") for call in notify.call_args_list)


def take_statuses(notify: Mock) -> list[str]:
    """Return the status lines that all nodes have sent since the last call."""
    statuses = [call.args[1].partition("STATUS=")[2] for call in notify.call_args_list]
    notify.reset_mock()
    return statuses


@pytest.mark.slow
@pytest.mark.parametrize("situation", ["bootstrap", "join", "restart"])
async def test_node_without_quorum_reports_ready_after_30_s(
    situation: str, notify: Mock, tmp_path: Path
) -> None:
    async with launch_cluster(tmp_path, start=situation == "restart") as cluster:
        if situation == "restart":
            for node in cluster.nodes:
                await node.terminate()
        node = cluster.nodes[0]
        if situation == "join":
            node.join = cluster.nodes[1].url
        notify.reset_mock()
        node.start()
        await asyncio.sleep(29)
        assert ready_count(notify) == 0
        await asyncio.sleep(4)
        assert ready_count(notify) == 1
        assert node.events("Reported startup to systemd")


@pytest.mark.slow
async def test_nodes_with_quorum_report_ready_once(notify: Mock, tmp_path: Path) -> None:
    async with launch_cluster(tmp_path):
        await asyncio.sleep(2)
        assert ready_count(notify) == 3


@pytest.mark.slow
async def test_ready_notification_waits_for_catch_up_without_timeout(
    notify: Mock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    barrier = AsyncMock(side_effect=TimedOut("behind"))
    monkeypatch.setattr(Driver, "read_barrier", barrier)
    async with launch_cluster(tmp_path, 1, start=False) as cluster:
        cluster.nodes[0].start()
        await asyncio.sleep(60)
        assert ready_count(notify) == 0
        barrier.side_effect = None
        await asyncio.sleep(1)
        assert ready_count(notify) == 1


@pytest.mark.slow
@pytest.mark.parametrize("size", [1, 3])
async def test_ready_notification_waits_for_restore_without_timeout(
    size: int, notify: Mock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "backup.snap"
    file.write_bytes(encode_backup(make_sample_machine(1)))

    async def read_slowly(config: Config, directory: Path, moment: str) -> str:
        await asyncio.sleep(100)
        backup.restore(file, directory, node_id="n1", cluster="n1=a:1")
        return ""

    monkeypatch.setattr(restoring, "restore_in_subprocess", read_slowly)
    monkeypatch.setattr(restoring, "write_restore_receipt", lambda config: asyncio.sleep(0))
    async with launch_cluster(tmp_path, size, options=["--restore-from", str(file)], start=False) as cluster:
        cluster.nodes[0].start()
        await asyncio.sleep(99)
        assert ready_count(notify) == 0
        await asyncio.sleep(6)
        assert ready_count(notify) == 1


async def test_notification_is_retried_if_socket_is_full_and_failure_is_logged_if_socket_is_missing(
    notify: Mock, tmp_path: Path
) -> None:
    notify.side_effect = chain([BlockingIOError()], repeat(FileNotFoundError("missing")))
    async with launch_cluster(tmp_path, 1) as cluster:
        (event,) = await cluster.until_logged(cluster.nodes[0], "Can't notify systemd")
        assert event["reason"] == "missing"
        assert (await cluster.request("GET", cluster.nodes[0], "/readyz")).status == 200
        await asyncio.sleep(7)
        assert len(cluster.nodes[0].events("Can't notify systemd")) == 1
        notify.reset_mock(side_effect=True)
        await asyncio.sleep(4)
        assert ready_count(notify) == 1


@pytest.mark.slow
async def test_status_line_follows_quorum_and_is_cleared_at_exit(notify: Mock, tmp_path: Path) -> None:
    async with launch_cluster(tmp_path) as cluster:
        await asyncio.sleep(5)
        assert {"Ready: leader", "Ready: follower"} <= set(take_statuses(notify))
        await asyncio.sleep(10)
        assert take_statuses(notify) == []
        for node in cluster.nodes[1:]:
            await node.terminate()
        await asyncio.sleep(10)
        statuses = take_statuses(notify)
        assert statuses.count("") == 2
        assert statuses[-1] == "Not ready: no quorum"
        cluster.nodes[1].start()
        await asyncio.sleep(10)
        assert ready_count(notify) == 1
        ready_statuses = {status for status in take_statuses(notify) if status.startswith("Ready")}
        assert ready_statuses == {"Ready: leader", "Ready: follower"}


@pytest.mark.slow
async def test_status_line_shows_that_node_is_behind_until_it_catches_up(
    notify: Mock, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    barrier = AsyncMock()
    monkeypatch.setattr(Driver, "read_barrier", barrier)
    async with launch_cluster(tmp_path, 1):
        await asyncio.sleep(1)
        for error, status in [(TimedOut("behind"), "Not ready: behind"), (None, "Ready: leader")]:
            barrier.side_effect = error
            await asyncio.sleep(4)
            assert take_statuses(notify)[-1] == status


@pytest.mark.slow
async def test_status_line_says_that_node_waits_to_be_added(notify: Mock, tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, 2, start=False) as cluster:
        member, newcomer = cluster.nodes
        member.cluster = member.cluster.split(",")[0]
        newcomer.join = member.url
        member.start()
        newcomer.start()
        await asyncio.sleep(40)
        assert take_statuses(notify)[-1] == "Not ready: waiting to be added to the cluster"
