"""Tests for the dashboard's key history, revert and prefix rollback."""

import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from raftkv import Client, Put
from raftkv.testing import LocalCluster
from tests.support.etcd.servers import GatewayClient
from tools.harness.browser import click, expect_text, hold_request
from tools.harness.waiting import DEADLINE_S, block_until

pytestmark = pytest.mark.deep

TOKEN = "0123456789abcdef0123"


@pytest.fixture
def ada(page: Page, tmp_path: Path) -> Iterator[Client]:
    """A client for the user ada. The page is signed in as root and shows the prefix ``app/``."""
    (tmp_path / "token").write_text(TOKEN)
    with LocalCluster(1, directory=tmp_path, options=[f"--root-token-file={tmp_path / 'token'}"]) as cluster:
        root = GatewayClient(cluster.nodes[0].port, f"Bearer {TOKEN}")
        root.send("/v1/roles/app", {"permissions": [{"actions": ["read", "write"], "prefix": "app/"}]}, "PUT")
        root.send("/v1/users/ada", {"roles": ["app"]}, "PUT")
        page.add_init_script(f"sessionStorage.setItem('authorization', 'Bearer {TOKEN}')")
        page.goto(f"{root.url}/ui#keys?prefix=app/")
        with cluster.client(token=root.call("/v1/tokens", user="ada")["token"], timeout=DEADLINE_S) as client:
            yield client


def revert(page: Page, revision: int) -> None:
    click(page, f"Revert to revision {revision}")
    click(page, "Confirm")


def test_key_history_shows_time_and_user_and_reverts_to_chosen_version(
    page: Page, ada: Client, check_access: Callable[[], None]
) -> None:
    started_at = datetime.now(UTC).replace(microsecond=0)
    leased = ada.put("app/k", "leased", ttl=3600).revision
    revisions = [
        ada.put("app/k", f"value {index}", content_type=f"text/v{index}").revision for index in range(7)
    ]
    click(page, "Refresh")
    click(page, "k")
    versions = page.get_by_role("article")
    expect(versions).to_have_count(5)
    expect(versions.first).to_contain_text("by ada")
    assert started_at <= datetime.fromisoformat(str(versions.first.locator("time").get_attribute("datetime")))
    click(page, "Older versions")
    expect(versions.locator("ins")).to_have_text(
        [*(f"+ value {index}" for index in range(6, -1, -1)), "+ leased"]
    )
    expect(page.get_by_role("button", name="Older versions")).to_be_hidden()
    for revision in (leased, revisions[-1]):
        expect(page.get_by_role("button", name=f"Revert to revision {revision}", exact=True)).to_have_count(0)
    check_access()

    ada.put("app/k", "meanwhile")
    revert(page, revisions[0])
    expect_text(page, "Not reverted: someone else")
    expect(versions.first).to_contain_text("+ meanwhile")
    revert(page, revisions[3])
    expect_text(page, "Reverted, as revision")
    expect(versions.first).to_contain_text("by root")
    item = ada.get("app/k")
    assert (item.text, item.content_type) == ("value 3", "text/v3")


def test_deleted_key_is_listed_and_restored_by_revert(
    page: Page, ada: Client, check_access: Callable[[], None]
) -> None:
    revision = ada.put(b"app/\xff", b"\0\xfe").revision
    ada.delete(b"app/\xff")
    click(page, "Show deleted keys")
    expect(page.get_by_role("group", name="Deleted keys").locator("tbody tr")).to_contain_text(["ada"])
    check_access()
    click(page, "app/\\xff")
    expect_text(page, f"Revision {revision + 1}: deleted")
    revert(page, revision)
    expect_text(page, "Reverted, as revision")
    assert ada.get(b"app/\xff").value == b"\0\xfe"
    click(page, "Show deleted keys")
    expect_text(page, "The history has none here.")


def preview(page: Page, point_in_time: object) -> None:
    page.get_by_label("Return to").fill(str(point_in_time))
    click(page, "Preview")


@pytest.mark.usefixtures("ada")
def test_rollback_rejects_local_time_that_occurred_twice(page: Page) -> None:
    page.context.new_cdp_session(page).send("Emulation.setTimezoneOverride", {"timezoneId": "Europe/Berlin"})
    click(page, "Undo changes …")
    preview(page, "2025-10-26 02:30")
    expect_text(page, "Enter 2025-10-26T00:30:00.000Z or 2025-10-26T01:30:00.000Z.")
    for text, utc in {"2025-10-26 01:30": "25T23", "2025-10-26T01:30:00.000Z": "26T01"}.items():
        with page.expect_request(f"**/v1/diff?*2025-10-{utc}*"):
            preview(page, text)


def roll_back(page: Page) -> None:
    click(page, "Roll back")
    click(page, "Confirm")


def read_app_values(client: Client) -> dict[str, str]:
    return {item.key: item.text for item in client.scan("app/")}


def test_prefix_rollback_skips_conflicts_and_leased_keys_and_can_be_undone(
    page: Page, ada: Client, check_access: Callable[[], None]
) -> None:
    good = max(ada.put(f"app/{name}", "good").revision for name in ("changed", "conflict", "deleted"))
    for name in ("changed", "conflict", *(f"junk/{number}" for number in range(25))):
        ada.put(f"app/{name}", "bad")
    ada.delete("app/deleted")
    ada.put("app/leased", "held", ttl=3600)
    bad = read_app_values(ada)
    click(page, "Undo changes …")
    preview(page, good)
    expect_text(page, "3 keys to restore, 25 to delete, 1 to skip")
    expect_text(page, f"The point in time: revision {good}, 20")
    expect_text(page, "And 8 more keys")
    expect(page.get_by_role("article").first).to_contain_text("Restore app/changed- bad+ good")
    skipped = page.get_by_role("group", name="Skipped keys").locator("tbody tr")
    expect(skipped).to_contain_text(["app/leasedIt has or had a TTL"])
    check_access()
    assert read_app_values(ada) == bad

    ada.put("app/conflict", "fixed")
    roll_back(page)
    expect_text(page, "Some keys were not rolled back. Restored 2 keys, deleted 25, skipped 2.")
    expect(skipped).to_contain_text(["app/conflictConflict", "app/leased"])
    assert list(read_app_values(ada).values()) == ["good", "fixed", "good", "held"]
    check_access()

    click(page, "Preview the undo")
    roll_back(page)
    expect_text(page, "Restored 27 keys, deleted 1, skipped 0.")
    assert read_app_values(ada) == bad


def test_rollback_offers_the_old_value_of_a_key_with_a_ttl_but_not_of_a_leased_one(
    page: Page, ada: Client, check_access: Callable[[], None]
) -> None:
    live, ended = ada.grant(3600), ada.grant(3600)
    for name, lease in (("live", live), ("ended1", ended), ("ended2", ended)):
        ada.put(f"app/held/{name}", "held", lease=lease.lease)
    ada.put("app/cart", b"a\r\n\xff", ttl=3600, content_type="text/x")
    ada.put("app/login", "good", ttl=3600)
    good = ada.put("app/held/plain", "good").revision
    ada.revoke(ended.lease)
    ada.delete_prefix("app/")
    ada.put("app/login", "bad", ttl=3600)
    page.evaluate("location.hash = 'keys?prefix=app/held/&rollback=true'")
    preview(page, good)
    roll_back(page)
    expect(page.locator("#view .notice.good")).to_contain_text("Restored 1 key, deleted 0, skipped 3.")
    ada.delete("app/held/plain")
    click(page, "app/")
    click(page, "Undo changes …")
    preview(page, good)
    roll_back(page)
    expect(page.locator("#view .notice.warn")).to_contain_text("Some keys were not rolled back.")
    skipped = page.get_by_role("group", name="Skipped keys")
    expect(skipped.locator("tbody tr")).to_contain_text(["TTL"] * 2 + ["belongs to a lease"] * 3)
    expect(skipped.get_by_role("button")).to_have_count(2)
    for offer, action in (("New key app/cart", "Create"), ("Replace app/login", "Replace")):
        click(page, offer)
        expect(page.get_by_label("TTL", exact=True)).to_have_value("")
        check_access()
        page.get_by_label("TTL", exact=True).fill("2h")
        click(page, action)
        expect_text(page, f"{offer.split()[-1]} has its old value")
    cart, login = ada.get("app/cart"), ada.get("app/login")
    assert (cart.value, cart.content_type, cart.ttl_s) == (b"a\r\n\xff", "text/x", 7200)
    assert (login.text, login.ttl_s) == ("good", 7200)


def test_old_value_that_had_no_ttl_comes_back_without_one(page: Page, ada: Client) -> None:
    good = ada.put("app/mode", "good").revision
    ada.put("app/mode", "bad", ttl=3600)
    page.evaluate("location.hash = 'keys?prefix=app/&rollback=true'")
    preview(page, good)
    click(page, "Replace app/mode")
    expect(page.get_by_role("dialog")).to_contain_text("had no TTL")
    click(page, "Replace")
    expect_text(page, "app/mode has its old value, without a TTL.")
    item = ada.get("app/mode")
    assert (item.text, item.ttl_s) == ("good", None)


def test_rollback_accepts_the_time_of_a_deleted_key_and_has_its_button_on_top(
    page: Page, ada: Client
) -> None:
    page.context.new_cdp_session(page).send("Emulation.setTimezoneOverride", {"timezoneId": "Asia/Tokyo"})
    ada.put("app/k", "good")
    written_s = time.time()
    block_until(lambda: time.time() > written_s + 2, "the shown second begins after the write")
    ada.delete("app/k")
    for name in ("Show deleted keys", "Undo changes …"):
        click(page, name)
    preview(page, page.get_by_role("group", name="Deleted keys").locator("time").inner_text())
    expect(page.locator("button:text-is('Roll back'), .change h3")).to_have_text(
        ["Roll back", "Restore app/k"]
    )


def test_continue_button_completes_interrupted_rollback(page: Page, ada: Client) -> None:
    good = ada.put("app/k", "good").revision
    ada.put("app/k", "bad")
    click(page, "Undo changes …")
    preview(page, "soon")
    expect_text(page, "is not a point in time")
    preview(page, good)
    page.route("**/v1/rollback*", lambda route: route.abort(), times=1)
    roll_back(page)
    expect_text(page, "The rollback may be incomplete")
    click(page, "Continue")
    expect_text(page, "Restored 1 key")
    assert read_app_values(ada) == {"app/k": "good"}


def test_rollback_time_is_interpreted_in_browser_time_zone(page: Page, ada: Client) -> None:
    page.context.new_cdp_session(page).send("Emulation.setTimezoneOverride", {"timezoneId": "Asia/Tokyo"})
    click(page, "Undo changes …")
    with page.expect_request("**/v1/diff*") as request:
        preview(page, "2020-01-02 09:00")
    assert "from=2020-01-02T00%3a00%3a00" in request.value.url
    with page.expect_request("**/v1/diff*") as request:
        preview(page, "00:00")  # Any later time of day may still be in the future.
    assert "T15%3a00%3a00" in request.value.url


def test_deleted_folder_is_linked_and_its_preview_names_every_key(
    page: Page, ada: Client, check_access: Callable[[], None]
) -> None:
    names = [f"app/old/db/{number:03}" for number in range(230)]
    good = max(ada.put(name, "good").revision for name in names)
    ada.delete_prefix("app/old/")
    ada.put("app/other", "newer")
    click(page, "Show deleted keys")
    page.get_by_role("group", name="Deleted keys").get_by_role("link", name="old/", exact=True).first.click()
    expect_text(page, "There are no keys here")
    click(page, "Undo changes …")
    preview(page, good)
    more = page.get_by_role("group", name="More keys").locator("tbody tr")
    expect(more).to_have_text([f"{name}Restore" for name in names[20:220]])
    check_access()
    click(page, "Next page of more keys")
    expect(more).to_have_text([f"{name}Restore" for name in names[220:]])
    expect_text(page, "201 to 210 of 210")
    click(page, "Previous page of more keys")
    expect(more).to_have_count(200)
    roll_back(page)
    expect_text(page, "Restored 230 keys, deleted 0")
    assert read_app_values(ada) == dict.fromkeys(names, "good") | {"app/other": "newer"}


def test_rollback_keeps_its_undo_after_another_tab_but_not_its_preview(page: Page, visited: Client) -> None:
    def leave_and_return() -> None:
        click(page, "Cluster")
        expect_text(page, "Timeline")
        page.go_back()
        expect(page.get_by_label("Return to")).to_have_value("1")

    for color in ("red", "green"):
        visited.put("color", color)
    page.evaluate("location.hash = 'keys?rollback=true'")
    page.get_by_label("Return to").fill("1")
    click(page, "Preview")
    expect_text(page, "Preview: 1 key to restore")
    leave_and_return()
    expect(page.get_by_role("button", name="Roll back")).to_have_count(0)
    for name in ("Preview", "Roll back", "Confirm"):
        click(page, name)
    expect_text(page, "Restored 1 key")
    leave_and_return()
    for name in ("Preview the undo", "Roll back", "Confirm"):
        click(page, name)
    expect(page.locator(".list li")).to_have_text(["colorgreen"])
    expect_text(page, "Restored 1 key")
    assert visited.get("color").text == "green"


def test_key_that_was_brought_back_from_the_preview_is_not_listed_as_skipped(page: Page, ada: Client) -> None:
    ada.put("app/login", "good", ttl=3600)
    good = ada.put("app/plain", "good").revision
    ada.delete_prefix("app/")
    click(page, "Undo changes …")
    preview(page, good)
    click(page, "New key app/login")
    page.get_by_label("TTL", exact=True).fill("2h")
    click(page, "Create")
    expect_text(page, "app/login has its old value")
    roll_back(page)
    expect(page.locator("#view .notice.good")).to_contain_text("Restored 2 keys, deleted 0, skipped 0.")
    preview(page, good)
    expect_text(page, "The keys already match that point in time.")


def test_preview_of_many_keys_with_a_ttl_shows_progress_and_brings_all_back(
    page: Page, ada: Client, check_access: Callable[[], None]
) -> None:
    names = [f"app/logins/{number:03}" for number in range(205)]
    ada.batch([Put(name, name, ttl=3600) for name in names])
    good = ada.put("app/logins/held", "held", lease=ada.grant(3600).lease).revision
    ada.delete_prefix("app/")
    click(page, "Undo changes …")
    with hold_request(page, "**/v1/leases/*") as held:
        preview(page, good)
    expect_text(page, "Telling TTLs from leases: 4 of 200.")
    held[0].continue_()
    click(page, "Next page of skipped keys")
    click(page, "New key app/logins/held")
    expect_text(page, "app/logins/held belongs to a lease.")
    expect(page.get_by_label("New key app/logins/204")).to_be_visible()
    ada.put(names[0], "newer")
    click(page, "Create the deleted keys with a TTL again …")
    check_access()
    page.get_by_label("TTL", exact=True).fill("2h")
    click(page, "Create all")
    expect_text(page, "Created 204 keys again, with a TTL of 2h. The others exist again")
    assert read_app_values(ada) == dict(zip(names, ["newer", *names[1:]], strict=True))
    assert ada.get(names[-1]).ttl_s == 7200
