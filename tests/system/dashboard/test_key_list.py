"""Browser tests for the Keys tab: previews, following changes, expiry and line endings."""

import re
import time
from collections.abc import Callable
from datetime import datetime

import pytest
from playwright.sync_api import Page, expect

from raftkv import Client
from raftkv.testing import LocalCluster
from tools.harness.browser import click, expect_text
from tools.harness.waiting import DEADLINE_S

pytestmark = pytest.mark.deep


@pytest.fixture
def client(visited: Client) -> Client:
    return visited


def test_key_list_previews_values_as_text(
    page: Page, client: Client, check_access: Callable[[], None]
) -> None:
    previews = {
        "grün": "grün",
        "<img src=x><b>bold</b>": "<img src=x><b>bold</b>",
        "x" * 1000: "x" * 80 + "…",
        "": "(empty)",
        b"\xff": "(binary)",
        b"\0": "(binary)",
    }
    for number, value in enumerate(previews):
        client.put(f"key{number}", value)
    click(page, "Keys")
    expect(page.locator(".list a + *")).to_have_text(list(previews.values()))
    check_access()


def test_key_list_stops_fetching_large_values_but_lists_all_keys(page: Page, client: Client) -> None:
    for number in range(12):
        client.put(f"key{number}", "x" * 1_000_000)
    responses = []
    page.on("response", lambda response: responses.append(response))  # noqa: PLW0108 - Playwright rejects built-ins
    click(page, "Keys")
    expect_text(page, "too much data to preview")
    expect(page.locator(".list a")).to_have_count(12)
    assert sum(len(response.body()) for response in responses if "/v1/kv?" in response.url) < 6_000_000


@pytest.mark.usefixtures("client")
def test_rollback_is_shown_only_on_request(page: Page) -> None:
    click(page, "Keys")
    expect_text(page, "New key")
    assert "Roll back" not in page.inner_text("body")
    click(page, "Undo changes …")
    expect_text(page, "Roll back all keys")


def test_list_and_open_key_follow_changes_without_moving_the_focus(page: Page, client: Client) -> None:
    client.put("color", "red")
    click(page, "Keys")
    click(page, "color")
    value = page.get_by_role("group", name="Value").first
    expect(value).to_have_text("red")
    (key_link := page.get_by_role("link", name="color")).focus()
    client.put("color", "green")
    client.put("apple", "new")
    expect(page.locator(".list li")).to_have_text(["applenew", "colorgreen"])
    expect(value).to_have_text("green")
    expect_text(page, "version 2")
    expect(key_link).to_be_focused()
    client.delete("color")
    expect_text(page, "This key doesn't exist")


def test_history_and_selection_wait_while_they_are_in_use(page: Page, client: Client) -> None:
    for color in ("red", "green"):
        client.put("color", color)
    click(page, "Keys")
    click(page, "color")
    (revert := page.get_by_role("button", name="Revert to revision")).focus()
    page.locator(".list code").evaluate("(preview) => getSelection().selectAllChildren(preview)")
    client.put("apple", "new")
    client.put("color", "blue")
    expect(page.get_by_role("group", name="Value").first).to_have_text("blue")
    expect(revert).to_be_focused()
    assert page.evaluate("getSelection().toString()") == "green"
    page.evaluate("getSelection().empty(), document.activeElement.blur()")
    expect(revert).to_have_count(2)
    expect(page.locator(".list li")).to_have_text(["applenew", "colorblue"])


def test_change_does_not_disturb_an_edit(page: Page, client: Client) -> None:
    client.put("color", "red")
    click(page, "Keys")
    click(page, "color")
    click(page, "Edit")
    (editor := page.get_by_role("textbox", name="Value")).fill("blue")
    for color in ("green", "yellow"):
        client.put("color", color)
        expect(page.locator(".list li")).to_have_text([f"color{color}"])
    expect(editor).to_have_value("blue")
    expect(editor).to_be_focused()
    click(page, "Save")
    expect_text(page, "Not saved: someone else has changed this key")


def test_following_costs_nothing_on_an_idle_store_and_little_on_a_busy_one(
    page: Page, client: Client
) -> None:
    def count(path: str) -> int:
        return sum(path in url for url in urls)

    def wait_for_polls(poll_count: int) -> None:
        for _ in range(poll_count):
            page.wait_for_event("request", lambda request: "/v1/overview" in request.url)

    urls: list[str] = []
    page.on("request", lambda request: urls.append(request.url))
    click(page, "Keys")
    wait_for_polls(10)
    assert count("/v1/kv?") == 1
    urls.clear()
    for number in range(500):
        client.put("busy", str(number))
    expect(page.locator(".list li")).to_have_text(["busy499"])
    assert count("/v1/kv?") <= count("/v1/overview")
    assert not count("/v1/watch")


def test_key_with_ttl_shows_when_it_expires_only_if_its_lease_is_readable(page: Page, client: Client) -> None:
    client.put("session", "ada", ttl=72 * 3600 - 60)
    click(page, "Keys")
    click(page, "session")
    expiry = page.get_by_text(re.compile("Expires in 2 days 23 h, at .*, unless its TTL is renewed"))
    shown_time = datetime.fromisoformat(expiry.inner_text().split(", ")[1].removeprefix("at "))
    assert round((shown_time.timestamp() - time.time()) / 3600) == 72
    page.route("**/v1/leases/*", lambda route: route.fulfill(status=403, json={"detail": "no permission"}))
    expect(page.locator("main")).not_to_contain_text("Expires")
    expect(page.locator("main .notice.bad")).to_have_count(0)


@pytest.mark.parametrize(
    ("value", "label", "typed", "saved"),
    [
        (b"a\r\nb\r\n", "Value", "a\nb\nc\n", b"a\r\nb\r\nc\r\n"),
        (b"a\nb\n", "Value", "a\nc\n", b"a\nc\n"),
        (b"a\r\nb\n", "Value in base64", "Yg==", b"b"),
    ],
    ids=["Windows", "Unix", "mixed"],
)
def test_edit_keeps_line_endings(
    page: Page, client: Client, *, value: bytes, label: str, typed: str, saved: bytes
) -> None:
    client.put("notes", value)
    click(page, "Keys")
    click(page, "notes")
    click(page, "Edit")
    page.get_by_role("textbox", name=label, exact=True).fill(typed)
    click(page, "Save")
    expect_text(page, "Saved as revision")
    assert client.get("notes").value == saved


def test_opening_a_key_keeps_the_rows_the_scroll_position_and_the_watch(page: Page, client: Client) -> None:
    for number in range(450):
        client.put(f"key{number:03}", "v")
    click(page, "Keys")
    for name in ("More", "Watch all keys", "Show deleted keys"):
        click(page, name)
    click(page, "key350")
    expect(page.get_by_role("heading", name="key350")).to_be_visible()
    expect(page.locator(".list li")).to_have_count(400)
    expect(page.locator(".list [aria-current]")).to_have_text("key350")
    expect(page.locator(".list [aria-current]")).to_be_in_viewport()
    expect_text(page, "The history has none here")
    client.put("zebra", "striped")
    expect_text(page, "zebra = striped")
    for name in ("Delete", "Confirm"):
        click(page, name)
    expect(page.locator(".list a").last).to_have_text("key400")
    with page.expect_event("requestfailed", lambda request: "/v1/watch" in request.url):
        click(page, "Cluster")


def test_list_continues_after_a_failed_request(page: Page, client: Client) -> None:
    for number in range(250):
        client.put(f"key{number:03}", "v")
    click(page, "Keys")
    expect(page.locator(".list li")).to_have_count(200)
    page.route("**/v1/kv?*", lambda route: route.fulfill(status=429, json={"detail": "too many requests"}))
    click(page, "More")
    expect_text(page, "Too many requests. The data below is stale.")
    page.unroute_all(behavior="wait")
    click(page, "More")
    expect(page.locator(".list li")).to_have_count(250)
    expect(page.locator("#view .notice")).to_have_count(0)


@pytest.mark.parametrize(
    ("view", "mark", "mark_count"),
    [("keys?key=color", "Stale: this data is from n1", 2), ("access", "The data below is stale", 1)],
    ids=["keys", "access"],
)
def test_stale_marks_come_and_go_with_the_quorum(
    page: Page, cluster: LocalCluster, view: str, mark: str, mark_count: int
) -> None:
    with cluster.client(timeout=DEADLINE_S) as client:
        client.put("color", "red")
    page.goto(f"{cluster.nodes[0].url}/ui#{view}")
    expect_text(page, "There are none." if view == "access" else "Revision 1: created")
    marks = page.locator("#view .notice", has_text=mark)
    expect(marks).to_have_count(0)
    for node in cluster.nodes[1:]:
        node.kill()
    expect(marks).to_have_count(mark_count)
    click(page, "Refresh")
    for node in cluster.nodes[1:]:
        node.start()
    expect(marks).to_have_count(0)
    expect(page.locator("#view .notice.bad")).to_have_count(0)
