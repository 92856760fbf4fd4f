"""Browser test for what a laptop's screen shows during steps 3 to 5 of the README's quick start."""

import re
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect

from raftkv.testing import LocalCluster

pytestmark = pytest.mark.deep


def expect_overview_in_viewport(page: Page) -> None:
    cards = [f"section:has({content})" for content in (".network", ".log", ".timeline")]
    for selector in ("#health", *cards, ".timeline li:nth-child(5)"):
        expect(page.locator(selector)).to_be_in_viewport(ratio=0.999)


@pytest.mark.parametrize("size", [3, 5])
def test_failover_and_quorum_loss_are_visible_without_scrolling(
    page: Page, tmp_path: Path, size: int
) -> None:
    banner = page.locator("#health")
    timeline = page.locator(".timeline")
    page.set_viewport_size({"width": 1366, "height": 768})
    # The browser competes for CPU.
    options = ["--election-timeout-min=2s", "--election-timeout-max=3s"]
    with LocalCluster(size, directory=tmp_path, options=options) as cluster:
        # The banner is tallest if the node that served the page is down.
        old = cluster.leader()
        page.goto(f"{old.url}/ui")
        expect(page.get_by_role("cell", name="live", exact=True)).to_have_count(size)
        expect(banner).to_contain_text("Healthy")
        expect_overview_in_viewport(page)

        old.kill()
        expect(banner).to_contain_text(re.compile(rf"n\d took over from {old.name} in [\d.]+ m?s"))
        expect(timeline).not_to_contain_text("Quorum")
        expect_overview_in_viewport(page)

        new = cluster.leader()
        followers = [node for node in cluster.nodes if node not in (old, new)]
        killed = [*followers[size // 2 :], new]
        for node in killed:
            node.kill()
        expect(banner).to_contain_text("No quorum")
        expect(timeline.get_by_text("Quorum lost").first).to_be_in_viewport()
        expect_overview_in_viewport(page)

        # The first leader lacks an entry, so the winner is a follower that saw its leader fail.
        old.start()
        expect(timeline.get_by_text("Quorum restored").first).to_be_in_viewport()
        expect_overview_in_viewport(page)

        for node in killed:
            node.start()
        expect(banner).to_contain_text("Healthy")
        page.reload()
        expect(page.get_by_role("cell", name="live", exact=True)).to_have_count(size)
        expect(timeline).to_contain_text(re.compile("Quorum restored.*Quorum lost"))
        expect(timeline).not_to_contain_text(f"last heard from {new.name}")
        expect(banner).not_to_contain_text("took over")
        expect_overview_in_viewport(page)
