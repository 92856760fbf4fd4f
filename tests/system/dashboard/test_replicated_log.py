"""Browser tests for the replicated log and the sides of a partition, compared with the nodes' own status."""

import itertools
import math
import os
import re
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Literal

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
    expect(page.locator(".link")).to_have_count(1)  # from the new leader to its follower
    expect(page.locator(".side")).to_have_count(0)
    failover = rf"The failover took [\d.]+ m?s, counted from when n\d last heard from {old.name}"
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
    def respond_like_busy_node_without_terms(route: Route) -> None:
        response = route.fetch()
        overview = response.json()
        overview["term_starts"] = []
        index = 100 if overview["role"] == "leader" else 153
        indexes = dict.fromkeys(("commit_index", "last_applied", "last_index"), index)
        route.fulfill(response=response, json=overview | indexes)

    page.route("**/v1/overview*", respond_like_busy_node_without_terms)
    page.goto(f"{cluster.nodes[0].url}/ui")
    expect(page.locator(".log-entry.committed[data-index='153']")).to_have_text(["?"] * 3)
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


def draw_cluster(
    evaluate: Callable[..., Any], module: str, expression: str, nodes: list[dict[str, Any]], **state: Any
) -> Any:
    """Evaluate ``expression`` in a cluster of ``nodes``, which by default are healthy and follow n1."""
    healthy = {"state": "follower", "leader": "n1", "term": 1, "isUp": True, "votes": True}
    state["nodes"] = [healthy | {"silent": [], "unheard": []} | node for node in nodes]
    script = f"""import('/ui/model.js').then(({{cluster, connect}}) => {{
        connect([]);
        Object.assign(cluster, args[0]);
        cluster.leader = cluster.nodes[0];
        cluster.working = cluster.nodes.filter((node) => node.isUp);
        return {expression};
    }})"""
    return evaluate(module, script, state)


@pytest.mark.parametrize(
    ("n3", "links", "legend"),
    [
        pytest.param({}, ["good"] * 2, ["Arrow"], id="healthy"),
        pytest.param({"silent": ["n2"]}, ["bad", "good", "good"], ["Arrow", "Dotted"], id="broken link"),
        pytest.param({"leader": None}, ["good", "idle", "idle"], ["Arrow", "Line"], id="no leader"),
    ],
)
def test_diagram_omits_links_between_healthy_followers_and_explains_only_drawn_links(
    evaluate: Callable[..., Any], n3: dict[str, Any], links: list[str], legend: list[str]
) -> None:
    expression = """[
        [...module.clusterDiagram().querySelectorAll('.link')].map((link) => link.classList[1]).sort(),
        module.clusterDiagram().querySelector('.legend').textContent.match(/\\w+(?=:)/g),
    ]"""
    nodes = [{"name": "n1"}, {"name": "n2"}, {"name": "n3"} | n3]
    assert draw_cluster(evaluate, "cluster.js", expression, nodes) == [links, legend]


def test_banner_states_fault_tolerance_of_degraded_cluster(evaluate: Callable[..., Any]) -> None:
    nodes = [{"name": f"n{number}", "isUp": number < 5} for number in range(1, 6)]
    text = draw_cluster(
        evaluate, "health.js", "module.healthBanner().textContent", nodes, spareVoters=1, spareWriters=1
    )
    assert "4 of 5 nodes up. The cluster tolerates the loss of 1 more node." in text


@pytest.mark.parametrize(
    ("term", "last_index", "commit_index", "last_term_start", "summary"),
    [
        (2, 9, 8, [5, 2], "commit index 8, 1 pending"),
        # The follower has learned of a commit, but still has entries of the earlier term.
        (2, 9, 4, [1, 1], "commit index 4, 3 pending"),
        (3, 9, 3, [8, 3], "commit index 3, 4 pending"),
    ],
    ids=["polled later", "longer log of an earlier term", "later term"],
)
def test_leader_is_never_drawn_behind_a_follower_of_its_term(
    evaluate: Callable[..., Any],
    *,
    term: int,
    last_index: int,
    commit_index: int,
    last_term_start: list[int],
    summary: str,
) -> None:
    leader_log = {"lastIndex": 7, "commitIndex": 3, "termStarts": [[1, 1], [5, 2]]}
    follower_log = {
        "lastIndex": last_index,
        "commitIndex": commit_index,
        "termStarts": [[1, 1], last_term_start],
    }
    nodes = [
        {"name": "n1", "state": "leader", "role": "leader", "term": 2, "log": leader_log},
        {"name": "n2", "term": term, "log": follower_log},
    ]
    expression = """[...module.logCard().querySelectorAll(".log-row")].map((row) => [
        row.querySelector(".log-summary").textContent,
        +row.querySelector(".log-entries").lastChild.dataset.index,
    ])"""
    (leader_summary, _), (_, follower_last_index) = draw_cluster(evaluate, "cluster.js", expression, nodes)
    assert (leader_summary, follower_last_index) == (summary, last_index)


def test_node_table_says_when_history_begins(evaluate: Callable[..., Any]) -> None:
    expression = """module.nodeTable().querySelector('[data-head="History since"]').textContent"""
    nodes = [{"name": "n1", "archive": {"reach_ms": 13_500}}]
    assert draw_cluster(evaluate, "cluster.js", expression, nodes) == "13 seconds ago"


def show_logs(page: Page, node_url: str, *logs: dict[str, Any]) -> None:
    """Draw ``logs`` with the dashboard's styles, in the element ``#logs``."""
    page.goto(f"{node_url}/ui#keys")
    script = """async (logs) => {
        const {logDiagram} = await import('/ui/replication.js');
        const rows = logs.map((log, index) => ({name: `n${index}`, state: 'follower', log}));
        document.body.append(Object.assign(logDiagram(rows), {id: 'logs'}));
    }"""
    page.evaluate(script, list(logs))


@pytest.mark.parametrize(
    ("logs", "items"),
    [
        ([make_log(2, 2, [1, 1])], ["committed"]),
        ([make_log(2, 0, [1, 1])], ["pending"]),
        ([make_log(2, 2)], ["committed", "term unknown"]),
        ([make_log(2, 1, [1, 1]), make_log(2, 2, [1, 1], [2, 2])], ["committed", "pending", "conflicts"]),
    ],
)
def test_log_legend_explains_only_drawn_entries(
    page: Page, node_url: str, logs: list[dict[str, Any]], items: list[str]
) -> None:
    show_logs(page, node_url, *logs)
    visible_items = page.locator("#logs .log-legend > span:visible")
    expect(visible_items).to_have_count(len(items))
    expect(visible_items).to_contain_text(items)


@pytest.mark.parametrize("scheme", ["light", "dark"])
def test_term_colors_are_legible_and_differ_from_each_other_and_from_roles(
    page: Page, node_url: str, scheme: Literal["light", "dark"]
) -> None:
    def read_colors(*colors: str) -> list[list[float]]:
        """Return CSS colors as CIELAB coordinates."""
        script = """(colors) => colors.map((color) => {
            document.body.style.color = `lab(from ${color} l a b)`;
            return getComputedStyle(document.body).color.match(/-?[\\d.]+(e-\\d+)?/g).map(Number);
        })"""
        return page.evaluate(script, list(colors))

    page.emulate_media(color_scheme=scheme)
    show_logs(page, node_url, make_log(12, 12, *([term, term] for term in range(1, 13))))
    colors = page.locator("#logs .log-row .log-entry").evaluate_all(
        "(entries) => entries.map((entry) => getComputedStyle(entry).backgroundColor)"
    )
    assert len(set(colors[:4])) == 4
    terms = read_colors(*set(colors))
    card, *roles = read_colors(
        *(f"var(--{name})" for name in ("card", "green", "blue", "amber", "red", "violet"))
    )
    for one, other in [*itertools.combinations(terms, 2), *itertools.product(terms, roles)]:
        assert math.dist(one, other) > 20  # about 2 is just noticeable
    for term in terms:
        darker, lighter = sorted(((color[0] + 16) / 116) ** 3 for color in (term, card))  # luminance
        assert (lighter + 0.05) / (darker + 0.05) >= 4.5  # WCAG's minimum contrast for text


def test_catch_up_is_drawn_at_its_node_and_ends_in_timeline(page: Page, tmp_path: Path) -> None:
    options = ["--election-timeout-min=2s", "--election-timeout-max=3s", "--snapshot-margin-bytes=1KiB"]
    with LocalCluster(directory=tmp_path, options=[*options, "--snapshot-send-bytes-per-s=64KiB"]) as cluster:
        leader = cluster.leader()
        behind = next(node for node in cluster.nodes if node is not leader)
        page.goto(f"{leader.url}/ui")
        behind.kill()
        with Client(leader.url, timeout=DEADLINE_S) as client:
            for number in range(60):
                client.put(f"k{number}", os.urandom(10_000))
        assert page.request.post(f"{leader.url}/v1/snapshot").ok
        behind.start()
        expect(page.locator(".node.catching_up:has(.arc)")).to_contain_text(
            re.compile(rf"{behind.name}catching up.*snapshot [1-9]\d*%")
        )
        expect_text(page, "3 of 3 nodes up. The cluster has no node to spare.")
        expect(page.locator(".timeline")).to_contain_text(f"{behind.name} has caught up")
        expect_text(page, "tolerates the loss of 1 node")


def test_diagram_shows_entries_that_node_lacks(evaluate: Callable[..., Any]) -> None:
    nodes: list[dict[str, Any]] = [{"name": "n1"}, {"name": "n2", "catchUp": {"missing_entries": 1200}}]
    expression = "module.clusterDiagram().querySelector('.catching_up .fault').textContent"
    assert draw_cluster(evaluate, "cluster.js", expression, nodes) == "1,200 behind"
