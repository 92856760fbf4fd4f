"""Tests for the Prometheus alert rules in ``deploy/alerts.yml``.

Availability and error rules are evaluated against scrapes of real nodes, and the rest against the series in
``alerts_test.yml``. ``tests/unit/api/test_metrics.py`` checks the metric names.
"""

import re
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, closing, contextmanager
from math import inf
from pathlib import Path
from secrets import token_urlsafe
from typing import NamedTuple

import pytest

from raftkv import AsyncClient
from raftkv.launcher import reserve_ports
from tests.support.api.accounts import ROOT_TOKEN
from tests.support.api.schedules import schedule_keys
from tests.support.cluster.disks import corrupt_wal
from tests.support.long_timeouts import long_node_timeouts  # noqa: F401
from tools.harness.access import TOKEN_VARIABLE, get_auth_headers
from tools.harness.cluster import HarnessNode, ProcessCluster, launch_cluster
from tools.harness.prometheus import FakePrometheus, ScrapeTarget, scrape
from tools.harness.waiting import DEADLINE_S, until

pytestmark = pytest.mark.skipif(
    shutil.which("promtool") is None, reason="promtool isn't installed (Debian: prometheus)"
)

CASES = Path(__file__).with_name("alerts_test.yml")
NO_QUORUM = {"RaftkvNoQuorum": 1}
ETCD_KEY = {"key": "aw=="}

# These timeouts prevent repeated elections on a busy machine.
LONG_ELECTION_TIMEOUTS = ("--election-timeout-min", "1s", "--election-timeout-max", "1500ms")


@pytest.fixture(autouse=True)
def secured(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """All nodes require credentials, and the harness has the root token."""
    token_file = tmp_path / "root.token"
    token_file.touch(0o600)
    token_file.write_text(ROOT_TOKEN)
    monkeypatch.setenv("RAFTKV_ROOT_TOKEN_FILE", str(token_file))
    monkeypatch.setenv(TOKEN_VARIABLE, ROOT_TOKEN)


async def monitoring_user(cluster: ProcessCluster) -> dict[str, str]:
    """Create the documented monitoring user, and return headers with its token."""
    node = await cluster.leader()
    await cluster.request("PUT", node, "/v1/roles/monitoring", json={"permissions": []})
    await cluster.request("PUT", node, "/v1/users/prometheus", json={"roles": ["monitoring"]})
    created = await cluster.request("POST", node, "/v1/tokens", json={"user": "prometheus"})
    headers = {"Authorization": f"Bearer {created.body['token']}"}
    await until_reported(cluster.nodes, "raftkv_has_leader", 1, headers)
    return headers


async def until_reported(
    nodes: Sequence[HarnessNode], series: str, value: float, headers: Mapping[str, str] | None = None
) -> None:
    async def is_reported() -> bool:
        return all(
            [(await scrape(node, headers or get_auth_headers())).get(series) == value for node in nodes]
        )

    await until(is_reported, f"{series} is {value}")


async def until_positive(target: ScrapeTarget, series: str) -> None:
    async def is_positive() -> bool:
        return (await scrape(target, get_auth_headers())).get(series, 0) > 0

    await until(is_positive, f"{series} is positive")


async def until_connected(cluster: ProcessCluster) -> None:
    for peer in cluster.nodes:
        await until_reported(cluster.others(peer), f'raftkv_peer_connected{{peer="{peer.name}"}}', 1)
    await cluster.leader()


async def use_both_apis(cluster: ProcessCluster, node: HarnessNode) -> None:
    """Send successful requests, and requests that fail with client errors, to the REST and etcd APIs."""
    assert (await cluster.put(node, "k", "v")).status < 300
    assert (await cluster.get(node, "missing")).status == 404
    assert (await cluster.request("POST", node, "/v3/kv/range", json=ETCD_KEY)).status == 200
    assert (await cluster.request("POST", node, "/v3/kv/range", json={})).status == 400


async def transfer_leadership(cluster: ProcessCluster, target: HarnessNode) -> None:
    async def leads() -> bool:
        await cluster.request("POST", await cluster.leader(), "/v1/cluster/leader", json={"id": target.name})
        return await cluster.leader() is target

    await cluster.until(leads, f"{target.name} leads")


@asynccontextmanager
async def running_with_bugs(
    directory: Path, size: int, options: Sequence[str] = ()
) -> AsyncIterator[ProcessCluster]:
    """Start nodes whose faults are switched on by files in ``directory``: see ``buggy.py``."""
    async with launch_cluster(directory, size, options=options, start=False) as cluster:
        for node in cluster.nodes:
            node.program = (sys.executable, "-m", "tests.support.cluster.buggy", str(directory))
            node.start()
        await until_connected(cluster)
        yield cluster

        # The harness fails on any traceback in a log.
        for node in cluster.nodes:
            node.kill()
            node.log_path.write_text(re.sub(r".*planted bug.*\n", "", node.log_path.read_text()))


class BackupTarget(NamedTuple):
    """The address of a continuous backup's metrics."""

    port: int
    url: str


@contextmanager
def backup_with_bugs(directory: Path, node: HarnessNode) -> Iterator[BackupTarget]:
    """Run a continuous backup to ``directory/backup``, with faults as in ``running_with_bugs``."""
    (port,) = reserve_ports(1)
    command = [sys.executable, "-m", "tests.support.cluster.buggy", str(directory), "backup"]
    command += ["--follow", str(directory / "backup"), "--metrics-listen", f"127.0.0.1:{port}"]
    command += ["--endpoints", node.url, "--token-file", str(directory / "root.token")]
    command += ["--timeout", f"{DEADLINE_S}s"]
    with subprocess.Popen(command) as process:
        try:
            yield BackupTarget(port, f"http://127.0.0.1:{port}")
        finally:
            process.kill()


def test_rules_pass_the_linter_of_promtool() -> None:
    command = ["promtool", "check", "rules", "--lint-fatal", CASES.parents[3] / "deploy/alerts.yml"]
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


def test_alerts_fire_as_specified_for_synthetic_series() -> None:
    result = subprocess.run(["promtool", "test", "rules", CASES], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.mark.deep
async def test_leader_changes_alert_fires_on_frequent_transfers_but_not_rolling_restart(
    tmp_path: Path,
) -> None:
    """Worst case: each of the five nodes is the leader just before its restart."""
    async with launch_cluster(tmp_path, 5, options=LONG_ELECTION_TIMEOUTS) as cluster:
        prometheus = FakePrometheus(dict.fromkeys(cluster.nodes, "raftkv"), await monitoring_user(cluster))
        await transfer_leadership(cluster, cluster.nodes[0])
        await until_connected(cluster)
        await prometheus.scrape()
        prometheus.hold(minutes=15)
        for node, successor in zip(cluster.nodes, [*cluster.nodes[1:], cluster.nodes[0]], strict=True):
            await transfer_leadership(cluster, successor)
            await node.terminate()
            await use_both_apis(cluster, successor)
            for _ in range(3):
                await prometheus.scrape()
            node.start()
            await until_connected(cluster)
            await until_reported(cluster.nodes, "raftkv_has_leader", 1, prometheus.headers)
            await prometheus.scrape()
            prometheus.hold(minutes=1)
        prometheus.hold(minutes=20)
        prometheus.expect_none_so_far()

        for node in (*cluster.nodes[1:], cluster.nodes[0]):
            await transfer_leadership(cluster, node)
            await prometheus.scrape()
        prometheus.expect(warning={"RaftkvLeaderChanges": 1})
    prometheus.check(tmp_path)


@pytest.mark.parametrize("job", ["raftkv", "another-name"])
async def test_no_quorum_alert_fires_from_quorum_loss_until_recovery(tmp_path: Path, job: str) -> None:
    async with launch_cluster(tmp_path, options=LONG_ELECTION_TIMEOUTS) as cluster:
        last, *others = cluster.nodes
        user = await monitoring_user(cluster)
        prometheus = FakePrometheus(dict.fromkeys(cluster.nodes, job), user, interval_s=120)
        await until_connected(cluster)
        await prometheus.scrape()
        prometheus.hold(minutes=10)
        prometheus.expect_none_so_far()

        for node in others:
            node.kill()
            await until_reported([last], f'raftkv_peer_connected{{peer="{node.name}"}}', 0)
        await until_reported([last], "raftkv_has_leader", 0)
        await prometheus.scrape()
        prometheus.hold(minutes=10)
        warnings = {"RaftkvNodeDown": 2, "RaftkvNodeWithoutLeader": 1, "RaftkvPeerDisconnected": 2}
        prometheus.expect(critical=NO_QUORUM, warning=warnings)

        last.kill()
        await prometheus.scrape()
        prometheus.hold(minutes=12 * 60)
        prometheus.expect(critical=NO_QUORUM, warning={"RaftkvNodeDown": 3})

        # Without a quorum, the restarted node can't verify Prometheus's token.
        last.start()
        await cluster.until_serving(last)
        assert (await cluster.request("GET", last, "/metrics", headers=user)).status == 503
        await prometheus.scrape()
        prometheus.hold(minutes=10)
        prometheus.expect(critical=NO_QUORUM, warning={"RaftkvNodeDown": 3})

        for node in others:
            node.start()
        await until_connected(cluster)
        await until_reported(cluster.nodes, "raftkv_has_leader", 1, user)
        await prometheus.scrape()
        prometheus.expect()
    prometheus.check(tmp_path)


@pytest.mark.deep
async def test_no_quorum_alert_fires_when_scrape_targets_disappear_or_never_respond(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, start=False) as cluster:
        prometheus = FakePrometheus(dict.fromkeys(cluster.nodes, "raftkv"), interval_s=300)
        await prometheus.scrape()
        prometheus.hold(minutes=48 * 60)
        prometheus.expect(critical=NO_QUORUM, warning={"RaftkvNodeDown": 3})
        prometheus.jobs.clear()
        await prometheus.scrape()
        prometheus.hold(minutes=12 * 60)
        prometheus.expect(critical=NO_QUORUM)
    prometheus.check(tmp_path)


@pytest.mark.deep
@pytest.mark.parametrize("jobs", [("raftkv", "raftkv"), ("east", "west")], ids=["one job", "two jobs"])
async def test_no_quorum_alert_fires_for_failed_group_despite_healthy_group(
    tmp_path: Path, jobs: tuple[str, str]
) -> None:
    for name in ("g1", "g2"):
        (tmp_path / name).mkdir()
    async with (
        launch_cluster(tmp_path / "g1", 1) as home,
        launch_cluster(tmp_path / "g2", 2, options=LONG_ELECTION_TIMEOUTS) as other,
    ):
        user = await monitoring_user(home)
        group = {"name": "g2", "urls": [node.url for node in other.nodes]}
        assert (await home.request("POST", home.nodes[0], "/v1/groups", json=group)).status == 200
        await until_reported(other.nodes, "raftkv_has_leader", 1, user)
        await until_connected(other)
        targets = dict.fromkeys(home.nodes, jobs[0]) | dict.fromkeys(other.nodes, jobs[1])
        prometheus = FakePrometheus(targets, user, interval_s=300)
        await prometheus.scrape()
        prometheus.hold(minutes=20)
        prometheus.expect_none_so_far()

        first, last = other.nodes
        first.kill()
        await until_reported([last], f'raftkv_peer_connected{{peer="{first.name}"}}', 0)
        await until_reported([last], "raftkv_has_leader", 0)
        await prometheus.scrape()
        prometheus.hold(minutes=10)
        warnings = {"RaftkvNodeDown": 1, "RaftkvNodeWithoutLeader": 1, "RaftkvPeerDisconnected": 1}
        prometheus.expect(critical=NO_QUORUM, warning=warnings)

        # After a day, only the home cluster's metrics show that the group exists.
        last.kill()
        await prometheus.scrape()
        prometheus.hold(minutes=30 * 60)
        prometheus.expect(critical=NO_QUORUM, warning={"RaftkvNodeDown": 2} if jobs[1] == "raftkv" else {})
    prometheus.check(tmp_path)


@pytest.mark.deep
@pytest.mark.parametrize("path", ["/v1/txn", "/v3/kv/range"])
async def test_errors_alert_fires_when_requests_fail_without_quorum(tmp_path: Path, path: str) -> None:
    options = ["--request-timeout", "100ms"]
    async with launch_cluster(tmp_path, 2, options=options) as cluster:
        lost, node = cluster.nodes
        prometheus = FakePrometheus({node: "raftkv"}, get_auth_headers())
        lost.kill()
        await until_reported([node], f'raftkv_peer_connected{{peer="{lost.name}"}}', 0)
        await until_reported([node], "raftkv_has_leader", 0)
        await prometheus.scrape()
        body = ETCD_KEY if path.startswith("/v3") else {"then": [{"get": {"key": "k"}}]}
        assert (await cluster.request("POST", node, path, json=body)).status == 503
        await prometheus.scrape()
    prometheus.extrapolate(minutes=10)
    warnings = {"RaftkvErrors": 1, "RaftkvNodeWithoutLeader": 1, "RaftkvPeerDisconnected": 1}
    prometheus.expect(critical=NO_QUORUM, warning=warnings)
    prometheus.check(tmp_path)


@pytest.mark.deep
async def test_internal_errors_fire_warning_alerts_but_client_errors_do_not(tmp_path: Path) -> None:
    async with running_with_bugs(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        prometheus = FakePrometheus({node: "raftkv"}, await monitoring_user(cluster))
        await prometheus.scrape()
        await use_both_apis(cluster, node)
        await prometheus.scrape()
        prometheus.extrapolate(minutes=10)
        prometheus.expect_none_so_far()
        prometheus.check(tmp_path)

        (tmp_path / "reads-fail").touch()
        for method, path, body in (
            ("GET", "/v1/kv/k", None),
            ("POST", "/v3/kv/range", ETCD_KEY),
        ):
            prometheus = FakePrometheus({node: "raftkv"}, prometheus.headers)
            await prometheus.scrape()
            assert (await cluster.request(method, node, path, json=body)).status == 500
            await prometheus.scrape()
            prometheus.extrapolate(minutes=10)
            prometheus.expect(warning={"RaftkvErrors": 1})
            prometheus.check(tmp_path)
        (tmp_path / "reads-fail").unlink()

        prometheus = FakePrometheus({node: "raftkv"}, prometheus.headers)
        await prometheus.scrape()
        (tmp_path / "task-fails").touch()
        await cluster.until_logged(node, "Background task failed")
        await prometheus.scrape()
        prometheus.expect(warning={"RaftkvTaskFails": 1})
        prometheus.check(tmp_path)


@pytest.mark.deep
async def test_log_stuck_alert_fires_when_all_disks_hang(tmp_path: Path) -> None:
    async with running_with_bugs(tmp_path, 2, [*LONG_ELECTION_TIMEOUTS, "--disk-timeout", "600s"]) as cluster:
        leader = await cluster.leader()
        prometheus = FakePrometheus(dict.fromkeys(cluster.nodes, "raftkv"), get_auth_headers())
        (tmp_path / "disk-hangs").touch()

        async def is_stuck() -> bool:
            await cluster.put(leader, "k", "v", "?timeout=500ms")
            return bool((await cluster.require_status(leader))["log_stuck"])

        await cluster.until(is_stuck, "the log is stuck")
        await until_reported(cluster.nodes, "raftkv_log_stuck", 1)
        await prometheus.scrape()
    prometheus.hold(minutes=1)
    prometheus.expect(critical={"RaftkvLogStuck": 1})
    prometheus.check(tmp_path)


@pytest.mark.deep
async def test_node_behind_alert_fires_while_follower_replication_is_paused(tmp_path: Path) -> None:
    """The follower has a leader and writes nothing to disk, so no other alert fires."""
    switch = tmp_path / "snapshots-hang"
    async with launch_cluster(
        tmp_path, options=[*LONG_ELECTION_TIMEOUTS, "--memory-bytes", str(24 << 20)], start=False
    ) as cluster:
        slow, leader, _ = cluster.nodes
        slow.program = (sys.executable, "-m", "tests.support.cluster.buggy", str(tmp_path))
        for node in cluster.nodes:
            node.start()
        await until_connected(cluster)
        await transfer_leadership(cluster, leader)
        prometheus = FakePrometheus(dict.fromkeys(cluster.nodes, "raftkv"), get_auth_headers())
        switch.touch()

        async def is_behind() -> bool:
            status = await cluster.require_status(slow)
            if not status["replication_paused"]:
                await cluster.put(leader, "k", "v" * 50_000)
            elif status["staleness_ms"] <= 5_000:
                await cluster.put(leader, "k", "v")
            return bool(status["replication_paused"] and status["staleness_ms"] > 5_000)

        await cluster.until(is_behind, "the follower is behind")
        await prometheus.scrape()
        prometheus.hold(minutes=6)
        prometheus.expect(warning={"RaftkvNodeBehind": 1})

        async def has_caught_up() -> bool:
            return bool((await cluster.require_status(slow))["staleness_ms"] < 1_000)

        switch.unlink()
        await cluster.until(has_caught_up, "the follower has caught up")
        await prometheus.scrape()
        prometheus.expect()
    prometheus.check(tmp_path)


@pytest.mark.deep
async def test_etcd_nospace_alarm_fires_critical_alert(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        prometheus = FakePrometheus({node: "raftkv"}, get_auth_headers())
        alarm = {"action": "ACTIVATE", "alarm": "NOSPACE", "memberID": "1"}
        assert (await cluster.request("POST", node, "/v3/maintenance/alarm", json=alarm)).status == 200
        await until_reported([node], 'raftkv_etcd_alarm{alarm="NOSPACE"}', 1)
        await prometheus.scrape()
    prometheus.expect(critical={"RaftkvEtcdAlarm": 1})
    prometheus.check(tmp_path)


@pytest.mark.deep
async def test_disk_full_alert_fires_when_free_space_is_below_minimum(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, 1, options=["--min-free-disk", str(1 << 60)], start=False) as cluster:
        (node,) = cluster.nodes
        node.start()
        prometheus = FakePrometheus({node: "raftkv"}, get_auth_headers())
        await until_reported([node], "raftkv_disk_full", 1)
        await until_reported([node], "raftkv_has_leader", 1)
        await prometheus.scrape()
    prometheus.hold(minutes=2)
    prometheus.expect(critical={"RaftkvDiskFull": 1})
    prometheus.check(tmp_path)


@pytest.mark.deep
async def test_locked_archive_and_deleted_archive_fire_distinct_warnings(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        path = node.data_dir / "archive.sqlite"
        prometheus = FakePrometheus({node: "raftkv"}, get_auth_headers())

        async def scrape_when(series: str, value: float) -> None:
            await until_reported([node], series, value)
            await until_reported([node], "raftkv_has_leader", 1)
            await prometheus.scrape()
            prometheus.hold(minutes=6)

        await cluster.put(node, "k", "first")
        revision = (await cluster.require_status(node))["revision"]
        await node.terminate()
        with closing(sqlite3.connect(path)) as tool:
            tool.execute("BEGIN")
            tool.execute("SELECT count(*) FROM changes").fetchall()
            node.start()
            await scrape_when("raftkv_archive_blocked", 1)
            prometheus.expect(warning={"RaftkvArchiveBehind": 1})

            # Neither writes nor snapshots wait for the archive.
            assert (await cluster.put(node, "k", "second")).status < 300
            assert (await cluster.request("POST", node, "/v1/snapshot")).status == 200
        await scrape_when("raftkv_archive_blocked", 0)
        prometheus.expect()
        assert b"first" in (await cluster.request("GET", node, f"/v1/diff?key=k&from={revision}")).raw

        await node.terminate()
        path.unlink()
        node.start()
        await scrape_when("raftkv_history_lost", 1)
        prometheus.expect(warning={"RaftkvHistoryLost": 1})
    prometheus.check(tmp_path)


@pytest.mark.deep
async def test_history_cut_short_alert_fires_when_archive_exceeds_size_limit(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, 1, options=["--archive-bytes", str(1 << 20)]) as cluster:
        (node,) = cluster.nodes
        prometheus = FakePrometheus({node: "raftkv"}, get_auth_headers())
        for _ in range(8):
            assert (await cluster.put(node, "k", token_urlsafe(200_000))).status < 300
        await until_reported([node], "raftkv_history_cut_short", 1)
        await prometheus.scrape()
    prometheus.expect(warning={"RaftkvHistoryCutShort": 1})
    prometheus.check(tmp_path)


@pytest.mark.deep
async def test_data_differs_alert_fires_on_peers_of_diverged_node(tmp_path: Path) -> None:
    """The diverged node exits, so the alert must come from its peers."""
    async with launch_cluster(tmp_path, options=LONG_ELECTION_TIMEOUTS, start=False) as cluster:
        *healthy, diverged = cluster.nodes
        diverged.program = (sys.executable, "-m", "tests.support.cluster.corrupted", "poisoned")
        for node in cluster.nodes:
            node.start()
        await until_connected(cluster)
        prometheus = FakePrometheus(dict.fromkeys(cluster.nodes, "raftkv"), get_auth_headers())
        await cluster.put(healthy[0], "poisoned", "value")
        await diverged.wait_for_exit()
        await until_reported(healthy, "raftkv_data_differs", 1)
        await prometheus.scrape()
    prometheus.expect(critical={"RaftkvDataDiffers": 2})
    prometheus.check(tmp_path)


@pytest.mark.deep
async def test_repair_incomplete_alert_fires_until_peers_of_corrupt_node_return(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, options=LONG_ELECTION_TIMEOUTS) as cluster:
        corrupt, *others = cluster.nodes
        prometheus = FakePrometheus({corrupt: "raftkv"}, get_auth_headers())
        for value in ("to be damaged", "intact"):
            assert (await cluster.put(corrupt, "k", value)).status < 300
        for node in cluster.nodes:
            await cluster.until_caught_up(node)
        await cluster.until(lambda: all(node.count_registrations() for node in cluster.nodes), "all starts")
        for node in cluster.nodes:
            node.kill()
        corrupt_wal(corrupt, b"to be damaged")
        corrupt.start()
        await until_reported([corrupt], "raftkv_repairing", 1)
        await prometheus.scrape()
        prometheus.hold(minutes=11)
        warnings = {"RaftkvDamageFound": 1, "RaftkvNodeWithoutLeader": 1, "RaftkvPeerDisconnected": 2}
        prometheus.expect(critical=NO_QUORUM | {"RaftkvRepairIncomplete": 1}, warning=warnings)

        for node in others:
            node.start()
        await until_connected(cluster)
        await until_reported([corrupt], "raftkv_repairing", 0)
        await until_reported([corrupt], "raftkv_damaged_files", 0)
        await until_reported([corrupt], "raftkv_has_leader", 1)
        await prometheus.scrape()
        prometheus.expect(warning={"RaftkvDamageFound": 1})
    prometheus.check(tmp_path)


@pytest.mark.deep
async def test_repair_incomplete_alert_fires_until_corrupt_file_is_replaced(tmp_path: Path) -> None:
    switch = tmp_path / "snapshots-hang"
    options = ["--scrub-interval", "100ms", "--disk-timeout", "600s"]
    async with running_with_bugs(tmp_path, 1, options) as cluster:
        (node,) = cluster.nodes
        prometheus = FakePrometheus({node: "raftkv"}, get_auth_headers())
        assert (await cluster.put(node, "k", "to be damaged")).status < 300
        switch.touch()
        corrupt_wal(node, b"to be damaged")
        await until_positive(node, "raftkv_damaged_files")
        await prometheus.scrape()
        prometheus.hold(minutes=11)
        prometheus.expect(critical={"RaftkvRepairIncomplete": 1}, warning={"RaftkvDamageFound": 1})

        switch.unlink()
        await until_reported([node], "raftkv_damaged_files", 0)
        await prometheus.scrape()
        prometheus.expect(warning={"RaftkvDamageFound": 1})
    prometheus.check(tmp_path)


@pytest.mark.deep
async def test_backup_alerts_fire_on_lost_files_full_destination_lag_and_downtime(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, 1) as cluster:
        (node,) = cluster.nodes
        with backup_with_bugs(tmp_path, node) as backup:
            prometheus = FakePrometheus({backup: "raftkv-backup"}, interval_s=60)

            async def is_recent() -> bool:
                return (await scrape(backup, {})).get("raftkv_backup_lag_seconds", inf) < 30

            async def lags_a_minute_later() -> bool:
                with (tmp_path / "minutes-pass").open("a") as minutes:
                    minutes.write(".")
                return (await scrape(backup, {}))["raftkv_backup_lag_seconds"] > 60

            await until_positive(backup, "raftkv_backup_ready")
            await prometheus.scrape()
            prometheus.hold(minutes=20)
            prometheus.expect_none_so_far()

            for snapshot in (tmp_path / "backup").glob("*.snap"):
                snapshot.unlink()
            await until_positive(backup, "raftkv_backup_losses_total")
            await prometheus.scrape()
            prometheus.expect(warning={"RaftkvBackupDamaged": 1})

            (tmp_path / "destination-is-full").touch()
            assert (await cluster.put(node, "k", "v")).status < 300
            await until_positive(backup, "raftkv_backup_refused_writes_total")
            await prometheus.scrape()
            both = {"RaftkvBackupDamaged": 1, "RaftkvBackupFull": 1}
            prometheus.expect(warning=both)

            node.kill()
            await until(lags_a_minute_later, "the backup lags")
            await prometheus.scrape()
            prometheus.hold(minutes=2)
            prometheus.expect(warning=both | {"RaftkvBackupLags": 1})

            (tmp_path / "destination-is-full").unlink()
            node.start()
            await until(is_recent, "the backup has caught up")
            await prometheus.scrape()
            prometheus.expect(warning=both)
        await prometheus.scrape()
        prometheus.hold(minutes=61)
        prometheus.expect(warning={"RaftkvBackupDown": 1})
    prometheus.check(tmp_path)


@pytest.mark.deep
async def test_late_and_failed_schedule_alerts_fire_without_running_scheduler(tmp_path: Path) -> None:
    async def fail(_: object) -> None:
        scheduler.stop()
        raise ConnectionError("the mail server is down")

    async with (
        launch_cluster(tmp_path, 1) as cluster,
        AsyncClient(cluster.nodes[0].url, token=ROOT_TOKEN, timeout=DEADLINE_S) as client,
    ):
        prometheus = FakePrometheus(dict.fromkeys(cluster.nodes, "raftkv"), await monitoring_user(cluster))

        async def expect(warnings: dict[str, int], minutes: int) -> None:
            await prometheus.scrape()
            prometheus.hold(minutes=minutes)
            prometheus.expect(warning=warnings)

        async with AsyncClient(client.endpoints, token=ROOT_TOKEN, timeout=DEADLINE_S) as scheduler:
            await scheduler.schedule("mail", "* * * * * *", fail)
        await expect({"RaftkvScheduleFailed": 1}, minutes=3)
        await until_positive(cluster.nodes[0], 'raftkv_schedule_late_seconds{schedule="mail"}')
        await client.delete_schedule("mail")
        for key, value in schedule_keys("yearly", "succeeded").items():
            await client.put(key, value)
        await expect({"RaftkvScheduleLate": 1}, minutes=10)
        await client.delete_schedule("yearly")
        await expect({}, minutes=10)
    prometheus.check(tmp_path)
