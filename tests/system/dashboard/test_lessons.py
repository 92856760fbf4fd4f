"""Browser tests for the playground's lessons, and for runs that the student drives."""

import re
import time
from collections.abc import Callable, Iterator

import pytest
from playwright.sync_api import Locator, Page, ViewportSize, expect

from raftkv.sim.explain.lessons import LESSONS
from tools.harness.browser import LAPTOP_WINDOW, click, expect_text, get_displayed_leader, playground

pytestmark = pytest.mark.deep

NARROW_WINDOW = ViewportSize(width=1000, height=800)

FIND_CLIPPED = """() => [...document.querySelectorAll(".run :is(section, button, .story, .step, .log-entry)")]
    .filter((element) => !element.closest(".pending") && (
        element.getBoundingClientRect().bottom > innerHeight
        || element.scrollHeight > element.offsetHeight + 1
        || element.scrollWidth > element.offsetWidth + 1))
    .map((element) => element.textContent)"""


@pytest.fixture(scope="module")
def url() -> Iterator[str]:
    with playground("--nodes=1") as started:
        yield started


def expect_step(page: Page, number: int) -> None:
    expect(page.locator(".step small")).to_have_text(re.compile(rf"^Step {number}\b" if number else "^Start"))


def play_until_idle(page: Page) -> None:
    page.get_by_label("Speed").select_option("50")
    expect(page.get_by_role("button", name="Play", exact=True)).not_to_have_attribute("aria-disabled", "true")
    click(page, "Play")
    expect_text(page, "Nothing more happens by itself")
    expect(page.get_by_role("button", name="Play", exact=True)).to_be_visible()


def open_step(page: Page, url: str, name: str, number: int) -> None:
    actions = [action for part in LESSONS[name].runs["raft"] for action in part.actions]
    page.goto(f"{url}#lessons?lesson={name}&actions={'.'.join(actions[:number])}")
    expect_step(page, number)


def find_entries(page: Page, node: str) -> Locator:
    return page.locator(f".run-node[data-subject={node}] .log-entry")


@pytest.mark.parametrize("window", [LAPTOP_WINDOW, NARROW_WINDOW], ids=["laptop", "narrow"])
@pytest.mark.parametrize(
    ("name", "algorithm"),
    [(name, algorithm) for name, lesson in LESSONS.items() for algorithm in lesson.runs],
)
def test_every_step_of_a_lesson_fits_the_window_and_needs_only_the_keyboard(
    page: Page, url: str, *, name: str, algorithm: str, window: ViewportSize, check_access: Callable[[], None]
) -> None:
    page.set_viewport_size(window)
    page.goto(f"{url}#lessons?lesson={name}&algorithm={algorithm}")
    step = 0
    for part in LESSONS[name].runs[algorithm]:
        for _ in part.actions or [None]:
            expect_step(page, step)
            expect(page.locator(".story > p")).to_contain_text(part.text)
            assert not page.evaluate(FIND_CLIPPED), step
            if part.actions:
                page.keyboard.press("Enter")
                step += 1
    if window == LAPTOP_WINDOW:  # it sets its own window
        check_access()


def test_student_makes_an_unacknowledged_write_vanish_two_clicks_from_the_start(
    page: Page, url: str, check_access: Callable[[], None]
) -> None:
    page.goto(url)
    click(page, "Lessons")
    expect_text(page, "Your own run")
    check_access()
    click(page, "1. One write")
    expect_step(page, 0)
    for _ in range(5):
        click(page, "Next part")
    expect_text(page, "Your turn")
    expect(page.locator(".clients")).to_have_text("Client with x=1 at n1 answered: OK")
    click(page, "Write at n1")
    expect(find_entries(page, "n1").last).to_have_accessible_name("Entry 3: x=2, term 1, only in memory")
    expect(page.locator(".pending code").first).to_contain_text(
        "prev_log_index=2 prev_log_term=1 entries=[x=2]"
    )
    expect(page.locator(".envelope")).to_have_count(2)
    check_access()
    click(page, "Finish 3: Disk write of n1")
    expect(find_entries(page, "n1").last).to_have_accessible_name("Entry 3: x=2, term 1, on disk")
    for follower in ("n2", "n3"):
        click(page, f"Drop 1: n1 → {follower} AppendEntries")
    click(page, "Kill n1")
    expect_text(page, "outcome unknown")
    play_until_idle(page)
    click(page, "Restart n1")
    expect_text(page, "n1 restarts")
    play_until_idle(page)
    expect(find_entries(page, "n1")).to_have_text(["no-opterm 1", "x=1term 1", "no-opterm 2"])
    expect(page.locator(".clients li").last).to_contain_text("in no log")
    expect_text(page, "Your turn")
    click(page, "Go on to lesson 2: A split vote")
    expect_text(page, "A follower expects heartbeats")


@pytest.mark.parametrize("window", [LAPTOP_WINDOW, NARROW_WINDOW], ids=["laptop", "narrow"])
def test_all_actions_work_by_keyboard_and_the_url_reproduces_the_run(
    page: Page, url: str, window: ViewportSize
) -> None:
    page.set_viewport_size(window)
    page.goto(f"{url}#lessons?algorithm=paxos&nodes=5")
    steps = [
        ("Write at n1", "n1 appends the client's write x=1"),
        ("Deliver 2: n1 → n3 AppendEntries", "n3 appends entry 2 (x=1)"),
        ("Drop 1: n1 → n2 AppendEntries", "The network loses n1's AppendEntries to n2"),
        ("Cut n1–n4", "loses all messages"),
        ("Cut n1–n4", "works again"),
        ("Finish 3: Disk write of n3", "n3 has entry 2 (x=1) on disk"),
        ("Kill n1", "n1 is killed"),
        ("let the timer of n2 expire", "n2 has heard from no leader"),
        ("Restart n1", "n1 restarts"),
    ]
    scenes = []
    for name, sentence in steps:
        page.get_by_role("button", name=name).press("Enter")
        expect(page.locator(".step")).to_contain_text(sentence)
        assert page.evaluate("document.activeElement.tagName") == "BUTTON"
        assert not page.evaluate(FIND_CLIPPED)
        scenes.append(page.inner_text(".run"))
    expect(page).to_have_url(re.compile("restart-n1$"))
    page.reload()
    for number in range(len(steps), 0, -1):
        expect_step(page, number)
        assert page.inner_text(".run") == scenes[number - 1]
        page.get_by_role("button", name="Back").press("Enter")


def test_student_can_leave_a_lesson_return_to_it_and_switch_the_algorithm(page: Page, url: str) -> None:
    page.goto(f"{url}#lessons?lesson=algorithms")
    click(page, "Kill n3")
    expect_text(page, "You have left the lesson")
    click(page, "Back")
    expect_text(page, "n2's timer expires first")
    for algorithm, leader in (("Paxos", "n2"), ("Paxos", "n2"), ("Zab", "n3")):
        click(page, algorithm)
        expect_step(page, 0)
        play_until_idle(page)
        assert get_displayed_leader(page) == leader
        expect(page).to_have_url(re.compile(r"kill-n1\.timer-n2"))
    click(page, "All lessons")
    expect_text(page, "Your own run")


def test_student_who_does_by_hand_what_next_would_do_stays_in_the_lesson(page: Page, url: str) -> None:
    open_step(page, url, "election", 13)
    page.get_by_role("button", name="let the timer of n2 expire").press("Enter")
    for number in range(14, 23):
        expect(page.locator(".step small")).to_have_text(f"Step {number} of 26")
        page.locator(".pending button").first.press("Enter")
    expect_step(page, 23)
    # Next would deliver this heartbeat without a step of its own.
    click(page, "Deliver 1: n3 → n2 HeartbeatReply")
    expect(page.locator(".step")).to_contain_text("n2 notes that n3 still follows it")
    expect(page).to_have_url(re.compile("skip$"))
    page.reload()
    expect(page.locator(".step small")).to_have_text("Step 23 of 26")
    click(page, "Finish 1: Disk write of n3")
    expect(page.locator(".step small")).to_have_text("Step 24 of 26")
    expect_text(page, "n2 has won term 3")


def test_student_who_delivers_in_another_order_leaves_the_lesson(page: Page, url: str) -> None:
    open_step(page, url, "write", 1)
    click(page, "Deliver 2: n1 → n3 AppendEntries")
    expect_text(page, "You have left the lesson")
    expect(page.locator(".step small")).to_have_text("Step 2")


def test_failed_request_pauses_the_lesson_and_next_tries_again(page: Page, url: str) -> None:
    page.route("**/playground/frame", lambda route: route.abort(), times=1)
    page.goto(f"{url}#lessons?lesson=write")
    expect(page.get_by_role("alert")).to_contain_text("doesn't respond")
    click(page, "Next")
    expect_step(page, 0)
    for number, control in enumerate(("Next", "Play"), 1):
        page.route("**/playground/frame", lambda route: route.abort(), times=1)
        click(page, control)
        expect(page.get_by_role("alert")).to_contain_text("doesn't respond")
        expect(page.get_by_role("button", name="Play", exact=True)).to_be_enabled()
        click(page, "Next")
        expect(page.locator(".step small")).to_have_text(f"Step {number} of 10")
        expect(page.get_by_role("alert")).to_be_empty()


def test_disk_is_drawn_where_it_differs_from_memory(
    page: Page, url: str, check_access: Callable[[], None]
) -> None:
    open_step(page, url, "figure-8", 47)
    expect(page.locator(".run-vote small")).to_have_text(["disk: term 3, vote n1"])
    check_access()
    click(page, "Next")
    expect(page.locator(".run-vote small")).to_have_count(0)
    for number, node, stored in ((54, "n2", ["x=1term 1"]), (67, "n1", ["x=1term 1", "no-opterm 3"])):
        open_step(page, url, "figure-8", number)
        expect(page.locator(".run-disk")).to_contain_text(f"Still on {node}'s disk")
        expect(page.locator(".run-disk .log-entry")).to_have_text(["no-opterm 1", *stored])
        expect(page.locator(".clients")).not_to_contain_text("in no log")
        check_access()
        click(page, "Next")
        expect(page.locator(".run-disk")).to_have_count(0)
    expect(page.locator(".clients")).to_contain_text("in no log")


def test_link_works_in_the_moment_in_which_a_step_is_saved_in_the_url(page: Page, url: str) -> None:
    open_step(page, url, "write", 1)
    page.evaluate("""() => {
        const original = setTimeout;
        window.setTimeout = (callback, ms) => {
            if (callback.name !== "saveInUrl") return original(callback, ms);
            window.setTimeout = original;
            location.hash = "lessons?lesson=election";
            callback();
        };
    }""")
    click(page, "Next")
    expect_text(page, "A follower expects heartbeats")


@pytest.mark.parametrize(("gap_s", "actions"), [(0.15, "kill-n1"), (1, "kill-n1.restart-n1")])
def test_second_click_on_kill_restarts_the_node_only_after_a_pause(
    page: Page, url: str, gap_s: float, actions: str
) -> None:
    open_step(page, url, "write", 0)
    devtools = page.context.new_cdp_session(page)
    box = page.get_by_label("Kill n1").bounding_box()
    assert box is not None
    mouse = {"x": box["x"] + 10, "y": box["y"] + 10, "button": "left", "clickCount": 1}
    # The events carry their times, so the gap is exact however busy the machine is.
    started_at = time.time()
    for at, label in ((started_at, "Kill n1"), (started_at + gap_s, "Restart n1")):
        expect(page.get_by_label(label)).to_be_visible()
        for kind in ("mousePressed", "mouseReleased"):
            devtools.send("Input.dispatchMouseEvent", {**mouse, "type": kind, "timestamp": at})
    click(page, "Kill n2")
    expect(page).to_have_url(re.compile("kill-n2$"))
    assert page.url.endswith(f"actions={actions}.kill-n2")


def test_next_stays_under_the_pointer_when_a_disk_is_drawn(page: Page, url: str) -> None:
    page.set_viewport_size(NARROW_WINDOW)
    open_step(page, url, "figure-8", 53)
    next_button = page.get_by_role("button", name="Next", exact=True)
    position = next_button.bounding_box()
    next_button.click()
    expect(page.locator(".run-disk")).to_be_visible()
    assert next_button.bounding_box() == position


def test_paragraph_is_not_shown_after_its_lesson_or_before_it(page: Page, url: str) -> None:
    open_step(page, url, "partition", 37)
    paragraph = page.locator(".story > p")
    expect(paragraph).to_contain_text("All logs are equal")
    expect(paragraph.get_by_role("link")).to_have_text("Go on to lesson 4: Figure 8")
    click(page, "Write at n3")
    expect(paragraph).to_contain_text("The lesson is over")

    page.goto(f"{url}#lessons?lesson=algorithms")
    expect(paragraph).to_contain_text("x=1 is committed")
    expect(page.get_by_role("button", name="Back")).to_be_disabled()
    page.get_by_role("button", name="Back").press("Enter")
    click(page, "Next")
    expect_step(page, 1)
    page.goto(f"{url}#lessons?lesson=algorithms&actions=write-n1")
    expect(paragraph).to_contain_text("act yourself")


@pytest.mark.parametrize(
    ("query", "message"),
    [
        ("algorithm=raft&nodes=3&actions=write-n2", "Action 1 of this run, 'write-n2', is invalid"),
        (f"algorithm=raft&nodes=3&actions={'next.' * 1001}", "at most 1,000 actions"),
        ("algorithm=raft&nodes=many", "This isn't a run"),
        ("lesson=sums", "There is no such lesson"),
        ("trace=1", "There is no recorded trace"),
    ],
    ids=["action", "length", "nodes", "lesson", "trace"],
)
def test_invalid_url_gets_a_clear_error(page: Page, url: str, query: str, message: str) -> None:
    page.goto(f"{url}#lessons?{query}")
    expect(page.get_by_role("alert")).to_contain_text(message)


def test_quick_second_drop_loses_the_message_that_moved_under_the_pointer(page: Page, url: str) -> None:
    page.goto(f"{url}#lessons?algorithm=raft&nodes=3&actions=write-n1")
    page.get_by_label("Drop 1: n1 → n2").click()
    expect_step(page, 2)
    page.get_by_label("Drop 1: n1 → n3").hover()
    # The count makes these clicks quick ones, however busy the machine is.
    page.mouse.down(click_count=2)
    page.mouse.up(click_count=2)
    expect_step(page, 3)
    # Another kind of button isn't what the student meant.
    page.get_by_label("Finish 1").hover()
    page.mouse.down(click_count=3)
    page.mouse.up(click_count=3)
    click(page, "Kill n2")
    expect(page).to_have_url(re.compile(r"drop-n1-n3-AppendEntries\.kill-n2$"))


def test_drops_before_a_redraw_lose_the_messages_that_were_clicked(page: Page, url: str) -> None:
    page.goto(f"{url}#lessons?algorithm=raft&nodes=3&actions=write-n1.write-n1.write-n1")
    messages = page.locator(".pending li", has_text="n1 → n2")
    expect(messages).to_have_count(3)
    messages.get_by_text("Drop").evaluate_all("([first, second]) => (first.click(), second.click())")
    expect_step(page, 5)
    expect(messages).to_contain_text(["x=3"])


FIND_HIDDEN_ON_PHONE = """() => {
  const { top } = document.querySelector(".step").getBoundingClientRect();
  return [...document.querySelectorAll(".run-node")]
    .filter((row) => row.getBoundingClientRect().top < 0 || row.getBoundingClientRect().bottom > top)
    .map((row) => row.textContent);
}"""
READ_COLUMN_STARTS = """() => [...document.querySelectorAll(".run-node")]
    .map((row) => [...row.children].slice(0, 5).map((cell) => cell.offsetLeft))"""


@pytest.mark.parametrize("name", list(LESSONS))
def test_phone_shows_the_logs_with_next_which_stays_in_place(page: Page, url: str, name: str) -> None:
    page.set_viewport_size({"width": 390, "height": 720})
    page.goto(f"{url}#lessons?lesson={name}")
    expect_step(page, 0)
    next_button = page.get_by_role("button", name="Next", exact=True)
    expect(next_button).to_be_in_viewport(ratio=1)
    place = next_button.bounding_box()
    headings, *rows = page.evaluate(READ_COLUMN_STARTS)
    assert all(row == headings for row in rows)
    for step in range(sum(len(part.actions) for part in LESSONS[name].runs["raft"])):
        page.keyboard.press("Enter")
        expect_step(page, step + 1)
        assert (next_button.bounding_box(), page.evaluate(FIND_HIDDEN_ON_PHONE)) == (place, []), step
