"""Browser tests that typed text isn't dropped without a word."""

from collections.abc import Callable

import pytest
from playwright.sync_api import Dialog, Page, Route, expect

from raftkv import Client
from tools.harness.browser import click, expect_text

pytestmark = pytest.mark.deep


def start_edit(page: Page, client: Client) -> None:
    for color in ("red", "green"):
        client.put("color", color)
    page.evaluate("location.hash = 'keys?key=color'")
    click(page, "Edit")
    page.get_by_role("textbox", name="Value").fill("blue")


def type_during_next_write(page: Page, text: str) -> None:
    def forward(route: Route) -> None:
        page.get_by_role("textbox", name="Value").fill(text)
        route.continue_()

    page.route("**/v1/kv/*if_revision=*", forward, times=1)


def test_revert_says_that_it_discards_the_edit_and_keeps_it_if_it_fails(
    page: Page, visited: Client, check_access: Callable[[], None]
) -> None:
    start_edit(page, visited)
    click(page, "Revert to revision 1")
    expect(page.get_by_role("dialog")).to_contain_text("Your unsaved edit is discarded.")
    check_access()
    visited.put("color", "theirs")
    click(page, "Confirm")
    expect_text(page, "Not reverted")
    expect(page.get_by_role("textbox", name="Value")).to_have_value("blue")
    for name in ("Cancel", "Revert to revision 1"):
        click(page, name)
    expect(page.get_by_role("dialog")).not_to_contain_text("unsaved")


def test_text_typed_during_a_slow_write_stays(page: Page, visited: Client) -> None:
    start_edit(page, visited)
    type_during_next_write(page, "blue-grey")
    click(page, "Save")
    expect_text(page, "What you have typed since isn't saved yet.")
    assert visited.get("color").text == "blue"
    click(page, "Save")
    expect_text(page, "version 4")
    assert visited.get("color").text == "blue-grey"

    click(page, "New key")
    page.get_by_label("Key", exact=True).fill("size")
    type_during_next_write(page, "large")
    click(page, "Create")
    expect_text(page, "Created size. What you have typed since isn't saved.")
    expect(page.get_by_role("textbox", name="Value")).to_have_value("large")


@pytest.mark.parametrize(
    ("action", "message"), [("Revert to revision 1", "Reverted"), ("Delete", "Deleted.")]
)
def test_edit_begun_during_a_slow_revert_or_deletion_stays(
    page: Page, visited: Client, action: str, message: str
) -> None:
    def forward(route: Route) -> None:
        click(page, "Edit")
        page.get_by_role("textbox", name="Value").fill("grey")
        route.continue_()

    start_edit(page, visited)
    page.route("**/v1/kv/*if_revision=*", forward, times=1)
    for name in ("Cancel", action, "Confirm"):
        click(page, name)
    expect_text(page, message)
    expect(page.get_by_role("textbox", name="Value")).to_have_value("grey")


def test_edit_goes_on_without_the_ttl_that_a_slow_write_removed(page: Page, visited: Client) -> None:
    visited.put("color", "red", ttl=3600)
    page.evaluate("location.hash = 'keys?key=color'")
    click(page, "Edit")
    page.get_by_label("TTL").fill("")
    type_during_next_write(page, "blue")
    click(page, "Save")
    expect_text(page, "What you have typed since isn't saved yet.")
    click(page, "Save")
    expect_text(page, "version 3")
    item = visited.get("color")
    assert (item.text, item.ttl_s) == ("blue", None)


def test_reload_asks_only_about_unsaved_text(page: Page, visited: Client) -> None:
    def stay(dialog: Dialog) -> None:
        questions.append(dialog.type)
        dialog.dismiss()

    def try_to_reload() -> None:
        with page.expect_event("dialog"):
            page.evaluate("setTimeout(() => location.reload())")

    questions: list[str] = []
    page.on("dialog", stay)
    start_edit(page, visited)
    page.get_by_role("textbox", name="Value").click()  # Browsers ask only after real input.
    try_to_reload()
    click(page, "Save")
    expect_text(page, "Saved as revision")
    click(page, "New key")
    page.get_by_role("textbox", name="Value").fill("typed")
    try_to_reload()
    page.get_by_role("textbox", name="Value").fill("")
    page.reload()
    assert questions == ["beforeunload"] * 2
