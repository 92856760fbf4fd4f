"""Browser tests that a double click does one thing, whatever moves under the pointer."""

import pytest
from playwright.sync_api import Locator, Page, expect

from raftkv import Client, Job
from tools.harness.browser import click, expect_text, playground

pytestmark = pytest.mark.deep


def click_once(page: Page, control: Locator) -> None:
    """Click with the mouse, and leave the pointer there."""
    control.hover()
    page.mouse.down()
    page.mouse.up()


def click_again(page: Page) -> None:
    """Send the second click of a double click. Its count makes it one, however busy the machine is."""
    page.mouse.down(click_count=2)
    page.mouse.up(click_count=2)


def record_writes(page: Page) -> list[str]:
    urls: list[str] = []
    page.on("request", lambda request: urls.append(request.url) if request.method != "GET" else None)
    return urls


def add_failed_jobs(page: Page, client: Client) -> None:
    def reject(job: Job) -> None:
        raise OSError

    queue = client.queue("mail", ttl=3600, max_attempts=1)
    queue.put_many(dict.fromkeys("abc", "payload"))
    queue.work(reject, max_jobs=3)
    page.set_viewport_size({"width": 1280, "height": 1400})
    page.evaluate("location.hash = 'jobs?queue=mail&state=dead'")


def test_save_never_replaces_a_change_of_someone_else(page: Page, visited: Client) -> None:
    visited.put("limit", "ten")
    page.evaluate("location.hash = 'keys?key=limit'")
    click(page, "Edit")
    page.get_by_role("textbox", name="Value").fill("mine")
    for theirs in ("first", "second"):
        visited.put("limit", theirs)
        click(page, "Save")
        expect(page.locator("[role=alert] ins")).to_have_text(f"+ {theirs}")
    visited.put("limit", "unseen")
    click(page, "Replace their change")
    expect(page.locator("[role=alert] ins")).to_have_text("+ unseen")
    click(page, "Save")
    expect(page.get_by_role("button", name="Save")).to_be_enabled()
    assert visited.get("limit").text == "unseen"
    page.get_by_role("textbox", name="Value").fill("merged")
    click(page, "Replace their change")
    expect_text(page, "Saved as revision")
    assert visited.get("limit").text == "merged"


def test_double_click_spares_the_row_that_moves_under_the_pointer(page: Page, visited: Client) -> None:
    add_failed_jobs(page, visited)
    click(page, "Retry a")  # Its message moves the table.
    expect(page.get_by_label("Retry a", exact=True)).to_have_count(0)
    writes = record_writes(page)
    click_once(page, page.get_by_label("Retry b"))
    expect(page.get_by_label("Retry b")).to_have_count(0)
    expect(page.locator("button:hover")).to_have_accessible_name("Retry c")
    click_again(page)
    click(page, "Pause mail")
    expect_text(page, "Paused mail")
    assert [url.rpartition("/mail/")[2].partition("?")[0] for url in writes] == ["jobs/b/retry", "paused"]


def test_button_acts_once_until_its_row_is_redrawn(page: Page, visited: Client) -> None:
    add_failed_jobs(page, visited)
    writes = record_writes(page)
    page.get_by_label("Retry b").evaluate(
        """async (button) => {
          while (button.isConnected) button.click(), await new Promise((resolve) => setTimeout(resolve));
        }"""
    )
    expect_text(page, "b was put back in the queue")
    assert len(writes) == 1


@pytest.mark.usefixtures("empty_page")
def test_quick_clicks_count_once_unless_they_step_or_are_apart(page: Page) -> None:
    counts = page.evaluate(
        """async () => {
          const { button, h, ignoreDoubleClicks, sleep, stepButton } = await import("/dom.js");
          ignoreDoubleClicks();
          async function count(makeButton, second, between = () => {}) {
            let calls = 0;
            const element = document.body.appendChild(makeButton("Go", () => calls++));
            const clickAt = (clientX, timeStamp) => {
              const event = new MouseEvent("click", { bubbles: true, detail: 1, clientX });
              element.dispatchEvent(Object.defineProperty(event, "timeStamp", { value: timeStamp }));
            };
            start += 10_000;
            clickAt(0, start);
            await sleep(0);
            between();
            clickAt(second.x, start + second.ms);
            return calls;
          }
          let start = 0;
          const type = () => document.body.dispatchEvent(new Event("input"));
          return {
            quick: await count(button, { x: 2, ms: 150 }),
            later: await count(button, { x: 0, ms: 600 }),
            elsewhere: await count(button, { x: 30, ms: 150 }),
            typed: await count(button, { x: 0, ms: 150 }, type),
            step: await count(stepButton, { x: 0, ms: 150 }),
          };
        }"""
    )
    assert counts == {"quick": 1, "later": 2, "elsewhere": 2, "typed": 2, "step": 2}


def test_double_click_in_a_lesson_kills_once_but_steps_twice(page: Page) -> None:
    with playground("--nodes=3") as url:
        page.goto(f"{url.partition('#')[0]}#lessons")
        page.get_by_role("link", name="1. ").click()
        step = page.locator(".step small")
        expect(step).to_contain_text("Start")
        for name, titles in {"Next": ("Step 1 ", "Step 2 "), "Back": ("Step 1 ", "Start")}.items():
            click_once(page, control := page.get_by_role("button", name=name, exact=True))
            expect(step).to_contain_text(titles[0])
            expect(control).to_be_enabled()
            control.hover()
            click_again(page)
            expect(step).to_contain_text(titles[1])
        click_once(page, page.get_by_label("Kill n1"))
        page.get_by_label("Restart n1").hover()
        click_again(page)
        click(page, "Kill n2")
        expect(page.get_by_label("Restart n2")).to_be_visible()
        expect(page.get_by_label("Restart n1")).to_be_visible()


@pytest.mark.usefixtures("empty_page")
def test_held_enter_counts_once_unless_it_steps_or_types(page: Page) -> None:
    page.evaluate(
        """async () => {
          const { button, h, ignoreDoubleClicks, stepButton } = await import("/dom.js");
          const { form } = await import("/actions.js");
          ignoreDoubleClicks();
          window.calls = { button: 0, form: 0, step: 0 };
          document.body.append(
            button("Go", () => calls.button++, { id: "button" }),
            form("Send", h("input"), () => void calls.form++),
            stepButton("Next", () => calls.step++, { id: "step" }),
            h("textarea"),
          );
        }"""
    )
    for selector in ("#button", "input", "#step", "textarea") * 2:
        page.focus(selector)
        for _ in range(3):
            page.keyboard.down("Enter")
        page.keyboard.up("Enter")
    assert page.evaluate("calls") == {"button": 2, "form": 2, "step": 6}
    expect(page.locator("textarea")).to_have_value("\n" * 6)
