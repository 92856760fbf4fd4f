"""Test for dashboard failover right after the page loads.

This is the only browser test that isn't ``deep``. It downloads nothing, so the gate can run it.
"""

from playwright.sync_api import Page, expect

from raftkv.testing import LocalCluster
from tools.harness.browser import click
from tools.harness.waiting import DEADLINE_S


def test_dashboard_fails_over_when_serving_node_dies_after_first_poll(
    page: Page, cluster: LocalCluster
) -> None:
    with cluster.client(timeout=DEADLINE_S) as client:
        client.put("key", "still there")
    page.add_init_script("Object.defineProperty(document, 'hidden', {value: true})")  # so it polls only once
    page.goto(f"{cluster.nodes[0].url}/ui#keys")
    expect(page.get_by_role("link", name="key", exact=True)).to_be_visible()
    cluster.nodes[0].kill()
    click(page, "key")
    expect(page.get_by_role("group", name="Value")).to_contain_text("still there")
