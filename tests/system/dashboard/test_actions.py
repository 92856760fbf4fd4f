"""Browser tests for slow actions, whose form, view or user may be gone before they end."""

from collections.abc import Callable

import pytest
from playwright.sync_api import Page, expect

from raftkv import Client, Job
from tools.harness.browser import click, expect_text, hold_request, sign_in

pytestmark = pytest.mark.deep


def add_failed_jobs(client: Client, count: int) -> None:
    def reject(job: Job) -> None:
        raise OSError

    queue = client.queue("mail", ttl=3600, max_attempts=1)
    queue.put_many({f"job-{number:02}": "x" for number in range(count)})
    queue.work(reject, max_jobs=count)


@pytest.mark.parametrize("status", [200, 507])
def test_action_does_not_seem_cancelled_by_closing_its_dialog(
    page: Page, visited: Client, check_access: Callable[[], None], status: int
) -> None:
    visited.put("stock", "7")
    page.evaluate("location.hash = 'keys?key=stock'")
    click(page, "Add …")
    page.get_by_label("Amount").fill("5")
    with hold_request(page, "**/v1/txn?*") as held:
        click(page, "Confirm")
    expect(page.get_by_role("dialog")).to_contain_text("It can't be cancelled any more.")
    click(page, "Go back")
    tray = page.locator("#actions")
    expect(tray).to_contain_text("In progress.")
    if status == 200:
        held[0].continue_()
        expect_text(page, "Added 5, as revision")
    else:
        held[0].fulfill(status=status, json={"detail": "the store is full"})
        expect(tray).to_contain_text("The store is full.")
        check_access()
        click(page, "Dismiss")
    expect(tray).to_have_text("")


def test_progress_and_failure_outlive_the_view(page: Page, visited: Client) -> None:
    add_failed_jobs(visited, 15)
    page.evaluate("location.hash = 'jobs?queue=mail&state=dead'")
    with hold_request(page, "**/job-10/retry?*") as held:
        for name in ("Retry all", "Confirm"):
            click(page, name)
    click(page, "Waiting 14")
    tray = page.locator("#actions")
    expect(tray).to_have_text("mail: Retry allRetrying: 10 so far.")
    held[0].abort()
    expect(tray).to_contain_text("Stopped after 14 jobs. There was no response.")


def test_save_and_create_report_in_another_view_without_leaving_it(page: Page, visited: Client) -> None:
    visited.put("color", "red")
    for view, names, text in (
        ("keys?key=color", ("Edit", "Save"), "colorNot saved: someone else has changed this key"),
        ("keys?prefix=size", ("Search", "Create"), "New keyCreated size."),
    ):
        page.evaluate("(view) => (location.hash = view)", view)
        click(page, names[0])
        page.get_by_role("textbox", name="Value").fill("mine")
        with hold_request(page, "**/v1/kv/*if_revision=*") as held:
            click(page, names[1])
        click(page, "Cluster")
        expect_text(page, "Timeline")
        visited.put("color", "theirs")
        held[0].continue_()
        expect(page.locator("#actions")).to_contain_text(text)
        assert page.url.endswith("#cluster")


def test_nothing_that_began_before_sign_out_goes_on_after_it(
    page: Page, root: Client, visit_as: Callable[..., None]
) -> None:
    add_failed_jobs(root, 15)
    visit_as("keys")
    page.get_by_label("Key", exact=True).fill("salary")
    with hold_request(page, "**/v1/kv/salary?*") as creations:
        click(page, "Create")
    page.evaluate("location.hash = 'jobs?queue=mail&state=dead'")
    with hold_request(page, "**/job-00/retry?*") as retries:
        for name in ("Retry all", "Confirm"):
            click(page, name)
    click(page, "Keys")
    click(page, "Sign out")
    expect(page.get_by_role("dialog")).to_contain_text("Signing out stops it halfway.")
    click(page, "Confirm")
    sign_in(page, root.tokens.create("ada").token)
    for route in (*creations, *retries):
        with page.expect_response(route.request.url):
            route.continue_()
    # The page has had time to go on once it shows a later change.
    root.put("later", "v")
    expect(page.locator(".list a")).to_contain_text(["later"])
    assert (page.url.partition("#")[2], page.inner_text("#actions")) == ("keys", "")
    assert root.queue("mail").stats().dead == 5


def test_failure_is_not_erased_by_another_action_of_the_view(page: Page, visited: Client) -> None:
    add_failed_jobs(visited, 15)
    page.evaluate("location.hash = 'jobs?queue=mail&state=dead'")
    with hold_request(page, "**/job-10/retry?*") as held:
        for name in ("Retry all", "Confirm"):
            click(page, name)
    click(page, "Delete job-10")
    expect(page.get_by_role("dialog")).to_be_visible()
    held[0].abort()
    expect_text(page, "Stopped after 14 jobs.")
    click(page, "Go back")
    expect(page.locator(".outcome")).to_have_text("")
    assert "Stopped after 14 jobs." in page.inner_text("#actions")


def test_slow_add_keeps_an_edit_that_was_begun_meanwhile(page: Page, visited: Client) -> None:
    visited.put("stock", "7")
    page.evaluate("location.hash = 'keys?key=stock'")
    click(page, "Add …")
    page.get_by_label("Amount").fill("5")
    with hold_request(page, "**/v1/txn?*") as held:
        click(page, "Confirm")
    for name in ("Go back", "Edit"):
        click(page, name)
    value = page.get_by_role("textbox", name="Value")
    value.fill("100")
    held[0].continue_()
    expect_text(page, "Added 5, as revision")
    assert value.evaluate_all("(fields) => fields.map((field) => field.value)") == ["100"]
