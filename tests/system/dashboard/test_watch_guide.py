"""Test for the watch guide's ``EventSource`` example, in a real browser with scripted responses."""

from pathlib import Path

import pytest
from playwright.sync_api import Page, Route

pytestmark = pytest.mark.deep

GUIDE = Path(__file__).parents[3] / "docs/guide/watches.md"
NODE = "http://127.0.0.1:8001"


def put_events(*event_ids: str) -> str:
    return "".join(f'id: {event_id}\nevent: put\ndata: {{"key":"{event_id}"}}\n\n' for event_id in event_ids)


def test_event_source_example_resumes_after_503_and_stops_after_410(page: Page) -> None:
    responses = [
        (200, put_events("7", "8.1")),  # The stream breaks within revision 8.
        (503, ""),
        (503, ""),
        (200, put_events("8.1", "8")),
        (410, ""),
        (410, ""),
    ]
    urls: list[str] = []

    def respond(route: Route) -> None:
        urls.append(route.request.url)
        status, events = responses.pop(0)
        route.fulfill(status=status, content_type="text/event-stream", body=f"retry: 1\n\n{events}")

    page.route(f"{NODE}/", lambda route: route.fulfill(content_type="text/html", body=""))
    page.route(lambda url: "/v1/watch" in url, respond)
    page.goto(NODE)
    page.add_script_tag(
        content="""
        const seen = [];
        console.log = (change) => seen.push(change.key);
        console.error = (status) => seen.push(status);
        """
    )
    page.add_script_tag(content=GUIDE.read_text().split("```js\n")[1].split("```")[0])
    page.wait_for_function("seen.includes(410)")
    assert page.evaluate("seen") == ["7", "8.1", "8", 410]
    assert urls[3].endswith("&from=8")
