"""Tests that evaluate the queries of ``deploy/grafana.json`` with ``promtool``, on scrapes of real nodes."""

import json
import shutil
from pathlib import Path

import pytest

from raftkv import AsyncClient
from tests.support.api.schedules import schedule_keys
from tests.support.long_timeouts import long_node_timeouts  # noqa: F401
from tools.harness.cluster import launch_cluster
from tools.harness.prometheus import RULES, FakePrometheus, scrape
from tools.harness.waiting import DEADLINE_S, until

pytestmark = pytest.mark.skipif(
    shutil.which("promtool") is None, reason="promtool isn't installed (Debian: prometheus)"
)

BACKUP_LABELS = '{job="raftkv-backup",instance="backup"}'


def read_queries() -> dict[str, list[str]]:
    """Return each panel's queries by its title, with values for Grafana's variables."""
    text = RULES.with_name("grafana.json").read_text()
    for name, value in (("$job", "raftkv"), ("$backup_job", "raftkv-backup"), ("$__rate_interval", "1m")):
        text = text.replace(name, value)
    panels = [panel for panel in json.loads(text)["panels"] if panel["type"] != "row"]
    return {panel["title"]: [target["expr"] for target in panel["targets"]] for panel in panels}


async def test_first_row_shows_leader_nodes_and_tolerated_failures_as_nodes_fail(tmp_path: Path) -> None:
    (leader_query,), (up_query,), (tolerated_query,) = list(read_queries().values())[:3]
    async with launch_cluster(tmp_path) as cluster:
        prometheus = FakePrometheus(dict.fromkeys(cluster.nodes, "raftkv"))
        leader = await cluster.leader()
        first, second = cluster.others(leader)
        cluster_id = (await cluster.require_status(leader))["cluster_id"]
        cluster_labels = f'{{cluster_id="{cluster_id}"}}'
        leader_labels = f'{{cluster_id="{cluster_id}",node="{leader.name}"}}'

        async def until_leader_is_connected_to(count: int) -> None:
            async def is_connected() -> bool:
                return bool((await cluster.request("GET", leader, "/v1/cluster")).body["connected"] == count)

            await until(is_connected, f"{count} members are connected")

        async def expect(labels: str, *, has_leader: bool, tolerated: int) -> None:
            await prometheus.scrape()
            leader_sample = {"labels": leader_labels if has_leader else labels, "value": int(has_leader)}
            prometheus.expect_query(leader_query, [leader_sample])
            up = [
                {"labels": f'{{instance="{node.port}"}}', "value": int(node.alive)} for node in cluster.nodes
            ]
            prometheus.expect_query(up_query, up)
            prometheus.expect_query(tolerated_query, [{"labels": labels, "value": tolerated}])

        await until_leader_is_connected_to(3)
        await expect(cluster_labels, has_leader=True, tolerated=1)
        first.kill()
        await until_leader_is_connected_to(2)
        await expect(cluster_labels, has_leader=True, tolerated=0)
        leader.kill()
        await expect(cluster_labels, has_leader=False, tolerated=0)
        second.kill()
        await expect("{}", has_leader=False, tolerated=0)
    prometheus.check(tmp_path)


async def test_panels_show_queues_schedules_quota_and_backup_but_no_long_polls(tmp_path: Path) -> None:
    async with (
        launch_cluster(tmp_path, 2) as cluster,
        AsyncClient([node.url for node in cluster.nodes], timeout=DEADLINE_S) as client,
    ):
        prometheus = FakePrometheus(dict.fromkeys(cluster.nodes, "raftkv"))
        for key, value in schedule_keys("report", "failed").items():
            await client.put(key, value)
        queue = client.queue("mail", ttl=600, max_attempts=1)
        await queue.put_many(["job"] * 6)
        await (await queue.get()).retry()
        leader = await cluster.leader()

        async def is_paused_everywhere() -> bool:
            samples = [await scrape(node, {}) for node in cluster.nodes]
            return all(sample.get('raftkv_queue_paused{queue="mail"}') for sample in samples)

        await cluster.request("GET", leader, "/v1/queues/empty?wait=1ms")
        await prometheus.scrape()
        for _ in range(3):
            await (await queue.get()).ack()
        await queue.pause()
        await cluster.request("GET", leader, "/v1/queues/empty?wait=1ms")
        await until(is_paused_everywhere, "all nodes report the pause")
        await prometheus.scrape()

    # ``test_alerts.py`` scrapes a real backup.
    for number, samples in enumerate(prometheus.scrapes):
        samples[f"raftkv_backup_lag_seconds{BACKUP_LABELS}"] = 7
        for name in ("failures", "losses", "refused_writes"):
            samples[f"raftkv_backup_{name}_total{BACKUP_LABELS}"] = number
    prometheus.extrapolate(minutes=2)
    queries = read_queries()

    def expect(title: str, template: str, values: dict[str, float]) -> None:
        """Expect these values by labels, when ``template`` is applied to each query of the panel."""
        for query in queries[title]:
            samples = [{"labels": f"{{{labels}}}", "value": value} for labels, value in values.items()]
            prometheus.expect_query(template.format(f"({query})"), samples)

    expect("Jobs", "{} > 0", {'queue="mail",state="waiting"': 2})
    expect("Dead letters", "{}", {'queue="mail"': 1})
    expect("Paused queues", "{}", {'queue="mail"': 1})
    expect("Longest wait of a job", "{} < bool 3600", {'queue="mail"': 1})
    expect("Job attempts per second", "round(60 * {}) > 0", {'queue="mail",outcome="succeeded"': 12})
    expect("Late schedules", "{} > bool 3600", {'schedule="report"': 1})
    expect("Failed schedules", "{}", {'schedule="report"': 1})
    expect("Quota used", "count(0 < {} < 0.01)", {"": 2})
    expect("Backup lag", "sum({})", {"": 7})
    expect("Backup problems", "round(sum({}))", {"": 4})

    long_poll_routes = "group({} and on (route) raftkv_request_seconds_count{{route=~'.*wait'}})"
    expect("Requests per second", long_poll_routes, {"": 1})
    expect("Request duration without long polls, p99", long_poll_routes, {})
    expect("Request duration without long polls, p99", "count({} > 0) > bool 0", {"": 1})
    for title in queries:
        # The query is valid.
        expect(title, "{} and on () vector(0) > 0", {})
    prometheus.check(tmp_path)
