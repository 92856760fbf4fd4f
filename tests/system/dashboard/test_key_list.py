"""Browser tests for the value previews in the Keys tab."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from raftkv import Client
from raftkv.testing import LocalCluster
from tools.harness.browser import click, expect_text
from tools.harness.waiting import DEADLINE_S

pytestmark = pytest.mark.deep


@pytest.fixture
def client(page: Page, tmp_path: Path) -> Iterator[Client]:
    with LocalCluster(1, directory=tmp_path) as cluster, cluster.client(timeout=DEADLINE_S) as client:
        page.goto(f"{cluster.nodes[0].url}/ui")
        yield client


def test_key_list_previews_values_as_text(
    page: Page, client: Client, check_access: Callable[[], None]
) -> None:
    previews = {
        "grün": "grün",
        "<img src=x><b>bold</b>": "<img src=x><b>bold</b>",
        "x" * 1000: "x" * 80 + "…",
        "": "(empty)",
        b"\xff": "(binary)",
        b"\0": "(binary)",
    }
    for number, value in enumerate(previews):
        client.put(f"key{number}", value)
    click(page, "Keys")
    expect(page.locator(".list a + *")).to_have_text(list(previews.values()))
    check_access()


def test_key_list_stops_fetching_large_values_but_lists_all_keys(page: Page, client: Client) -> None:
    for number in range(12):
        client.put(f"key{number}", "x" * 1_000_000)
    responses = []
    page.on("response", lambda response: responses.append(response))  # noqa: PLW0108 - Playwright rejects built-ins
    click(page, "Keys")
    expect_text(page, "too much data to preview")
    expect(page.locator(".list a")).to_have_count(12)
    assert sum(len(response.body()) for response in responses if "/v1/kv?" in response.url) < 6_000_000


@pytest.mark.usefixtures("client")
def test_rollback_is_shown_only_on_request(page: Page) -> None:
    click(page, "Keys")
    expect_text(page, "New key")
    assert "Roll back" not in page.inner_text("body")
    click(page, "Undo changes …")
    expect_text(page, "Roll back all keys")
