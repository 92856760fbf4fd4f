"""Chromium and playground helpers, for the dashboard tests and ``scripts/bench dashboard``."""

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from playwright.sync_api import Browser, Locator, Page, Route, ViewportSize, expect, sync_playwright

from raftkv.launcher import PROGRAM, reserve_ports
from tools.harness.waiting import DEADLINE_S, block_until

CHROMIUM = shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")

# What a browser leaves of a screen of 1366 x 768 pixels.
LAPTOP_WINDOW = ViewportSize(width=1366, height=650)

_DISABLE_REQUEST_TIMEOUTS = """() => {
  const send = fetch;
  window.fetch = (url, options) => send(url, { ...options, signal: null });
}"""

expect.set_options(timeout=DEADLINE_S * 1000)


@contextmanager
def chromium(*, has_back_forward_cache: bool = False) -> Iterator[Browser]:
    ignored = ["--disable-back-forward-cache"] if has_back_forward_cache else []
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=CHROMIUM, ignore_default_args=ignored)


@contextmanager
def playground(*options: str) -> Iterator[str]:
    """Run the playground in a subprocess, and yield its URL."""
    command = [*PROGRAM, "playground", "--no-open", f"--port={reserve_ports(10)[0]}", *options]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            yield process.stdout.readline().split()[-1]
        finally:
            process.terminate()
            process.communicate()
    assert process.returncode == 0


def click(page: Page, name: str) -> None:
    """Click a button or link by script: the mouse misses if the page moves between press and release."""
    control = page.get_by_role("button", name=name, exact=True).or_(
        page.get_by_role("link", name=name, exact=True)
    )
    control.click(trial=True)  # wait until visible, enabled and not covered
    control.evaluate("(control) => (control.focus(), control.click())")


def expect_text(page: Page, text: str) -> None:
    expect(page.locator("body")).to_contain_text(text)


def sign_in(page: Page, token: str) -> None:
    page.get_by_label("Token").fill(token)
    click(page, "Use token")
    expect_text(page, "Sign out")


@contextmanager
def hold_request(page: Page, pattern: str) -> Iterator[list[Route]]:
    """Hold back the first such request that the block causes, without a timeout. It is then in the list."""
    held: list[Route] = []

    def hold(route: Route) -> None:
        if held:
            route.fallback()
        else:
            held.append(route)

    page.evaluate(_DISABLE_REQUEST_TIMEOUTS)
    page.route(pattern, hold)
    yield held
    # Playwright runs handlers only during its own calls.
    block_until(lambda: page.evaluate("true") and bool(held), f"a request to {pattern}")


def find_rows(page: Page, table: str) -> Locator:
    return page.get_by_role("group", name=table, exact=True).locator("tbody tr")


def find_node_row(page: Page, node: str) -> Locator:
    """Locate the node's row in the Nodes table."""
    return page.get_by_role("group", name="Nodes").locator(f"tr:has(strong:text-is('{node}'))")


def get_displayed_leader(page: Page) -> str:
    expect(page.locator(".node.leader")).to_have_count(1)
    return str(page.locator(".node.leader .name").text_content())
