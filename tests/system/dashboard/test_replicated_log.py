"""Browser tests for the replicated log and the sides of a partition, compared with the nodes' own status."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from playwright.sync_api import Locator, Page, Route, expect

from raftkv import Client
from raftkv.testing import LocalCluster
from tools.harness.browser import expect_text, find_node_row, playground
from tools.harness.waiting import DEADLINE_S, block_until

pytestmark = pytest.mark.deep


def find_log_row(page: Page, node: str) -> Locator:
    return page.locator(f".log-row[data-subject={node}]")


def read_entries(page: Page, node: str) -> dict[int, tuple[str, bool]]:
    """Return the label of each displayed entry, and whether it is solid, by index."""
    script = "(boxes) => boxes.map((box) => [+box.dataset.index, box.textContent, box.matches('.committed')])"
    boxes = find_log_row(page, node).locator(".log-entry").evaluate_all(script)
    return {index: (label, is_solid) for index, label, is_solid in boxes}


def fetch_status(page: Page, url: str) -> dict[str, Any]:
    return page.request.get(f"{url}/v1/status").json()


def expect_rows_to_converge(page: Page, urls: dict[str, str]) -> None:
    """Wait until the nodes' rows are equal, and end with each node's last entry, committed in its term."""

    def have_converged() -> bool:
        first, *others = (read_entries(page, name) for name in urls)
        statuses = [fetch_status(page, url) for url in urls.values()]
        last_entries = {(status["last_index"], (str(status["term"]), True)) for status in statuses}
        return all(row == first for row in others) and last_entries == {max(first.items(), default=None)}

    block_until(have_converged, "the rows to match the nodes")


def write_more_than_fits(urls: dict[str, str]) -> None:
    with Client(list(urls.values()), timeout=DEADLINE_S) as client:
        for number in range(30):
            client.put("counter", str(number))


def test_killed_leader_causes_timed_failover_keeps_dimmed_row_and_catches_up(
    page: Page, cluster: LocalCluster
) -> None:
    urls = {node.name: node.url for node in cluster.nodes}
    page.goto(f"{urls['n1']}/ui")
    expect_rows_to_converge(page, urls)
    old = cluster.leader()
    old.kill()
    expect(find_log_row(page, old.name)).to_have_class(re.compile("stale"))
    last_index, last_entry = max(read_entries(page, old.name).items())
    assert last_entry[0].isdigit()

    survivors = {name: url for name, url in urls.items() if name != old.name}
    write_more_than_fits(survivors)
    expect_rows_to_converge(page, survivors)
    assert max(read_entries(page, old.name).items()) == (last_index, last_entry)
    expect(page.locator(".link")).to_have_count(2)  # only between the survivors
    expect(page.locator(".side")).to_have_count(0)
    failover = rf"The failover took at most [\d.]+ m?s, counted from when n\d last heard from {old.name}"
    expect(page.locator(".timeline")).to_contain_text(re.compile(failover))

    old.start()
    expect(page.locator(".log-row.stale")).to_have_count(0)
    expect_rows_to_converge(page, urls)


def test_partition_shows_sides_and_conflicting_entry_until_repair(
    page: Page, check_access: Callable[[], None]
) -> None:
    def isolate_leader_with_uncommitted_entry() -> dict[str, Any] | None:
        """Return the leader's status, or None if it stepped down before the write arrived."""
        page.request.post(url.replace("ui", "playground/repair"), data="{}")
        expect_rows_to_converge(page, urls)
        leader = block_until(lambda: fetch_status(page, urls["n1"])["leader"])
        cut = {"sources": [leader], "targets": list(urls), "both_ways": True}
        page.request.post(url.replace("ui", "playground/cut"), data=cut)
        last_index = fetch_status(page, urls[leader])["last_index"]
        assert not page.request.put(f"{urls[leader]}/v1/kv/lost", data="x").ok
        status = fetch_status(page, urls[leader])
        return status if status["last_index"] > last_index else None

    with playground("--nodes=3") as url:
        nodes = page.request.get(url.replace("ui", "playground/state")).json()["nodes"]
        urls = {node["name"]: node["url"] for node in nodes}
        page.goto(f"{urls['n1']}/ui")
        old = block_until(isolate_leader_with_uncommitted_entry)
        majority = {name: url for name, url in urls.items() if name != old["node"]}
        write_more_than_fits(majority)

        # The playground knows which links it has cut. The plain dashboard has to infer that.
        for page_url in (url, f"{urls['n1']}/ui"):
            page.goto(page_url)
            expect_rows_to_converge(page, majority)
            expect(page.locator(".side")).to_have_text(["No majority1 of 3 voters", "Majority2 of 3 voters"])
            expect_text(page, f"{' and '.join(majority)} has the majority")
            expect(page.locator(".link.bad")).to_have_count(0)
            expect(find_log_row(page, old["node"])).to_contain_text(f"{old['last_index']} will be replaced")
            assert read_entries(page, old["node"])[old["last_index"]] == (str(old["term"]), False)
        check_access()
        discard = f"{old['node']} discarded its uncommitted entry {old['last_index']}"
        expect(page.locator(".timeline")).not_to_contain_text(discard)

        page.request.post(url.replace("ui", "playground/repair"), data="{}")
        expect_rows_to_converge(page, urls)
        expect(page.locator(".side, .log-row .conflict")).to_have_count(0)
        expect(page.locator(".timeline")).to_contain_text(discard)
        page.reload()
        expect(page.locator(".timeline")).to_contain_text(discard)


def test_nodes_without_terms_get_rows_and_leader_never_lags(page: Page, cluster: LocalCluster) -> None:
    def respond_like_busy_old_release(route: Route) -> None:
        response = route.fetch()
        overview = response.json()
        del overview["term_starts"]
        index = 100 if overview["role"] == "leader" else 153
        indexes = dict.fromkeys(("commit_index", "last_applied", "last_index"), index)
        route.fulfill(response=response, json=overview | indexes)

    page.route("**/v1/overview*", respond_like_busy_old_release)
    page.goto(f"{cluster.nodes[0].url}/ui")
    expect(page.locator(".log-entry.committed[data-index='100']")).to_have_text(["?"] * 3)
    expect(find_node_row(page, cluster.leader().name).locator("[data-head=Lag]")).to_have_text("0")
    page.unroute_all(behavior="ignoreErrors")


# -- states that are hard to produce with real nodes ---------------------------------------------------------


@pytest.fixture(scope="module")
def node_url() -> Iterator[str]:
    with LocalCluster(nodes=1) as cluster:
        yield cluster.nodes[0].url


@pytest.fixture
def evaluate(page: Page, node_url: str) -> Callable[..., Any]:
    """Return a function that evaluates an expression of ``module`` (one of the page's) and ``args``."""
    page.goto(f"{node_url}/livez")
    return lambda name, expression, *args: page.evaluate(
        f"(args) => import('{node_url}/ui/{name}').then((module) => {expression})", list(args)
    )


def make_log(last_index: int, commit_index: int, *term_starts: list[int]) -> dict[str, Any]:
    return {"lastIndex": last_index, "commitIndex": commit_index, "termStarts": list(term_starts)}


@pytest.mark.parametrize(
    ("other", "conflict"),
    [
        pytest.param(make_log(900, 900, [1, 1], [6, 3], [7, 4]), 7, id="later term is committed"),
        pytest.param(make_log(9, 9, [1, 1], [6, 2], [9, 4]), 6, id="earlier term is committed"),
        pytest.param(make_log(9, 5, [1, 1], [6, 4]), None, id="other entry is uncommitted"),
        pytest.param(make_log(900, 900, [800, 4]), None, id="other entry is compacted"),
        pytest.param(make_log(9, 9, [1, 1], [6, 3], [9, 4]), None, id="only behind"),
        pytest.param(make_log(9, 9), None, id="no terms"),
    ],
)
def test_only_committed_entry_proves_conflict(
    evaluate: Callable[..., Any], other: dict[str, Any], conflict: int | None
) -> None:
    log = make_log(8, 5, [1, 1], [6, 3])
    assert evaluate("log.js", "module.findConflict(args[0], args)", log, other) == conflict


def test_page_remembers_compacted_terms_only_if_logs_share_term(evaluate: Callable[..., Any]) -> None:
    previous = make_log(9, 5, [1, 1], [6, 2])
    for reported, known in (([[80, 2]], [[1, 1], [6, 2]]), ([[80, 3]], [[80, 3]])):
        assert (
            evaluate("log.js", "module.parseLog(...args).termStarts", {"term_starts": reported}, previous)
            == known
        )


def test_conflict_stays_visible_among_nine_different_logs(evaluate: Callable[..., Any]) -> None:
    ahead = [make_log(index, index, [1, 1], [6, 2], [500, 3]) for index in range(1000, 9000, 1000)]
    columns = evaluate("log.js", "module.chooseColumns(args, 12)", make_log(99, 5, [1, 1]), *ahead)
    assert len(columns) == 12
    assert {6, 8000} <= {column["first"] for column in columns if column["first"] == column["last"]}


@pytest.mark.parametrize(
    ("links", "voter_sets", "sides"),
    [
        pytest.param("ab bc cd", ["abcd"], {}, id="partial and one-way"),
        pytest.param("ab cd", ["abcd"], {"ab": False, "cd": False}, id="halves"),
        pytest.param("ab cd", ["abc"], {"ab": True, "cd": False}, id="learner"),
        pytest.param("ab cd", ["abc", "bcd"], {"ab": False, "cd": False}, id="joint"),
    ],
)
def test_majority_side_needs_most_of_each_voter_set(
    evaluate: Callable[..., Any], links: str, voter_sets: list[str], sides: dict[str, bool]
) -> None:
    expression = "module.findSides([...'acdb'], (from, to) => args[0].includes(from + to), args[1])"
    found = evaluate("partition.js", expression, links, [list(voters) for voters in voter_sets])
    assert {"".join(side["names"]): side["hasMajority"] for side in found} == sides


def test_link_that_no_reachable_node_reports_is_not_assumed_broken(page: Page, cluster: LocalCluster) -> None:
    """n1 hears only x, and the others hear only y. The page can't know whether x and y hear each other."""

    def respond(route: Route) -> None:
        response = route.fetch()
        overview = response.json()
        silent = [peer | {"connected": False, "age_ms": 60_000} for peer in overview["peers"]]
        name = "x" if overview["node"] == "n1" else "y"
        heard = silent[0] | {"node": name, "url": None, "connected": True, "age_ms": 0, "role": "follower"}
        fields = {"members": ["n1", "n2", "n3", "x", "y"], "peers": [*silent, heard]}
        route.fulfill(response=response, json=overview | fields)

    page.route("**/v1/overview*", respond)
    page.goto(f"{cluster.nodes[0].url}/ui")
    expect(page.locator(".log-row:not(.stale)")).to_have_count(5)
    assert page.locator(".side").count() == 0
    page.unroute_all(behavior="ignoreErrors")


def test_new_member_does_not_inherit_row_of_removed_namesake(page: Page, cluster: LocalCluster) -> None:
    page.goto(f"{cluster.nodes[0].url}/ui")
    expect_rows_to_converge(page, {node.name: node.url for node in cluster.nodes})
    cluster.nodes[2].kill()
    fields = {"members": ["n1", "n2"], "commit_index": 100, "peers": []}
    for node in cluster.nodes[:2]:
        page.route(
            f"{node.url}/v1/overview*", lambda route: route.fulfill(json=route.fetch().json() | fields)
        )
    expect(find_log_row(page, "n3")).to_have_count(0)
    fields["members"] = ["n1", "n2", "n3"]
    expect(find_log_row(page, "n3")).to_contain_text("log unknown")
    page.unroute_all(behavior="ignoreErrors")


@pytest.mark.parametrize(
    ("condition", "silent_group", "repair_age_s", "text"),
    [
        ("n1/disk_full", "g1", 0, "recovering"),
        ("n1/alarm", "g1", 0, "The warning"),
        ("n1/disk_slow", "g2", 0, "Group g2 has no leader"),
        ("n1/disk_slow", "g1", 61, "The warning"),
    ],
)
def test_repair_hides_only_problems_that_injected_faults_explain(
    evaluate: Callable[..., Any], condition: str, silent_group: str, repair_age_s: int, text: str
) -> None:
    node = {"name": "n1", "isUp": True, "votes": True, "warnings": {condition: "The warning"}}
    state = {"nodes": [node], "sides": [], "spareVoters": -1, "group": "g1", "silentGroups": [silent_group]}
    expression = """import('/ui/model.js').then(({cluster, connect}) => {
        connect([]);
        Object.assign(cluster, args[0], {faults: {repairedAt: Date.now() - 1000 * args[1]}});
        return module.healthBanner().textContent;
    })"""
    assert text in evaluate("health.js", expression, state, repair_age_s)


def test_playground_shows_only_its_own_nodes_as_starting(evaluate: Callable[..., Any]) -> None:
    nodes = [{"name": name, "state": "unreachable"} for name in ("own", "added")]
    expression = """import('/ui/model.js').then(({cluster, connect}) => {
        connect([]);
        Object.assign(cluster, {nodes: args, faults: {states: {own: false}}});
        return [...module.logCard().querySelectorAll('.log-role')].map((role) => role.textContent);
    })"""
    assert evaluate("cluster.js", expression, *nodes) == ["starting", "unreachable"]
