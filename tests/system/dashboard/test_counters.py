"""Browser tests for keys that hold an integer, which a client may change faster than a user can."""

from collections.abc import Callable

import pytest
from playwright.sync_api import Page, Route, expect

from raftkv import Client
from tools.harness.browser import click, expect_text

pytestmark = pytest.mark.deep


def open_key(page: Page, key: str) -> None:
    page.evaluate("(key) => (location.hash = `keys?key=${key}`)", key)
    expect(page.get_by_role("heading", name=key, exact=True)).to_be_visible()


def save(page: Page, text: str) -> None:
    click(page, "Edit")
    page.get_by_role("textbox", name="Value").fill(text)
    click(page, "Save")


def before_each_write(page: Page, interfere: Callable[[], object]) -> None:
    def forward(route: Route) -> None:
        if route.request.method != "GET":
            interfere()
        route.continue_()

    page.route(lambda url: "/v1/kv/" in url or "/v1/txn" in url, forward)


def test_white_space_around_a_typed_integer_is_dropped(page: Page, visited: Client) -> None:
    cases = [("7", " 25 ", "25"), ("7\n", "50\n", "50"), ("a", "\t5\xa0", "5"), ("a", "5 0 ", "5 0 ")]
    for number, (stored, typed, saved) in enumerate([*cases, ("7\n", "7\n", "7\n")]):
        visited.put(f"key{number}", stored)
        open_key(page, f"key{number}")
        save(page, typed)
        expect_text(page, "Saved as revision")
        assert visited.get(f"key{number}").text == saved
    click(page, "New key")
    page.get_by_label("Key", exact=True).fill("stock")
    page.get_by_role("textbox", name="Value").fill("100\n")
    click(page, "Create")
    expect_text(page, "version 1")
    assert visited.get("stock").text == "100"


def test_replacing_an_integer_by_something_else_asks_first(page: Page, visited: Client) -> None:
    visited.put("stock", "7")
    open_key(page, "stock")
    save(page, "1,000")
    expect(page.get_by_role("dialog")).to_contain_text("Programs that increment this key will fail.")
    click(page, "Go back")
    assert visited.get("stock").text == "7"
    for name in ("Save", "Confirm"):
        click(page, name)
    expect_text(page, "Saved as revision")
    assert visited.get("stock").text == "1,000"


def test_busy_counter_is_set_added_to_and_deleted_after_one_confirmation(
    page: Page, visited: Client, check_access: Callable[[], None]
) -> None:
    lease = visited.put("stock", "7", ttl=3600, content_type="text/x").lease
    before_each_write(page, lambda: visited.increment("stock"))
    open_key(page, "stock")
    save(page, "50 ")
    expect_text(page, "Not saved: this integer has changed to 8 meanwhile.")
    expect_text(page, "your integer is set even if theirs has changed again")
    assert visited.get("stock").text == "8"
    check_access()
    click(page, "Replace their change")
    expect_text(page, "Saved as revision")
    item = visited.get("stock")
    assert (item.text, item.lease, item.content_type) == ("50", lease, "text/x")

    click(page, "Add …")
    for amount, text in (("1.5", "enter an integer"), (str(2**60 + 1), "Added")):
        check_access()
        page.get_by_label("Amount").fill(amount)
        click(page, "Confirm")
        expect_text(page, text)
    item = visited.get("stock")
    assert (int(item.text), item.lease) == (51 + 2**60 + 1, lease)

    for name in ("Delete", "Confirm"):
        click(page, name)
    expect_text(page, "Deleted.")
    assert visited.get("stock") is None


def test_number_below_a_counters_range_can_be_deleted(page: Page, visited: Client) -> None:
    visited.put("lowest", str(-(2**63)))
    open_key(page, "lowest")
    for name in ("Delete", "Confirm"):
        click(page, name)
    expect_text(page, "Deleted.")
    assert visited.get("lowest") is None


def test_key_that_is_no_integer_any_more_is_left_alone(page: Page, visited: Client) -> None:
    for key in ("text", "gone"):
        visited.put(key, "7")
    open_key(page, "text")
    click(page, "Delete")
    visited.put("text", "sold out")
    click(page, "Confirm")
    expect_text(page, "Not deleted: someone else has changed this key meanwhile.")
    expect(page.get_by_role("group", name="Value").first).to_have_text("sold out")
    open_key(page, "gone")
    click(page, "Add …")
    page.get_by_label("Amount").fill("1")
    visited.delete("gone")
    click(page, "Confirm")
    expect(page.get_by_role("dialog")).to_contain_text("Not changed: meanwhile")
    assert {item.key: item.text for item in visited.scan("")} == {"text": "sold out"}
