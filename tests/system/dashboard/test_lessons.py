"""Browser tests for the playground's lessons, and for runs that the student drives."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator

import pytest
from playwright.sync_api import Locator, Page, expect

from raftkv.sim.explain.lessons import LESSONS
from tools.harness.browser import LAPTOP_WINDOW, click, expect_text, get_displayed_leader, playground

pytestmark = pytest.mark.deep

FIND_CLIPPED = """() => [...document.querySelectorAll(".run :is(section, button, .step, .log-entry)")]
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


def find_entries(page: Page, node: str) -> Locator:
    return page.locator(f".run-node[data-subject={node}] .log-entry")


@pytest.mark.parametrize(
    ("name", "algorithm"),
    [(name, algorithm) for name, lesson in LESSONS.items() for algorithm in lesson.runs],
)
def test_every_step_of_a_lesson_fits_the_window_and_needs_only_the_keyboard(
    page: Page, url: str, name: str, algorithm: str, check_access: Callable[[], None]
) -> None:
    page.set_viewport_size(LAPTOP_WINDOW)
    page.goto(f"{url}#lessons?lesson={name}&algorithm={algorithm}")
    step = 0
    for part in LESSONS[name].runs[algorithm]:
        for _ in part.actions or [None]:
            expect_step(page, step)
            expect(page.locator(".story > p")).to_have_text(part.text)
            assert not page.evaluate(FIND_CLIPPED), step
            if part.actions:
                page.keyboard.press("Enter")
                step += 1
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
    for _ in range(4):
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
    click(page, "Next lesson")
    expect_text(page, "A follower expects heartbeats")


def test_all_actions_work_by_keyboard_and_the_url_reproduces_the_run(page: Page, url: str) -> None:
    page.set_viewport_size(LAPTOP_WINDOW)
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
