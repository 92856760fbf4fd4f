"""Browser tests that the page's values, messages and suggestions follow the cluster."""

from collections.abc import Callable
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from raftkv import Client, Put
from raftkv.testing import LocalCluster
from tests.support.etcd.servers import GatewayClient
from tools.harness.browser import click, expect_text
from tools.harness.waiting import DEADLINE_S

pytestmark = pytest.mark.deep

TOKEN = "0123456789abcdef0123"


def test_open_key_follows_despite_a_selection_and_after_its_deletion(page: Page, visited: Client) -> None:
    visited.put("color", "red")
    page.evaluate("location.hash = 'keys?key=color'")
    value = page.get_by_role("group", name="Value").first
    value.evaluate("(value) => getSelection().selectAllChildren(value)")
    visited.put("color", "green")
    expect(value).to_have_text("green")

    page.get_by_role("article").last.hover()
    visited.put("color", "blue")
    click(page, "Refresh")
    expect(page.get_by_role("article").first).to_contain_text("+ blue")

    for name in ("Delete", "Confirm"):
        click(page, name)
    expect_text(page, "Deleted.")
    visited.put("color", "black")
    expect_text(page, "This key was created again after you deleted it.")
    assert "Deleted." not in page.inner_text("body")


def test_outage_suggests_the_dead_member_and_its_errors_end_with_it(
    page: Page, cluster: LocalCluster, check_access: Callable[[], None]
) -> None:
    with cluster.client(timeout=DEADLINE_S) as client:
        client.put("color", "red")
    page.goto(f"{cluster.nodes[0].url}/ui#operations")
    expect_text(page, "3 of 3 nodes up")
    cluster.nodes[2].kill()
    expect(page.get_by_role("combobox", name="Member")).to_have_value("n3")
    expect(page.get_by_label("New leader")).not_to_have_value("n3")
    check_access()

    page.evaluate("location.hash = 'keys?key=color'")
    click(page, "Edit")
    cluster.nodes[1].kill()
    expect_text(page, "No quorum: 1 of 3")
    click(page, "Save")
    error = page.locator("form .notice")
    expect(error).to_contain_text("quorum")
    cluster.nodes[1].start()
    expect(error).to_contain_text("This failed during an outage, which is over.")
    expect(page.locator("#view")).not_to_contain_text("quorum")
    check_access()


def test_user_over_the_request_limit_is_told_so(
    page: Page, tmp_path: Path, check_access: Callable[[], None]
) -> None:
    (tmp_path / "token").write_text(TOKEN)
    with LocalCluster(1, directory=tmp_path, options=[f"--root-token-file={tmp_path / 'token'}"]) as cluster:
        root = GatewayClient(cluster.nodes[0].port, f"Bearer {TOKEN}")
        root.send("/v1/roles/all", {"permissions": [{"actions": ["read"], "prefix": ""}]}, "PUT")
        root.send("/v1/users/ada", {"roles": ["all"]}, "PUT")
        token = root.call("/v1/tokens", user="ada")["token"]
        page.add_init_script(f"sessionStorage.setItem('authorization', 'Bearer {token}')")
        page.goto(f"{root.url}/ui")
        expect_text(page, "Healthy.")
        root.send("/v1/users/ada", {"limits": {"requests_per_s": 1}}, "PUT")
        # Another program of this user takes each request that the limit allows.
        page.evaluate("""() => {
          const headers = { Authorization: sessionStorage.authorization };
          window.rival = setInterval(() => fetch("/v1/status", { headers }), 50);
        }""")
        expect(page.locator("#health")).to_contain_text("You are over your request limit.")
        expect(page.locator(".node.leader")).to_have_count(1)
        check_access()
        page.evaluate("clearInterval(rival)")
        root.send("/v1/users/ada", {"limits": {"requests_per_s": 0}}, "PUT")
        expect_text(page, "Healthy.")
    expect_text(page, "No node responds.")


def test_leases_go_on_after_the_first_page(
    page: Page, visited: Client, check_access: Callable[[], None]
) -> None:
    visited.batch([Put(f"k{number}", "v", ttl=72 * 3600 - 60) for number in range(103)])
    click(page, "Coordination")
    rows = page.get_by_role("group", name="Leases").locator("tbody tr")
    expect(rows).to_have_count(100)
    click(page, "Next page")
    expect(rows).to_contain_text(["2 days 23 h"] * 3)
    expect(rows).to_have_count(3)
    check_access()
