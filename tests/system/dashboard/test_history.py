"""The page shows who changed a key and when, and brings earlier values back."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from raftkv import Client
from raftkv.testing import LocalCluster
from tests.support.dashboard.browser import click, see
from tests.support.etcd.servers import Server
from tests.support.waiting import DEADLINE_S

pytestmark = pytest.mark.deep

TOKEN = "0123456789abcdef0123"


@pytest.fixture
def ada(page: Page, tmp_path: Path) -> Iterator[Client]:
    """Her client. The page shows the folder ``app/`` to root."""
    (tmp_path / "token").write_text(TOKEN)
    with LocalCluster(1, directory=tmp_path, options=[f"--root-token-file={tmp_path / 'token'}"]) as cluster:
        root = Server(cluster.nodes[0].port, f"Bearer {TOKEN}")
        root.send("/v1/roles/app", {"permissions": [{"actions": ["read", "write"], "prefix": "app/"}]}, "PUT")
        root.send("/v1/users/ada", {"roles": ["app"]}, "PUT")
        page.add_init_script(f"sessionStorage.setItem('authorization', 'Bearer {TOKEN}')")
        page.goto(f"{root.url}/ui#keys?prefix=app/")
        with cluster.client(token=root.call("/v1/tokens", user="ada")["token"], timeout=DEADLINE_S) as client:
            yield client


def revert(page: Page, revision: int) -> None:
    click(page, f"Revert to revision {revision}")
    click(page, "Confirm")


def test_versions_with_times_and_users(page: Page, ada: Client, check_access: Callable[[], None]) -> None:
    began = datetime.now(UTC).replace(microsecond=0)
    leased = ada.put("app/k", "leased", ttl=3600).revision
    revisions = [
        ada.put("app/k", f"value {each}", content_type=f"text/v{each}").revision for each in range(7)
    ]
    click(page, "Refresh")
    click(page, "k")
    versions = page.get_by_role("article")
    expect(versions).to_have_count(5)
    expect(versions.first).to_contain_text("by ada")
    assert began <= datetime.fromisoformat(str(versions.first.locator("time").get_attribute("datetime")))
    click(page, "Older versions")
    expect(versions.locator("ins")).to_have_text(
        [*(f"+ value {each}" for each in range(6, -1, -1)), "+ leased"]
    )
    expect(page.get_by_role("button", name="Older versions")).to_be_hidden()
    for revision in (leased, revisions[-1]):
        expect(page.get_by_role("button", name=f"Revert to revision {revision}", exact=True)).to_have_count(0)
    check_access()

    ada.put("app/k", "meanwhile")
    revert(page, revisions[0])
    see(page, "Not reverted: someone else")
    expect(versions.first).to_contain_text("+ meanwhile")
    revert(page, revisions[3])
    see(page, "Reverted, as revision")
    expect(versions.first).to_contain_text("by root")
    item = ada.get("app/k")
    assert (item.text, item.content_type) == ("value 3", "text/v3")


def test_a_deleted_key_comes_back(page: Page, ada: Client, check_access: Callable[[], None]) -> None:
    revision = ada.put(b"app/\xff", b"\0\xfe").revision
    ada.delete(b"app/\xff")
    click(page, "Show deleted keys")
    expect(page.get_by_role("group", name="Deleted keys").locator("tbody tr")).to_contain_text(["ada"])
    check_access()
    click(page, "app/\\xff")
    see(page, f"Revision {revision + 1}: deleted")
    revert(page, revision)
    see(page, "Reverted, as revision")
    assert ada.get(b"app/\xff").value == b"\0\xfe"
    click(page, "Show deleted keys")
    see(page, "The history has none here.")
