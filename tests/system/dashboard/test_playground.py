"""Browser tests for ``raftkv playground``: fault injection, stories, traces and cross-site protection."""

import re
import subprocess
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Page, expect

from raftkv.launcher import PROGRAM
from raftkv.playground.stories import STORIES
from raftkv.sim.explain.compare import ALGORITHMS, SCENARIOS, play_scenario
from raftkv.sim.world.story import encode_traces
from tools.harness.browser import (
    LAPTOP_WINDOW,
    click,
    expect_text,
    find_node_row,
    get_displayed_leader,
    playground,
)

pytestmark = pytest.mark.deep


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    with playground("--nodes=1") as started:
        yield started


def play(page: Page) -> None:
    page.get_by_label("Speed").select_option("50")
    click(page, "Play")
    expect_end(page)


def expect_end(page: Page) -> None:
    expect(page.locator(".story")).to_contain_text(re.compile("The end|can't continue"))
    assert "The end" in page.inner_text(".story")
    for name in ("Next", "Play"):
        expect(page.get_by_role("button", name=name, exact=True)).to_have_attribute("aria-disabled", "true")


def expect_text_and_scene_in_view(page: Page) -> None:
    """Check that all cards of a story or trace are entirely in the window, except the list of past steps."""
    hidden = page.locator("section").evaluate_all("""(cards) => cards.filter((card) => {
        const {top, bottom, right} = card.getBoundingClientRect();
        return top < 0 || bottom > innerHeight || right > innerWidth || card.scrollHeight > card.offsetHeight;
    }).map((card) => card.firstChild.textContent)""")
    past_steps = "Timeline" if "#lessons" in page.url else "So far"
    assert set(hidden) <= {past_steps}, page.inner_text(".story")


def cut_between_followers(page: Page, url: str) -> None:
    """Cut the link between the followers, so that the cluster can lose a follower but not the leader.

    Retry if the leader changes meanwhile, as it may on a busy machine.
    """
    while True:
        one, other = {"n1", "n2", "n3"} - {leader := get_displayed_leader(page)}
        cut = {"sources": [one], "targets": [other], "both_ways": True}
        page.request.post(url.replace("ui", "playground/cut"), data=cut)
        successor = page.locator(".node.leader .name").filter(has_not_text=leader)
        expect(page.get_by_text("the loss of 1 more follower").or_(successor).first).to_be_visible()
        if not successor.count():
            return
        page.request.post(url.replace("ui", "playground/repair"), data="{}")


def test_playground_shows_injected_faults_and_detects_missing_writes(
    page: Page, check_access: Callable[[], None]
) -> None:
    with playground("--nodes=3", "--consensus=mixed") as url:
        page.goto(url)
        expect(find_node_row(page, "n2")).to_contain_text("paxos")
        expect(find_node_row(page, "n3")).to_contain_text("zab")
        click(page, "Start writing")
        faults = {
            "Kill n1": "unreachable",
            "Pause n1": "unreachable",
            "Slow disk of n1": "slow",
            "Full disk of n1": "full",
            "Cut both ways": "lost n2, n3",
        }
        for fault, effect in faults.items():
            click(page, fault)
            expect(find_node_row(page, "n1")).to_contain_text(effect)
            click(page, "Repair everything")
            expect(find_node_row(page, "n1")).not_to_contain_text(effect)
            expect_text(page, "tolerates the loss of 1 node")
        cut_between_followers(page, url)
        click(page, "Repair everything")
        expect_text(page, "No link is cut.")
        click(page, "Cut one way")
        expect(find_node_row(page, "n2")).to_contain_text("lost n1")
        click(page, "Stop writing")
        expect_text(page, "The cluster has no node to spare")
        click(page, "Check for lost writes")
        expect_text(page, "acknowledged writes is missing")
        check_access()
        assert page.request.delete(
            f"http://127.0.0.1:{page.evaluate('+location.port + 2')}/v1/kv?prefix=load/&limit=100"
        ).ok
        click(page, "Check for lost writes")
        expect_text(page, "Acknowledged but missing")


@pytest.mark.parametrize("width", [390, 1280])
def test_clicked_node_offers_faults_that_move_no_button_and_repair_gives_no_advice(
    page: Page, width: int, check_access: Callable[[], None]
) -> None:
    def measure_buttons() -> list[list[float]]:
        return page.locator("main button").evaluate_all(
            "(buttons) => buttons.map((button) => button.getBoundingClientRect())"
            ".map(({x, y}) => [x, y + scrollY].map(Math.round))"
        )

    with playground("--nodes=3") as url:
        page.set_viewport_size({"width": width, "height": 800})
        page.goto(url)
        expect_text(page, "Healthy.")
        positions = measure_buttons()
        page.locator(".node", has_text="n1").click()
        page.get_by_role("dialog").get_by_label("Kill n1").click()
        page.locator(".node", has_text="n2").press("Enter")
        page.get_by_role("dialog").get_by_label("Kill n2").press("Enter")
        expect_text(page, "No quorum: 1 of 3")
        expect_text(page, "A pre-candidate has no leader")
        assert measure_buttons() == positions

        # The page keeps seeing no quorum, however quickly the nodes start.
        page.route("**/v1/overview*", lambda route: route.abort())
        click(page, "Repair everything")
        expect(page.locator("#health")).to_have_text(re.compile(r"^All faults are repaired.*on their own.$"))
        page.unroute_all(behavior="ignoreErrors")
        expect_text(page, "Healthy.")
        page.locator(".node", has_text="n3").press("Space")
        expect_text(page, "Faults of n3")
        check_access()


def read_state(page: Page, url: str) -> Any:
    return page.request.get(url.replace("ui", "playground/state")).json()


def test_check_without_a_quorum_drops_the_last_result_and_holds_up_no_control(page: Page) -> None:
    with playground("--nodes=3") as url:
        page.goto(url)
        click(page, "Check for lost writes")
        expect_text(page, "Last check: None of 0")
        for name in ("n1", "n2", "n3"):
            click(page, f"Pause {name}")
        expect(page.get_by_role("button", name="Resume")).to_have_count(3)
        click(page, "Check for lost writes")
        expect_text(page, "Reading the keys")
        assert "Last check" not in page.inner_text("body")
        click(page, "Resume n1")
        expect(page.get_by_label("Pause n1")).to_be_visible()
        # Had Resume waited for the check, there would be a result.
        assert read_state(page, url)["load"]["check"]["is_good"] is None
        expect_text(page, "Last check: The keys can't be read without a quorum")


def test_node_that_cannot_start_says_why(page: Page, url: str, check_access: Callable[[], None]) -> None:
    page.goto(url)
    expect_text(page, "Healthy.")
    click(page, "Kill n1")
    click(page, "Full disk of n1")
    expect(page.get_by_label("Full disk of n1")).to_have_attribute("aria-pressed", "true")
    assert read_state(page, url)["nodes"][0]["exit"] is None, "a killed node needs no explanation"
    click(page, "Start n1")
    reason = page.get_by_text("n1 couldn't start, because its disk was full")
    expect(reason).to_have_text([re.compile("Turn off Full, and start it again.$")] * 2)
    check_access()
    click(page, "Full disk of n1")
    click(page, "Start n1")
    expect_text(page, "Healthy.")
    expect(reason).to_have_count(0)


@pytest.mark.parametrize("name", STORIES)
def test_every_story_plays_to_completion_with_text_and_scene_in_view(
    page: Page, url: str, name: str, check_access: Callable[[], None]
) -> None:
    page.set_viewport_size(LAPTOP_WINDOW)
    with open_story(page, url, name):
        expect_text_and_scene_in_view(page)
        for step in range(2, STORIES[name].step_count + 1):
            advance(page, step)
            if (name, step) == ("moving_shard", 2):
                expect_text(page, "Group g2 has no leader that responds")
            if (name, step) == ("fencing", 2):
                expect(page.get_by_text("Solid arrow")).to_have_text("Solid arrow: the write is accepted.")
            if (name, step) == ("moving_shard", 5):
                expect_text(page, "g2128")
            if (name, step) == ("moving_shard", 6):
                expect(page.locator(".ring .key")).to_have_count(12)
                expect(page.locator(".moved")).to_have_count(0)
            expect_text_and_scene_in_view(page)
        expect_end(page)
        assert (
            len(page.request.post(url.replace("ui", "playground/next"), data="{}").json()["story"]["texts"])
            == STORIES[name].step_count
        )
        if name == "moving_shard":
            expect(page.locator(".key.moved.tone-3")).to_have_count(3)  # all to g4
            expect(page.locator(".key.moved")).to_have_count(3)
            expect(page.locator(".buckets .moved")).to_have_count(9)
            check_access()
        if name == "fencing":
            expect(page.get_by_role("img", name="report: by Bob, Bob: holder, Ada: awake")).to_be_visible()
            expect(page.locator(".link.bad")).to_have_count(1)
            expect_text(page, "Dotted arrow")
            expect(page.locator("h2")).to_have_text([STORIES[name].title, "Clients", "So far"])
            check_access()


@contextmanager
def open_story(page: Page, url: str, name: str) -> Iterator[None]:
    page.goto(f"{url}#stories")
    click(page, f"Begin: {STORIES[name].title}")
    try:
        expect_text(page, "Step 1 of")
        yield
    finally:
        click(page, "All stories")
        expect_text(page, "1 of 1 nodes up")


def advance(page: Page, *steps: int) -> None:
    for step in steps:
        click(page, "Next")
        expect_text(page, f"Step {step} of")


def test_stale_read_story_shows_value_on_each_node(page: Page, url: str) -> None:
    with open_story(page, url, "stale_read"):
        isolated = re.search(r"isolate (n\d)", page.inner_text(".story"))[1]
        copies = page.locator(".copies dd")
        expect(copies).to_have_text(["10"] * 3)
        advance(page, 2)
        expect(copies).to_have_text(["10" if node == isolated else "12" for node in ("n1", "n2", "n3")])
        advance(page, 3, 4, 5)
        expect(copies).to_have_text(["12"] * 3)


def click_in_playground_tab(page: Page, name: str) -> None:
    click(page, "Playground")
    with page.expect_response(lambda response: response.request.method == "POST"):
        click(page, name)
    click(page, "Stories")


def test_step_that_waits_holds_up_neither_repair_nor_leaving(page: Page, url: str) -> None:
    with open_story(page, url, "election"):
        advance(page, 2, 3)
        running = [node["name"] for node in read_state(page, url)["nodes"] if not node["killed"]]
        click_in_playground_tab(page, f"Pause {running[0]}")
        click(page, "Next")
        expect_text(page, "Step 3 of 5. Waiting for the nodes")
        click_in_playground_tab(page, "Repair everything")
        expect_text(page, "Step 4 of")
        for name in running:
            click_in_playground_tab(page, f"Pause {name}")
        click(page, "Next")
        expect_text(page, "Step 4 of 5. Waiting for the nodes")
    assert read_state(page, url)["story"] is None


def test_disturbed_story_says_what_happened_and_restarts(page: Page, url: str) -> None:
    page.set_viewport_size(LAPTOP_WINDOW)
    with open_story(page, url, "stale_read"):
        for control, cause in {
            "Kill {}": "{} was killed",
            "Repair everything": "{} is no longer isolated, so it could answer the read",
        }.items():
            isolated = re.search(r"isolate (n\d)", page.inner_text(".story"))[1]
            advance(page, 2, 3)
            click_in_playground_tab(page, control.format(isolated))
            if control == "Repair everything":
                expect(page.locator(".copies dd")).to_have_text(["12"] * 3)
                expect_text(page, "Healthy.")
            click(page, "Next")
            expect_text(page, f"can't continue: {cause.format(isolated)}. Your faults or repairs")
            expect_text_and_scene_in_view(page)
            click(page, "Restart the story")
            expect_text(page, "Step 1 of")
        assert not read_state(page, url)["story"]["is_disturbed"]


def test_next_and_repair_do_nothing_while_the_nodes_of_a_story_start(page: Page, url: str) -> None:
    page.goto(f"{url}#stories")
    # The page sends the commands, because only it is sure to be faster than the nodes.
    repair_status = page.evaluate(
        """async () => {
          const post = (name, body = "{}") => fetch(`/playground/${name}`, { method: "POST", body });
          const started = post("story", '{"name": "stale_read"}');
          while ((await (await fetch("/playground/state")).json()).run);
          const [, repair] = await Promise.all([post("next"), post("repair"), started]);
          return repair.status;
        }"""
    )
    state = read_state(page, url)
    assert (repair_status, len(state["story"]["texts"]), "failure" in state["story"]) == (400, 1, False)

    # A page that still shows the start doesn't ask for the step after the first.
    starting = state | {"at": 1e12, "story": state["story"] | {"texts": [], "is_busy": True}}
    page.route("**/playground/state", lambda route: route.fulfill(json=starting))
    expect_text(page, "Starting the nodes")
    expect(page.get_by_role("button", name="Next")).to_have_attribute("aria-disabled", "true")
    page.unroute_all(behavior="wait")
    assert page.request.post(url.replace("ui", "playground/reset"), data="{}").ok


@pytest.fixture(scope="module")
def comparisons(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A file with all traces of ``raftkv compare``."""
    path = tmp_path_factory.mktemp("traces") / "comparisons.json"
    traces = [
        play_scenario(scenario, algorithm) for scenario in SCENARIOS.values() for algorithm in ALGORITHMS
    ]
    path.write_text(encode_traces(traces))
    return path


def open_trace_file(page: Page, url: str, path: Path) -> None:
    page.goto(f"{url}#lessons")
    page.get_by_label("Open a file").set_input_files(path)


def test_trace_shows_caption_roles_and_terms(page: Page, url: str, comparisons: Path) -> None:
    open_trace_file(page, url, comparisons)
    page.get_by_role("combobox", name="Trace").select_option("killed-leader with Raft")
    expect(page.locator(".story")).to_contain_text("Then n1 is killed")
    nodes = page.locator(".node")
    expect(nodes).to_have_text(["n1leaderterm 1", "n2followerterm 1", "n3followerterm 1"])
    advance(page, 1, 2, 3, 4)
    expect(nodes).to_have_text(["n1down", "n2pre-candidateterm 1", "n3followerterm 1"])
    expect_text(page, "A pre-candidate has no leader")
    expect(page.locator(".log-row.stale .log-entry")).to_have_text(["1", "1"])
    advance(page, 5)
    expect(nodes.nth(1)).to_have_text("n2candidateterm 2")


def test_traces_show_broken_links_and_zab_votes(page: Page, url: str, comparisons: Path) -> None:
    open_trace_file(page, url, comparisons)
    select = page.get_by_role("combobox", name="Trace").select_option
    select("stale-hub with Raft")
    expect(page.locator(".link.bad")).to_have_count(6)  # between the four nodes other than the hub
    expect(page.locator(".legend")).to_have_text(re.compile(r"^Line: working link. Dotted: broken link. A "))
    select("killed-leader with Zab")
    advance(page, 1, 2, 3)
    expect(page.locator(".node").nth(1)).to_have_text("n2lookingterm 1votes for n2")


def test_every_trace_has_text_and_scene_in_view(page: Page, url: str, comparisons: Path) -> None:
    page.set_viewport_size(LAPTOP_WINDOW)
    open_trace_file(page, url, comparisons)
    expect_text(page, "Step 0 of")
    traces = page.get_by_role("combobox", name="Trace")
    for title in traces.locator("option").all_text_contents():
        traces.select_option(title)
        expect_text_and_scene_in_view(page)
        page.get_by_role("slider").press("End")
        expect_text_and_scene_in_view(page)


def test_trace_option_opens_file_from_older_release_first(page: Page) -> None:
    with playground("--nodes=1", f"--trace={Path(__file__).with_name('trace-0.4.0.json')}") as url:
        page.goto(url)
        expect_text(page, "Its file has no caption")
        assert get_displayed_leader(page) == "n1"
        play(page)
        assert get_displayed_leader(page) == "n2"


def test_trace_viewer_plays_recorded_traces_and_rejects_other_files(
    page: Page, url: str, tmp_path: Path, comparisons: Path, check_access: Callable[[], None]
) -> None:
    open_trace_file(page, url, comparisons)
    page.get_by_role("combobox", name="Trace").select_option("stale-hub with Paxos")
    play(page)
    assert get_displayed_leader(page) == "n3"
    check_access()
    click(page, "Back")
    click(page, "Next")
    expect_text(page, "The end.")
    click(page, "All lessons")
    page.get_by_label("Open a file").set_input_files(__file__)
    expect_text(page, "isn't a recorded trace")
    subprocess.run(
        [*PROGRAM, "simulate", "--seeds=1", "--from=3", f"--record={tmp_path / 'trace'}"], check=True
    )
    page.get_by_label("Open a file").set_input_files(tmp_path / "trace")
    expect_text(page, "Step 0 of")
    page.get_by_role("slider").press("End")
    expect_text(page, "The end.")


def test_controls_reject_repeated_json_field(page: Page, url: str) -> None:
    for path, body in {
        "load": b'{"is_on": true, "is_on": false}',
        "frame": b'{"algorithm": "raft", "nodes": 5, "nodes": 3, "actions": []}',
    }.items():
        response = page.request.post(url.replace("ui", f"playground/{path}"), data=body)
        assert (response.status, "occurs twice" in response.json()["detail"]) == (400, True)


def test_other_sites_can_link_to_dashboard_but_not_frame_or_post(page: Page, url: str) -> None:
    """Browsers treat localhost and 127.0.0.1 as different sites."""
    node = page.request.get(url.replace("ui", "playground/state")).json()["nodes"][0]["url"]
    for headers in (
        {"Origin": "http://localhost:1"},
        {"Host": "other.example"},
        {"Sec-Fetch-Site": "cross-site"},
    ):
        assert (
            page.request.post(url.replace("ui", "playground/repair"), data="{}", headers=headers).status
            == 403
        )
    page.goto(f"{node.replace('127.0.0.1', 'localhost')}/livez")
    page.set_content(
        f'<iframe src="{node}/ui"></iframe><iframe src="/ui"></iframe><a href="{node}/ui">link</a>'
    )
    assert not any("raftkv" in frame.title() for frame in page.frames[1:])
    click(page, "link")
    expect_text(page, "Leader n1")
