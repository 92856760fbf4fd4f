"""Browser tests for the search in the Keys tab."""

import json
from collections.abc import Callable

import pytest
from playwright.sync_api import Page, Route, expect

from raftkv import Client, Put
from tools.harness.browser import click, expect_text

pytestmark = pytest.mark.deep


def search(page: Page, text: str, *, in_values: bool) -> None:
    page.get_by_label("Search keys").fill(text)
    page.get_by_label("Also in text values").set_checked(in_values)
    click(page, "Search")


def test_search_finds_values_on_request_and_shows_ones_own_save(page: Page, visited: Client) -> None:
    for key, value in {"logins/1": "x" * 100 + "Anna", "logins/2": "bob", "users/anna": b"\xff"}.items():
        visited.put(key, value)
    click(page, "Keys")
    search(page, " anna ", in_values=False)
    expect(page.locator(".list a")).to_have_text(["users/anna"])
    search(page, " anna ", in_values=True)
    expect(page.locator(".list a")).to_have_text(["logins/1", "users/anna"])
    for name in ("logins/1", "Edit"):
        click(page, name)
    page.get_by_role("textbox", name="Value").fill("anna, again")
    click(page, "Save")
    expect(page.locator(".list code")).to_have_text(["anna, again"])


def test_search_in_values_shows_its_progress_stops_and_goes_on(
    page: Page, visited: Client, check_access: Callable[[], None]
) -> None:
    for start in range(0, 2500, 500):
        numbers = range(start, start + 500)
        visited.batch([Put(f"k{number:04}", "anna" if number % 1000 == 1 else "bob") for number in numbers])
    click(page, "Keys")

    def stop_and_forward(route: Route) -> None:
        progress.append(page.inner_text("#view"))
        click(page, "Stop")
        route.continue_()

    progress: list[str] = []
    page.route("**/v1/kv?*cursor=*limit=1000*", stop_and_forward, times=1)
    search(page, "anna", in_values=True)
    expect_text(page, "2 of 2,000 keys match. More searches the rest.")
    assert "So far, 1 of 1,000 keys match." in progress[0]
    check_access()
    click(page, "More")
    expect_text(page, "3 of 2,500 keys match.")
    expect(page.get_by_role("button", name="Stop")).to_be_hidden()


def test_search_finds_text_that_json_escapes_and_reads_again_if_repeated(page: Page, visited: Client) -> None:
    visited.put("escaped", json.dumps({"name": "Müller"}))
    visited.put("plain", "MÜLLER")
    visited.put("other", "Muller")
    click(page, "Keys")
    for text in (r"M\u00fcller", "Müller"):
        search(page, text, in_values=True)
        expect(page.locator(".list a")).to_have_text(["escaped", "plain"])
    visited.put("other", "Müller")
    click(page, "Search")
    expect(page.locator(".list a")).to_have_text(["escaped", "other", "plain"])
