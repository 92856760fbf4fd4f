"""Browser tests for creating and editing a key: its TTL, its content type, uploads and drafts."""

from collections.abc import Callable

import pytest
from playwright.sync_api import FilePayload, Page, expect

from raftkv import Client, Permission
from tools.harness.browser import click, expect_text

pytestmark = pytest.mark.deep

HOUR_S = 3600
ALL_BYTES = FilePayload(name="logo.png", mimeType="image/png", buffer=bytes(range(256)) + b"\r\n")


def edit(page: Page, key: str, text: str) -> None:
    page.evaluate("(key) => (location.hash = `keys?key=${key}`)", key)
    click(page, "Edit")
    page.get_by_role("textbox", name="Value").fill(text)


def test_edit_keeps_the_ttl_and_the_content_type(page: Page, visited: Client) -> None:
    visited.put("session", "old", ttl=HOUR_S, content_type="text/x; name=grün€")
    before = visited.get("session")
    edit(page, "session", "new")
    click(page, "Save")
    expect_text(page, "Saved as revision")
    after = visited.get("session")
    assert (after.text, after.lease, after.content_type) == ("new", before.lease, "text/x; name=grün€")
    assert visited.touch("session")  # The TTL is still the key's own.


def test_edit_changes_gives_and_removes_a_ttl_but_leaves_a_lease_alone(
    page: Page, visited: Client, check_access: Callable[[], None]
) -> None:
    visited.put("session", "old", ttl=72 * HOUR_S)
    for shown, typed, ttl_s in (("3d", "2h", 2 * HOUR_S), ("2h", "", None), ("", "90m", 5400)):
        edit(page, "session", "old")
        expect(page.get_by_label("TTL")).to_have_value(shown)
        page.get_by_label("TTL").fill(typed)
        click(page, "Save")
        expect_text(page, "Saved as revision")
        assert visited.get("session").ttl_s == ttl_s
    click(page, "Edit")
    check_access()
    lease = visited.grant(HOUR_S)
    visited.put("held", "old", lease=lease.lease)
    page.evaluate("location.hash = 'keys?key=held'")
    expect_text(page, "unless its lease is renewed")
    edit(page, "held", "new")
    expect(page.get_by_label("TTL")).to_be_hidden()
    click(page, "Save")
    expect_text(page, "Saved as revision")
    assert visited.get("held").lease == lease.lease


def test_key_that_expires_during_an_edit_is_only_created_again_on_purpose(
    page: Page, visited: Client, check_access: Callable[[], None]
) -> None:
    page.clock.install()
    visited.put("session", "old", ttl=HOUR_S, content_type="text/x")
    edit(page, "session", "new")
    # Only the time tells the page that a key has expired. A shortened TTL would show in the editor.
    visited.delete("session")
    page.clock.fast_forward(HOUR_S * 1000)
    for _ in range(2):
        click(page, "Save")
        expect_text(page, "Not saved: this key has expired.")
    check_access()
    assert visited.get("session") is None
    expect(page.get_by_label("TTL")).to_have_value("1h")
    click(page, "Create it again")
    expect_text(page, "Saved as revision")
    item = visited.get("session")
    assert (item.text, item.content_type) == ("new", "text/x")
    assert 0 < item.remaining_s <= HOUR_S


@pytest.mark.parametrize(
    ("ttl", "reason"), [(None, "someone else has deleted this key"), (HOUR_S, "this key was deleted")]
)
def test_deleted_key_is_not_said_to_have_expired(
    page: Page, visited: Client, ttl: int | None, reason: str
) -> None:
    visited.put("session", "old", ttl=ttl)
    edit(page, "session", "new")
    visited.delete("session")
    click(page, "Save")
    expect_text(page, f"Not saved: {reason}")
    page.get_by_label("TTL").fill("")
    click(page, "Create it again")
    expect_text(page, "Saved as revision")
    assert visited.get("session").remaining_s is None


def test_new_key_stores_a_file_exactly_with_a_ttl_and_a_content_type(
    page: Page, visited: Client, check_access: Callable[[], None]
) -> None:
    visited.put("taken", "theirs")
    click(page, "Keys")
    page.get_by_label("Or upload a file").set_input_files(ALL_BYTES)
    page.get_by_label("Content type").fill("image/png")
    check_access()
    for key, ttl, text in (
        ("taken", "1h", "Not created: taken already exists"),
        ("logo", "soon", "Ttl: "),
        ("logo", "1h", "Expires in"),
    ):
        page.get_by_label("Key", exact=True).fill(key)
        page.get_by_label("TTL").fill(ttl)
        click(page, "Create")
        expect_text(page, text)
    item = visited.get("logo")
    assert (item.value, item.content_type) == (ALL_BYTES["buffer"], "image/png")
    assert 0 < item.remaining_s <= HOUR_S
    assert visited.get("taken").text == "theirs"


@pytest.mark.usefixtures("visited")
def test_file_that_is_too_large_is_refused_with_the_limit(page: Page) -> None:
    click(page, "Keys")
    page.get_by_label("Key", exact=True).fill("video")
    page.get_by_label("Or upload a file").set_input_files(ALL_BYTES | {"buffer": bytes(20_000_000)})
    click(page, "Create")
    expect(page.locator("#view .notice.bad")).to_contain_text("--max-value-bytes")


def test_new_key_keeps_its_fields_until_it_is_created(page: Page, visited: Client) -> None:
    visited.put("app/other", "v")
    click(page, "Keys")
    name, value = page.get_by_label("Key", exact=True), page.get_by_role("textbox", name="Value")
    value.fill("typed")
    click(page, "app/")
    expect(name).to_have_value("app/")
    name.fill("app/new")
    page.get_by_label("Or upload a file").set_input_files(ALL_BYTES)
    click(page, "Cluster")
    expect_text(page, "Timeline")
    click(page, "Keys")
    click(page, "Remove the file")
    click(page, "Create")
    expect_text(page, "version 1")
    item = visited.get("app/new")
    assert (item.text, item.content_type, item.remaining_s) == ("typed", None, None)
    click(page, "New key")
    expect(name).to_have_value("")
    expect(value).to_have_value("")


def test_errors_of_the_browser_are_put_into_words(page: Page, visited: Client) -> None:
    visited.put("binary", b"\0")
    edit(page, "binary", "not base64!")
    click(page, "Save")
    expect_text(page, "Not saved: this isn't base64")
    page.get_by_role("textbox", name="Value").fill("AQ==")
    page.route("**/v1/kv/binary?if_revision=*", lambda route: route.fulfill(body="<h1>A proxy's page</h1>"))
    click(page, "Save")
    expect_text(page, "The response was cut off, or didn't come from a node. It may have been applied")


def test_typed_ttl_and_renew_restart_the_expiry_but_an_untouched_field_keeps_it(
    page: Page, root: Client, visit_as: Callable[..., None]
) -> None:
    def put_with_ten_minutes_left() -> None:
        put = {"key": "app/login", "value": "old", "ttl": "30m", "remaining": "10m"}
        headers = page.evaluate("({Authorization: sessionStorage.authorization})")
        assert page.request.post(
            f"{root.endpoints[0]}/v1/txn", data={"then": [{"put": put}]}, headers=headers
        ).ok
        expect_text(page, "Expires in 9 min")

    visit_as("keys?key=app/login", Permission(("read", "write"), prefix="app/"))
    put_with_ten_minutes_left()
    edit(page, "app/login", "new")
    expect(page.locator("section", has=page.get_by_label("TTL"))).to_contain_text(
        "Saving restarts the TTL only"
    )
    click(page, "Save")
    expect_text(page, "Saved as revision")
    assert root.get("app/login").remaining_s <= 600
    click(page, "Edit")
    page.get_by_label("TTL").fill("30m")
    click(page, "Save")
    expect_text(page, "Expires in 29 min")
    put_with_ten_minutes_left()
    click(page, "Renew")
    expect_text(page, "Renewed.")
    item = root.get("app/login")
    assert (item.text, item.ttl_s, item.remaining_s > 600) == ("old", 1800, True)


def test_colleagues_ttl_is_shown_and_never_overwritten_unasked(page: Page, visited: Client) -> None:
    visited.put("login", "old", ttl="30m")
    edit(page, "login", "mine")
    visited.touch("login", ttl="1d")
    expect(page.get_by_label("TTL")).to_have_value("1d")
    page.get_by_label("TTL").fill("2h")
    visited.touch("login", ttl="7d")
    expect_text(page, "Expires in 6 days")
    click(page, "Save")
    expect_text(page, "changed its TTL meanwhile. It has a TTL of 7d now, instead of a TTL of 1d.")
    assert visited.get("login").ttl_s == 7 * 24 * HOUR_S
    click(page, "Replace their change")
    expect_text(page, "Saved as revision")
    assert visited.get("login").ttl_s == 2 * HOUR_S

    edit(page, "login", "mine again")
    visited.put("login", "mine", ttl="3d")
    click(page, "Save")
    expect_text(page, "It has a TTL of 3d now, instead of a TTL of 2h.")
    click(page, "Replace their change")
    expect_text(page, "Saved as revision")
    item = visited.get("login")
    assert (item.text, item.ttl_s) == ("mine again", 72 * HOUR_S)


def test_refused_delete_shows_the_change_that_was_made(page: Page, visited: Client) -> None:
    visited.put("color", "red")
    page.evaluate("location.hash = 'keys?key=color'")
    click(page, "Delete")
    visited.put("color", "green")
    click(page, "Confirm")
    expect_text(page, "Not deleted: someone else has changed this key meanwhile. Their change is below.")
    expect(page.get_by_role("article").first).to_contain_text("+ green")


def test_changed_ttl_is_named_even_if_the_key_has_the_edited_value(page: Page, visited: Client) -> None:
    visited.put("login", "old", ttl="30m")
    edit(page, "login", "new")
    visited.put("login", "new", ttl="3d")
    click(page, "Save")
    expect_text(page, "The key has this value already.")
    assert "It has a TTL of 3d now, instead of a TTL of 30m." in page.inner_text("#view")
