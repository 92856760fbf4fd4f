"""Browser tests that Jobs and Coordination mark their data as stale while there is no quorum."""

import pytest
from playwright.sync_api import Page, expect

from raftkv.testing import LocalCluster
from tools.harness.waiting import DEADLINE_S

pytestmark = pytest.mark.deep

# The cards of each view.
VIEWS = {
    "jobs": ["Queues", "Schedules"],
    "jobs?schedule=missing": ["Schedule missing"],
    "jobs?queue=mail": ["Queue mail"],
    "jobs?queue=mail&job=a": ["Job a"],
    "jobs?queue=mail&job=missing": ["Job missing"],
    "coordination?name=mail": ["Locks and semaphores", "Elections", "Rate limiters", "Services", "Leases"],
    "coordination": ["Locks and semaphores", "Elections", "Rate limiters", "Services", "Leases"],
}


def test_every_card_is_marked_until_the_quorum_is_back(page: Page, cluster: LocalCluster) -> None:
    with cluster.client(timeout=DEADLINE_S) as client:
        client.queue("mail").put_many({"a": "payload"})
    page.goto(f"{cluster.nodes[0].url}/ui#jobs")
    expect(page.get_by_role("link", name="1 waiting in mail")).to_be_visible()
    marks = page.locator("#view .notice")
    expect(marks).to_have_count(0)
    for node in cluster.nodes[1:]:
        node.kill()
    for view, titles in VIEWS.items():
        page.evaluate("(view) => (location.hash = view)", view)
        for title in titles:
            card = page.locator("section", has=page.get_by_role("heading", name=title, exact=True))
            expect(card).to_contain_text("Stale: this data is from n1")
        if view == "jobs?queue=mail":
            expect(page.locator("#view :is(.notice, nav)")).to_contain_text(["Stale", "Waiting 1"])
        if "job=" in view:
            expect(marks.last).to_have_text("Outcomes and attempts are unknown. They need a quorum.")
    for node in cluster.nodes[1:]:
        node.start()
    expect(marks).to_have_count(0)
