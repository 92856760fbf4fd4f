"""Tests for managing users, roles and tokens on the dashboard's Access page."""

import json
from base64 import b64encode
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Page, Route, expect

from raftkv.testing import LocalCluster
from tests.support.etcd.servers import GatewayClient
from tools.harness.browser import click, expect_text

pytestmark = pytest.mark.deep

TOKEN = "0123456789abcdef0123"


@pytest.fixture
def root(tmp_path: Path) -> Iterator[GatewayClient]:
    (tmp_path / "token").write_text(TOKEN)
    with LocalCluster(1, directory=tmp_path, options=[f"--root-token-file={tmp_path / 'token'}"]) as cluster:
        yield GatewayClient(cluster.nodes[0].port, f"Bearer {TOKEN}")


def sign_in(page: Page, token: str) -> None:
    page.get_by_label("Token", exact=True).fill(token)
    click(page, "Use token")


def grant_permissions(page: Page) -> None:
    page.get_by_label("Role name").fill("app")
    page.get_by_label("Prefix (empty").fill("app/")
    page.get_by_role("checkbox", name="write").check()
    click(page, "Grant")
    expect_text(page, "read, write on the prefix app/")
    expect_text(page, "read on the prefix \\xff")  # the existing permission is preserved
    page.get_by_label("Role name").fill("ops")
    page.get_by_label("Applies to").select_option("admin")
    click(page, "Grant")
    expect(page.get_by_role("checkbox", name="ops")).to_be_visible()


def test_user_role_and_token_changes_on_access_page_take_effect_in_api(
    page: Page, tmp_path: Path, check_access: Callable[[], None]
) -> None:
    def confirm(name: str, text: str) -> None:
        click(page, name)
        click(page, "Confirm")
        expect_text(page, text)

    def write_as(authorization: str) -> int:
        return GatewayClient(root.port, authorization).send("/v1/kv/app/a", "v", "PUT")[0]

    (tmp_path / "token").write_text(TOKEN)
    with LocalCluster(1, directory=tmp_path, options=[f"--root-token-file={tmp_path / 'token'}"]) as cluster:
        root = GatewayClient(cluster.nodes[0].port, f"Bearer {TOKEN}")
        binary = {"actions": ["read"], "prefix_base64": "/w=="}
        assert root.send("/v1/roles/app", {"permissions": [binary]}, "PUT")[0] == 201
        page.add_init_script(f"sessionStorage.setItem('authorization', 'Bearer {TOKEN}')")
        page.goto(f"{root.url}/ui#access")

        grant_permissions(page)
        page.get_by_label("User name").fill("ada")
        page.get_by_label("Password (optional)").fill("pässword")
        page.get_by_role("checkbox", name="app").check()
        click(page, "Create user")
        expect_text(page, "Saved the user ada.")
        password = f"Basic {b64encode('ada:pässword'.encode()).decode()}"
        assert write_as(password) == 201
        page.get_by_label("User name").fill("ada")
        click(page, "Create user")
        expect_text(page, "the user ada already exists")

        page.get_by_label("For user").fill("ada")
        page.get_by_label("Valid for").fill("1h")
        click(page, "Create token")
        secret = page.locator(".notice code").inner_text()
        assert write_as(f"Bearer {secret}") == 200
        check_access()

        click(page, "Edit user ada")
        assert root.send("/v1/users/ada", {"limits": {"watches": 7}}, "PUT")[0] == 200
        click(page, "Save user")
        expect_text(page, "someone else has changed ada")
        page.reload()
        click(page, "Edit user ada")
        assert secret not in page.content()
        expect(page.get_by_label("Watches")).to_have_value("7")
        page.get_by_label("Remove the password").check()
        click(page, "Save user")
        expect_text(page, "Saved the user ada.")
        assert (write_as(password), write_as(f"Bearer {secret}")) == (401, 200)

        confirm("Revoke read, write on the prefix app/ from app", "Revoked the permission.")
        assert write_as(f"Bearer {secret}") == 403
        confirm(f"Delete token {secret.removeprefix('raftkv~').rpartition('~')[0]}", "Deleted the token")
        assert write_as(f"Bearer {secret}") == 401
        confirm("Delete role app", "Deleted the role app.")
        confirm("Delete user ada", "Deleted the user ada.")
        expect(page.get_by_role("group", name="Users")).to_have_count(0)
        assert [root.send(f"/v1/{path}", method="GET")[0] for path in ("roles/app", "users/ada")] == [
            404,
            404,
        ]


def test_role_with_a_space_is_granted_and_kept_exactly(page: Page, root: GatewayClient) -> None:
    for name in ("ops", "ops%20readonly"):
        root.send(f"/v1/roles/{name}", {"permissions": [{"actions": ["read"], "prefix": ""}]}, "PUT")
    page.goto(f"{root.url}/ui#access")
    sign_in(page, TOKEN)
    page.get_by_label("User name").fill("ada")
    page.get_by_role("checkbox", name="ops readonly").check()
    click(page, "Refresh")
    click(page, "Create user")
    expect_text(page, "Saved the user ada.")
    expect(page.locator("[name=role]:checked")).to_have_count(0)
    click(page, "Edit user ada")
    page.get_by_label("New password").fill("a new password")
    click(page, "Save user")
    expect_text(page, "Saved the user ada.")
    user = json.loads(root.send("/v1/users/ada", method="GET")[1])
    assert (user["roles"], user["has_password"]) == (["ops readonly"], True)


def test_prefix_that_ends_in_a_star_is_refused_but_a_stored_one_stays(
    page: Page, root: GatewayClient
) -> None:
    root.send("/v1/roles/app", {"permissions": [{"actions": ["read"], "prefix": "old/*"}]}, "PUT")
    page.goto(f"{root.url}/ui#access")
    sign_in(page, TOKEN)
    page.get_by_label("Role name").fill("app")
    for prefix, text in (
        ("app/*", "Enter app/ for all keys that begin with it."),
        ("*", "Leave it empty for all keys."),
        ("a*b/", "read on the prefix a*b/"),
    ):
        page.get_by_label("Prefix (empty").fill(prefix)
        click(page, "Grant")
        expect_text(page, text)
    permissions = json.loads(root.send("/v1/roles/app", method="GET")[1])["permissions"]
    assert sorted(permission["prefix"] for permission in permissions) == ["a*b/", "old/*"]


def test_sign_in_replaces_an_open_dialog_and_keeps_the_draft(page: Page, root: GatewayClient) -> None:
    root.send("/v1/roles/all", {"permissions": [{"actions": ["read", "write"], "prefix": ""}]}, "PUT")
    root.send("/v1/users/ada", {"roles": ["all"]}, "PUT")
    first, second = (root.call("/v1/tokens", user="ada") for _ in range(2))
    page.goto(f"{root.url}/ui#keys")
    sign_in(page, first["token"])
    page.get_by_label("Key", exact=True).fill("draft.json")
    click(page, "Create")
    expect(page.get_by_role("dialog")).to_be_visible()
    root.send(f"/v1/tokens/{first['id']}", method="DELETE")
    expect(page.get_by_role("dialog")).to_have_count(0)
    sign_in(page, TOKEN)
    expect(page.get_by_label("Key", exact=True)).to_have_value("")
    click(page, "Sign out")
    sign_in(page, second["token"])
    expect(page.get_by_label("Key", exact=True)).to_have_value("draft.json")
    assert root.send("/v1/kv/draft.json", method="GET")[0] == 404


def create_admin_tokens(root: GatewayClient) -> list[dict[str, str]]:
    root.send("/v1/roles/ops", {"permissions": [{"actions": ["admin"]}]}, "PUT")
    root.send("/v1/users/ada", {"roles": ["ops"]}, "PUT")
    return [root.call("/v1/tokens", user="ada") for _ in range(2)]


@pytest.mark.parametrize(
    ("view", "labels"),
    [
        ("access", ["User name", "Password (optional)", "Role name", "Description"]),
        ("operations", ["Id", "Peer address"]),
        ("keys?rollback=true", ["Return to"]),
    ],
    ids=["access", "operations", "rollback"],
)
def test_typed_text_survives_an_expiry_but_no_sign_out_and_is_shown_to_no_other_user(
    page: Page, root: GatewayClient, view: str, labels: list[str]
) -> None:
    first, second = create_admin_tokens(root)
    page.goto(f"{root.url}/ui#{view}")
    sign_in(page, first["token"])
    fields = [page.get_by_label(label, exact=True) for label in labels]
    for field in fields:
        field.fill("typed")
    root.send(f"/v1/tokens/{first['id']}", method="DELETE")
    for token, text in ((TOKEN, ""), (second["token"], "typed"), (second["token"], "")):
        sign_in(page, token)
        page.evaluate("(view) => (location.hash = view)", view)
        for field in fields:
            expect(field).to_have_value(text)
        click(page, "Sign out")


def test_edit_of_a_user_goes_on_after_another_tab_but_a_new_token_is_gone(
    page: Page, root: GatewayClient
) -> None:
    create_admin_tokens(root)
    page.goto(f"{root.url}/ui#access")
    sign_in(page, TOKEN)
    page.get_by_label("For user").fill("ada")
    click(page, "Create token")
    secret = page.locator(".notice code").inner_text()
    click(page, "Edit user ada")
    page.get_by_label("Watches").fill("7")
    page.get_by_role("checkbox", name="ops").uncheck()
    click(page, "Cluster")
    expect_text(page, "Timeline")
    root.send("/v1/users/bob", {"roles": []}, "PUT")
    click(page, "Access")
    expect_text(page, "bob")
    assert secret not in page.content()
    click(page, "Save user")
    expect_text(page, "Saved the user ada.")
    user = json.loads(root.send("/v1/users/ada", method="GET")[1])
    assert (user["roles"], user["limits"]["watches"]) == ([], 7)


def test_text_typed_during_a_slow_save_stays(page: Page, root: GatewayClient) -> None:
    def type_during_next_write(path: str, label: str, text: str) -> None:
        def forward(route: Route) -> None:
            if route.request.method != "GET":
                page.get_by_label(label).fill(text)
            route.continue_()

        page.unroute_all()
        page.route(f"**{path}*", forward)

    root.send("/v1/users/ada", {"roles": []}, "PUT")
    page.goto(f"{root.url}/ui#access")
    sign_in(page, TOKEN)
    click(page, "Edit user ada")
    type_during_next_write("/v1/users/ada", "Watches", "7")
    click(page, "Save user")
    expect_text(page, "What you have typed since isn't saved yet.")
    type_during_next_write("/v1/tokens", "For user", "bob")
    click(page, "Save user")
    expect_text(page, "New user")
    assert json.loads(root.send("/v1/users/ada", method="GET")[1])["limits"]["watches"] == 7

    page.get_by_label("For user").fill("ada")
    click(page, "Create token")
    expect_text(page, "Copy the token now")
    expect(page.get_by_label("For user")).to_have_value("bob")


def test_second_enter_creates_no_second_token(page: Page, root: GatewayClient) -> None:
    root.send("/v1/users/ada", {"roles": []}, "PUT")
    page.goto(f"{root.url}/ui#access")
    sign_in(page, TOKEN)
    for count in (1, 2):
        page.get_by_label("For user").fill("ada")
        page.keyboard.press("Enter")
        expect(page.get_by_role("button", name="Delete token")).to_have_count(count)
        expect(page.get_by_label("For user")).to_have_value("")
        page.keyboard.press("Enter")
    assert len(json.loads(root.send("/v1/tokens", method="GET")[1])["tokens"]) == 2
