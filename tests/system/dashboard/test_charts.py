"""Tests for the axes and gaps of the charts, with scripted responses and a fake browser clock."""

import pytest
from playwright.sync_api import Locator, Page

pytestmark = pytest.mark.deep

WRITES = "Writes per second"
LATENCY = "Mean write latency"

# The page is hidden except for one poll after each call of ``poll``. Its timers run 100 times as fast.
SETUP = """async () => {
  let now = 0;
  let report = null;
  let isHidden = true;
  Date.now = () => now;
  Object.defineProperty(document, "hidden", { get: () => isHidden });
  window.fetch = async () => {
    isHidden = true;
    if (!report) throw new TypeError("Failed to fetch");
    return Response.json(report);
  };
  const setTimer = window.setTimeout;
  window.setTimeout = (action, delayMs) => setTimer(action, delayMs / 100);
  const { cluster, connect, subscribe } = await import("/model.js");
  const { charts } = await import("/cluster.js");
  window.poll = async ([second, nextReport]) => {
    now = 1000 * second;
    report = nextReport;
    if (cluster.urls.length) isHidden = false;
    else connect(["http://a"]);
    let draws = 0;
    await new Promise((resolve) => subscribe(undefined, () => draws++ && resolve()));
    document.body.replaceChildren(charts());
  };
}"""


@pytest.fixture(autouse=True)
def load_modules(page: Page, empty_page: None) -> None:
    page.evaluate(SETUP)


def poll(page: Page, total_writes_by_second: dict[int, int | None]) -> None:
    """Let the page poll a node at these seconds. Each write takes 30 ms. With None, the node is down."""
    for second, writes in total_writes_by_second.items():
        report = None
        if writes is not None:
            report = {"node": "n1", "revision": writes, "commits": writes, "commit_s": 0.03 * writes}
            report |= {"events": [], "peers": [], "members": ["n1"], "voters": ["n1"], "outgoing": []}
        page.evaluate("(args) => poll(args)", [second, report])


def find_chart(page: Page, title: str) -> Locator:
    return page.get_by_role("img", name=title)


def read_labels(chart: Locator, axis: str) -> list[str]:
    return chart.locator(f".{axis}-axis text").all_text_contents()


def read_lines(page: Page, title: str) -> list[list[tuple[int, int]]]:
    """Return the points of each unbroken line as (seconds ago, value), according to the axes' labels."""
    chart = find_chart(page, title)
    span_s = int(read_labels(chart, "time")[0].split()[0])
    top = int(read_labels(chart, "value")[-1].split()[0])

    def read_point(coordinates: str) -> tuple[int, int]:
        x, y = map(float, coordinates.split(","))
        return round(span_s * (1 - x / 100)), round(top * (1 - y / 100))

    paths = chart.locator("path").evaluate_all("(paths) => paths.map((path) => path.getAttribute('d'))")
    return [[read_point(pair) for pair in path.removeprefix("M").split()[:-1]] for path in paths]


def test_latency_has_gap_without_writes_while_rate_is_zero(page: Page) -> None:
    poll(page, {0: 0, 1: 5, 2: 12, 3: 12, 4: 12, 5: 13})
    assert read_lines(page, WRITES) == [[(4, 5), (3, 7), (2, 0), (1, 0), (0, 1)]]
    assert read_lines(page, LATENCY) == [[(4, 30), (3, 30)], [(0, 30)]]
    assert find_chart(page, LATENCY).locator(".dot").count() == 1


def test_outage_is_gap_and_its_writes_cause_no_spike(page: Page) -> None:
    poll(page, {0: 0, 1: 5, 2: None, 3: None, 4: 500, 5: 503})
    assert read_lines(page, WRITES) == [[(4, 5)], [(0, 3)]]
    assert read_lines(page, LATENCY) == [[(4, 30)], [(0, 30)]]


def test_time_without_polls_is_gap(page: Page) -> None:
    poll(page, {0: 0, 1: 5, 2: 10, 82: 500, 83: 503})
    assert read_lines(page, WRITES) == [[(82, 5), (81, 5)], [(0, 3)]]
    assert read_lines(page, LATENCY) == [[(82, 30), (81, 30)], [(0, 30)]]
    assert read_labels(find_chart(page, WRITES), "time") == ["90 s ago", "45 s ago", "now"]


def test_axes_have_round_labels_with_units(page: Page) -> None:
    poll(page, {0: 0, 1: 1234})
    assert read_labels(find_chart(page, WRITES), "value") == ["0", "1,000", "2,000"]
    assert read_labels(find_chart(page, LATENCY), "value") == ["0 ms", "20 ms", "40 ms"]
    assert read_labels(find_chart(page, LATENCY), "time") == ["30 s ago", "15 s ago", "now"]


def test_chart_without_data_claims_no_peak(page: Page) -> None:
    poll(page, {0: 0, 1: 0})
    assert read_lines(page, LATENCY) == []
    assert page.locator(".quiet").all_text_contents() == [
        "Peak in the last 2 minutes: 0",
        "No data in the last 2 minutes",
    ]
