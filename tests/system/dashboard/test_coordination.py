"""Browser tests for releasing locks, for what a lease holds, and for the filters."""

from collections.abc import Callable
from contextlib import suppress

import pytest
from playwright.sync_api import Page, expect

from raftkv import Client, Holder, LockHeld, Permission
from tools.harness.browser import click, expect_text, find_rows

pytestmark = pytest.mark.deep

POD = "deploy.sh on " + "a-long-name-" * 10 + "pod-7f9c"


def hold(client: Client, name: str, value: str) -> Holder:
    return client.locks.acquire(name, client.grant("1h").lease, value=value)


def wait_for(client: Client, name: str, value: str) -> int:
    lease = client.grant("1h").lease
    with suppress(LockHeld):
        client.locks.acquire(name, lease, value=value, wait=0.1)
    return lease


def apply_filter(page: Page, text: str) -> None:
    page.get_by_label("Filter").fill(text)
    click(page, "Show")


def test_release_names_the_holder_and_never_hits_the_next(
    page: Page, root: Client, visit_as: Callable[..., None], check_access: Callable[[], None]
) -> None:
    first = hold(root, "deploy", POD)
    second, third = (wait_for(root, "deploy", name) for name in ("bob", "cleo"))
    boss = root.elections.acquire("boss", root.grant("1h").lease, value="dan")
    visit_as("coordination")
    release = find_rows(page, "Lock queues").get_by_role("button", name="Release")
    expect(find_rows(page, "Lock queues").first).to_contain_text("…")
    click(page, "Show all")
    expect(page.get_by_role("dialog")).to_contain_text(POD)
    check_access()
    click(page, "Close")
    release.press("Enter")
    for text in (POD, "may run on until it notices"):
        expect(page.get_by_role("dialog")).to_contain_text(text)
    root.revoke(first.lease)
    expect(find_rows(page, "Lock queues")).to_have_count(2)
    click(page, "Confirm")
    expect_text(page, "Nothing was released: that holder has already left the lock deploy.")
    assert root.lock_info("deploy").holder.lease == second
    release.press("Enter")
    click(page, "Confirm")
    expect_text(page, "Released the lock deploy.")
    assert root.lock_info("deploy").holder.lease == third
    click(page, f"Release the election boss with token {boss.fencing_token}")
    click(page, "Confirm")
    expect_text(page, "There are no election queues.")
    check_access()


def test_restricted_user_finds_own_locks_and_releases_only_with_write(
    page: Page, root: Client, visit_as: Callable[..., None]
) -> None:
    for name in ("app/deploy", "shared/deploy", "secret"):
        hold(root, name, "holder")
    visit_as(
        "coordination", Permission(("read", "write"), prefix="app/"), Permission(("read",), prefix="shared/")
    )
    for name, count in (("shared/deploy", 0), ("app/deploy", 1)):
        apply_filter(page, name)
        expect(find_rows(page, "Lock queues")).to_contain_text([name])
        expect(page.get_by_role("button", name="Release")).to_have_count(count)
    page.get_by_role("button", name="Release").press("Enter")
    click(page, "Confirm")
    expect_text(page, "Released the lock app/deploy.")
    apply_filter(page, "secret")
    expect_text(page, "Only the rate limiters that you may read")
    expect(page.locator("#view .notice.bad")).to_have_count(0)
    expect(find_rows(page, "Lock queues")).to_have_count(0)


def test_lease_lists_what_it_holds_and_waits_for(page: Page, visited: Client) -> None:
    hold(visited, "busy", "ada")
    lease = wait_for(visited, "busy", "bob")
    visited.locks.acquire("deploy", lease)
    visited.elections.acquire("boss", lease)
    instance = {"id": "web-1", "address": "web:80", "lease": lease}
    assert page.request.post(f"{visited.endpoints[0]}/v1/services/web", data=instance).ok
    page.evaluate("(lease) => (location.hash = `coordination?lease=${lease}`)", lease)
    expect(find_rows(page, "Locks, elections and services")).to_have_text(
        ["bosselectionleader", "busylockwaiting", "deploylockholder", "webserviceinstance"]
    )
    visited.revoke(lease)
    expect_text(page, "This lease has expired, was revoked, or never existed.")


def test_filters_match_a_part_of_what_the_tables_show(
    page: Page, root: Client, visit_as: Callable[..., None]
) -> None:
    hold(root, "nightly-report", "ada")
    hold(root, "deploy", POD)
    for name in (*"abcdef", "nightly-api"):
        root.rate_limiter(name, rate=5, per=3600).acquire()
    visit_as("coordination")
    apply_filter(page, " Nightly ")
    expect(find_rows(page, "Lock queues").locator("td:first-child")).to_have_text(["nightly-report"])
    expect(find_rows(page, "Current windows").get_by_role("link")).to_have_text(["nightly-api"])
    expect_text(page, "No election queues match the filter.")
    apply_filter(page, "pod-7f9c")
    expect(find_rows(page, "Lock queues").locator("td:first-child")).to_have_text(["deploy"])

    root.tokens.create("ada", description="Nightly export")
    click(page, "Access")
    expect(find_rows(page, "Tokens")).to_have_count(2)
    page.get_by_label("Filter").fill("export")
    expect(find_rows(page, "Tokens")).to_have_count(1)
    expect_text(page, "None match the filter.")


def test_filter_says_that_a_long_list_was_not_searched_to_its_end(page: Page, visited: Client) -> None:
    lease = visited.grant("1h").lease
    for name in (*(f"lock-{number}" for number in range(1001)), "zebra"):
        visited.locks.acquire(name, lease)
    page.evaluate("location.hash = 'coordination?name=zeb'")
    expect_text(page, "locks were searched. Of the others, only a whole name is found.")
    apply_filter(page, "zebra")
    expect(find_rows(page, "Lock queues")).to_contain_text(["zebra"])


def test_release_of_one_reader_promises_no_takeover(page: Page, visited: Client) -> None:
    url = f"{visited.endpoints[0]}/v1/locks/table"
    first, second = (page.request.post(url, data={"ttl": "1h", "shared": True}).json() for _ in range(2))
    wait_for(visited, "table", "writer")
    hold(visited, "other", "cleo")
    page.evaluate("location.hash = 'coordination?name=waiting'")
    expect(find_rows(page, "Lock queues").locator("td:first-child")).to_have_text(["table"] * 3)
    click(page, f"Release the lock table with token {first['fencing_token']}")
    expect(page.get_by_role("dialog")).to_contain_text("The lock's other holders keep it.")
    assert "takes over" not in page.inner_text("dialog")
    click(page, "Confirm")
    expect_text(page, "Released one holder of the lock table.")
    assert visited.lock_info("table").holder.lease == second["lease"]


def test_lease_names_no_lock_or_service_that_the_user_may_not_read(
    page: Page, root: Client, visit_as: Callable[..., None]
) -> None:
    own, with_lock, with_service = (hold(root, f"app/{name}", "ada").lease for name in "abc")
    root.locks.acquire("secret", with_lock)
    instance = {"id": "web-1", "address": "web:80", "lease": with_service}
    root.roles.set("deployer", [Permission(("admin",))])
    root.users.set("deployer", roles=["deployer"])
    headers = {"Authorization": f"Bearer {root.tokens.create('deployer').token}"}
    assert page.request.post(f"{root.endpoints[0]}/v1/services/secret", data=instance, headers=headers).ok
    visit_as(f"coordination?lease={own}", Permission(("read",), prefix="app/"))
    expect(find_rows(page, "Locks, elections and services")).to_have_text(["app/alockholder"])
    for lease, name in ((with_lock, "b"), (with_service, "c")):
        page.evaluate("(lease) => (location.hash = `coordination?lease=${lease}`)", lease)
        expect(find_rows(page, "Locks, elections and services")).to_have_text([f"app/{name}lockholder"])
        expect_text(page, "It also holds something that you may not read.")
        assert "secret" not in page.inner_text("body")
