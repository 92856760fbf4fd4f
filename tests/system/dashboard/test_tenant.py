"""A browser test that the dashboard shows a tenant its own data, and no errors."""

from collections.abc import Callable

import pytest
from playwright.sync_api import Page, Response, expect

from raftkv import Client, Job
from tools.harness.browser import click, expect_text, find_rows, sign_in

pytestmark = pytest.mark.deep


def fill(client: Client, tenant: str) -> int:
    """Give a tenant some of everything, and return the lease of its lock."""

    def reject(job: Job) -> None:
        raise OSError

    client.put(f"{tenant}login", "ada", ttl="1h")
    queue = client.queue(f"{tenant}mail", ttl=3600, max_attempts=1)
    queue.put("payload", id="welcome")
    queue.work(reject, max_jobs=1)
    client.put(
        f"schedules/{{{tenant}nightly}}/state", {"cron": "0 0 1 1 *", "timezone": "UTC", "last": 1, "runs": 0}
    )
    client.rate_limiter(f"{tenant}api", rate=5, per=3600).acquire()
    return client.locks.acquire(f"{tenant}deploy", client.grant("1h").lease, value="worker-1").lease


def test_tenant_sees_its_own_data_on_every_tab_and_no_request_is_refused(
    page: Page, root: Client, check_access: Callable[[], None]
) -> None:
    def record_refusal(response: Response) -> None:
        if response.status == 403:
            refused.append(response.url)

    root.tenants.create("rival/")
    fill(root, "rival/")
    token = root.tenants.create("acme/").token
    with Client(root.endpoints, token=token) as acme:
        lease = fill(acme, "acme/")
    refused: list[str] = []
    page.on("response", record_refusal)
    page.goto(f"{root.endpoints[0]}/ui")
    sign_in(page, token)
    for view, texts in {
        "cluster": ["Healthy.", "Jobs 1 failed"],
        "keys": ["acme/"],
        "keys?search=a&values=on": ["acme/login"],
        "keys?prefix=acme/&key=acme/login": ["Expires in", "Renew", "created"],
        "jobs": ["acme/mail", "acme/nightly"],
        "jobs?queue=acme/mail&state=dead": ["OSError", "Retry all"],
        "jobs?queue=acme/mail&state=finished": ["The history reaches back"],
        "jobs?queue=acme/mail&job=welcome": ["Traceback", "Outcome"],
        "jobs?schedule=acme/nightly": ["Recent runs"],
        "coordination": ["acme/api", "acme/deploy", "worker-1", "Release"],
        "coordination?name=depl": ["worker-1", "Release"],
        f"coordination?lease={lease}": ["acme/deploy"],
        **{view: ["the permission admin"] for view in ("activity", "access", "operations")},
    }.items():
        page.evaluate("(view) => (location.hash = view)", view)
        for text in texts:
            expect_text(page, text)
        expect(page.locator("#view .notice:is(.bad, .warn)")).to_have_count(0)
        assert "rival" not in page.inner_text("body"), view
    click(page, "Coordination")
    expect(find_rows(page, "Current windows")).to_have_count(1)
    check_access()
    assert not refused
