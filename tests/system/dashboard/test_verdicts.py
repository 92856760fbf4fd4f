"""Gives the dashboard and ``diagnose`` the same reports of nodes in memory, and compares their verdicts."""

import re
from collections.abc import Iterator
from itertools import product
from typing import Any

import pytest
from playwright.sync_api import Page

from raftkv.protocol.diagnosis import Verdict, diagnose, parse_report
from tests.support.cluster import memory_process
from tests.support.cluster import operator as operator_fixtures
from tests.support.cluster.members import start_new_node
from tests.support.cluster.operator import Operator, StartCluster
from tests.support.server import in_memory
from tests.support.virtual_time import MemoryLoop
from tools.harness.cluster import HarnessNode

pytestmark = pytest.mark.usefixtures("empty_page")

processes_in_memory = memory_process.processes_in_memory
nodes_in_memory = in_memory.nodes_in_memory
start_cluster = operator_fixtures.start_cluster

# The responses to /v1/overview, by node URL.
Reports = dict[str, dict[str, Any]]

# Connects to the first node, and lets the page discover the others. A hidden page doesn't poll on its own.
READ_BANNER = """async (reports) => {
  Object.defineProperty(document, "hidden", { value: true });
  Date.now = () => 1_800_000_000_000;
  window.fetch = async (url) => {
    const report = reports[new URL(url).origin];
    if (!report) throw new TypeError("Failed to fetch");
    return { ok: true, headers: new Headers({ "Raftkv-Cluster": report.cluster_id }), json: () => report };
  };
  const { connect, nodeUrls, scheduleRedraw, subscribe } = await import("/model.js");
  const { assessHealth, healthBanner } = await import("/health.js");
  const redraw = (draws = 0) => new Promise((resolve) => {
    subscribe(undefined, () => draws++ && resolve());
    scheduleRedraw();
  });
  connect(Object.keys(reports).slice(0, 1));
  await redraw();
  await Array.fromAsync(nodeUrls());
  await redraw();
  return [assessHealth().verdict, healthBanner().textContent];
}"""
READ_SIDES = "import('/model.js').then(({ cluster }) => cluster.sides)"


@pytest.fixture
def loop() -> Iterator[MemoryLoop]:
    loop = MemoryLoop()
    yield loop
    loop.finish()


def fetch_reports(operator: Operator, *nodes: HarnessNode) -> Reports:
    operator.settle()
    running = [node for node in nodes or operator.nodes if node.alive]
    return {node.url: operator.request("GET", node, "/v1/overview").body for node in running}


def change(reports: Reports, *names: str, **fields: object) -> Reports:
    """Return a copy of ``reports`` with other values for the named nodes (default: all)."""
    return {
        url: report | fields if not names or report["node"] in names else report
        for url, report in reports.items()
    }


def compare(page: Page, reports: Reports, verdict: Verdict, survivor: str = "") -> str:
    """Assert that both implementations reach ``verdict`` and ``survivor``, and return the banner's text."""
    diagnosis = diagnose([parse_report(report) for report in reports.values()])
    assert (diagnosis.verdict, diagnosis.survivor) == (verdict, survivor), diagnosis.text
    page_verdict, text = page.evaluate(READ_BANNER, reports)
    assert (page_verdict, "".join(re.findall(r"recover from (\w+)", text))) == (verdict, survivor), text
    return str(text)


def test_degraded_cluster_with_learner(page: Page, start_cluster: StartCluster) -> None:
    operator = start_cluster(3)
    n1, n2, n3 = operator.nodes
    operator.must_run("transfer n1")
    learner = start_new_node(operator.cluster, "n4", n1)
    compare(page, fetch_reports(operator, learner), Verdict.NO_MEMBER_RESPONDS)
    operator.must_run(f"member add n4 {learner.peer_address} --learner")
    reports = fetch_reports(operator)
    compare(page, reports, Verdict.HEALTHY)
    compare(page, change(reports, log_stuck=True), Verdict.LOG_STUCK)
    compare(page, change(reports, role="pre_candidate", leader=None), Verdict.NO_LEADER)
    for names, verdict in (
        (["n4"], Verdict.MEMBER_BEHIND),
        (["n3", "n4"], Verdict.MEMBER_BEHIND),
        (["n2", "n3"], Verdict.WRITES_BLOCKED),
    ):
        compare(page, change(reports, *names, disk_full=True), verdict)
        compare(page, change(reports, catching_up={name: {"missing_entries": 9} for name in names}), verdict)

    operator.kill(n3)
    reports = fetch_reports(operator)
    assert re.search("Start or reconnect n3.*member replace", compare(page, reports, Verdict.MEMBER_DOWN))
    joint = change(reports, voters=["n1", "n2", "n4"], outgoing=["n1", "n2", "n3"])
    compare(page, joint, Verdict.MEMBER_DOWN)
    compare(page, change(joint, "n2", disk_full=True), Verdict.WRITES_BLOCKED)
    compare(page, change(joint, outgoing=["n1", "n3"]), Verdict.TOO_FEW_VOTERS)
    operator.kill(n2)
    assert "1 of these nodes: n2 and n3" in compare(page, fetch_reports(operator), Verdict.TOO_FEW_VOTERS)
    compare(page, {}, Verdict.NO_RESPONSE)


@pytest.mark.parametrize("size", [4, 5])
def test_broken_links(page: Page, start_cluster: StartCluster, size: int) -> None:
    operator = start_cluster(size, has_relays=True)
    operator.must_run("transfer n4")
    first_link, *other_links = product(operator.nodes[:2], operator.nodes[2:])
    operator.network.disconnect(*first_link)
    assert re.search("Broken links: n1.n3", compare(page, fetch_reports(operator), Verdict.LINKS_BROKEN))
    for link in other_links:
        operator.network.disconnect(*link)
    assert "Start" not in compare(page, fetch_reports(operator), Verdict.LINKS_BROKEN)
    compare(page, fetch_reports(operator, operator.nodes[0]), Verdict.TOO_FEW_VOTERS)


def test_lost_data(page: Page, start_cluster: StartCluster) -> None:
    operator = start_cluster(5)
    n1, n2, n3, n4, _ = operator.nodes
    operator.start_empty(n1, add_self=False)
    assert "outdated data on n1:" in compare(page, fetch_reports(operator), Verdict.MEMBER_OUTDATED)
    operator.start_empty(n2, n3)
    reports = fetch_reports(operator)
    assert not re.search("may be ahead|rejected by", compare(page, reports, Verdict.MAJORITY_LOST, "n4"))
    assert not page.evaluate(READ_SIDES)
    longer = change(reports, "n5", last_index=99)
    compare(page, longer, Verdict.MAJORITY_LOST, "n5")
    compare(page, change(longer, "n4", last_term=99), Verdict.MAJORITY_LOST, "n4")
    compare(page, change(reports, "n4", repairing=True), Verdict.MAJORITY_LOST, "n5")
    compare(page, change(reports, "n4", "n5", repairing=True), Verdict.MAJORITY_LOST)
    operator.kill(n4)
    assert "n4, which may be ahead" in compare(page, fetch_reports(operator), Verdict.MAJORITY_LOST, "n5")
    operator.kill(n1, n2)
    assert "nodes: n1, n2, and n4." in compare(page, fetch_reports(operator), Verdict.TOO_FEW_VOTERS)


def test_outdated_member(page: Page, start_cluster: StartCluster) -> None:
    operator = start_cluster(5)
    n1, *others = operator.nodes
    operator.kill(n1)
    operator.write("without-n1")
    for node in others:
        operator.start_empty(node)
        operator.wait_for_voters(node, *operator.cluster.others(node))
    operator.start(n1)
    text = compare(page, fetch_reports(operator, *others, n1), Verdict.MEMBER_OUTDATED)
    assert "outdated data on n1:" in text
    assert not re.search("rejected by|network|links|recover", text)
    assert "n1 is outdated" in compare(page, fetch_reports(operator, n1), Verdict.MEMBER_OUTDATED)
    operator.kill(*others[2:])
    compare(page, fetch_reports(operator, *others, n1), Verdict.TOO_FEW_VOTERS)
    operator.start_empty(*others[2:])
    compare(page, fetch_reports(operator, *others, n1), Verdict.MAJORITY_LOST, "n2")


def test_replaced_cluster(page: Page, start_cluster: StartCluster) -> None:
    operator = start_cluster(3)
    n1, n2, n3 = operator.nodes
    operator.kill(*operator.nodes)
    operator.recover(n3)
    operator.start(n1, n2)
    assert "n1 and n2 stopped serving" in compare(page, fetch_reports(operator, n1, n2), Verdict.REPLACED)
    assert not page.evaluate(READ_SIDES)
    reports = fetch_reports(operator)
    # An overview lacks this field, without which the clusters might be groups of one store.
    status = operator.request("GET", n3, "/v1/status").body
    reports = change(reports, "n3", previous_cluster_ids=status["previous_cluster_ids"])
    # The restarted nodes don't know the URL of n3, but a page that was open before the outage does.
    for peer in reports[n1.url]["peers"]:
        if peer["node"] == "n3":
            peer["url"] = n3.url
    assert "mistake, stop n3" in compare(page, reports, Verdict.TWO_CLUSTERS)
    unfenced = change(reports, "n1", "n2", role="follower")
    assert "in place of n3" in compare(page, unfenced, Verdict.TWO_CLUSTERS)


# Polls again, `ms` later, and gets other reports.
READ_LATER_VERDICT = """async ([reports, ms]) => {
  const now = Date.now() + ms;
  Date.now = () => now;
  window.fetch = async (url) => ({ ok: true, json: () => reports[new URL(url).origin] });
  const { pollAll, scheduleRedraw, subscribe } = await import("/model.js");
  const { assessHealth } = await import("/health.js");
  pollAll();
  let draws = 0;
  await new Promise((resolve) => (subscribe(undefined, () => draws++ && resolve()), scheduleRedraw()));
  return assessHealth().verdict;
}"""


def test_reports_from_before_and_after_a_transfer_raise_no_alarm_unless_that_lasts(
    page: Page, start_cluster: StartCluster
) -> None:
    operator = start_cluster(3)
    operator.must_run("transfer n1")
    before = fetch_reports(operator)
    operator.must_run("transfer n2")
    after = fetch_reports(operator)
    for choices in product((before, after), repeat=3):
        mixed = {url: reports[url] for url, reports in zip(before, choices, strict=True)}
        compare(page, before, Verdict.HEALTHY)
        assert page.evaluate(READ_LATER_VERDICT, [mixed, 500]) == Verdict.HEALTHY
        is_mixed = mixed not in (before, after)
        assert (page.evaluate(READ_LATER_VERDICT, [mixed, 4000]) != Verdict.HEALTHY) == is_mixed
