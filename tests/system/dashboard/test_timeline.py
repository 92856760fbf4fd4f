"""Tests for the timeline's text, order and timestamps, with scripted responses and a fake browser clock."""

from typing import Any

import pytest
from playwright.sync_api import Page

pytestmark = pytest.mark.deep

START_MS = 1_800_000_000_000  # a full minute

# Polls stay pending until ``respond`` answers them. The hidden page polls only when it connects.
SETUP = """async (now) => {
  const requests = {};
  Date.now = () => now;
  Object.defineProperty(document, "hidden", { value: true });
  window.fetch = (url) => new Promise((resolve) => (requests[new URL(url).host] = resolve));
  const { connect, subscribe } = await import("/model.js");
  const { timeline } = await import("/cluster.js");
  connect(["http://a", "http://b", "http://c"]);
  window.respond = async ([report, receivedAt]) => {
    now = receivedAt;
    const [host] = Object.keys(requests);
    requests[host](Response.json(report));
    delete requests[host];
    let draws = 0;
    await new Promise((resolve) => subscribe(undefined, () => draws++ && resolve()));
    const lines = [...timeline().querySelectorAll("li")].reverse();
    return lines.map((line) => line.textContent.slice("hh:mm:".length));
  };
}"""


@pytest.fixture(autouse=True)
def load_modules(page: Page, empty_page: None) -> None:
    page.evaluate(SETUP, START_MS + 10_000)


def respond(
    page: Page,
    node: str,
    *events: tuple[int, str, int, str | None],
    delay_ms: int = 0,
    skew_ms: int | None = 0,
    first_number: int = 0,
    **details: object,
) -> list[str]:
    """Respond to a poll that was sent at second 10, and return the timeline's lines, oldest first.

    An event is (true time in ms, kind, term, peer). With ``skew_ms=None``, the node sends no wall times.
    ``details`` are further fields of each event.
    """

    def wall_time(at_ms: int) -> dict[str, Any]:
        return {} if skew_ms is None else {"wall_ms": START_MS + at_ms + skew_ms}

    report = {"node": node, "clock_ms": 10_000, **wall_time(10_000)}
    report |= {"peers": [], "members": [], "voters": [], "outgoing": []}
    report["events"] = [
        {"number": number, "at_ms": at_ms, "kind": kind, "term": term, "peer": peer, **wall_time(at_ms)}
        | details
        for number, (at_ms, kind, term, peer) in enumerate(events, first_number)
    ]
    return list(page.evaluate("(args) => respond(args)", [report, START_MS + 10_000 + delay_ms]))


def test_merged_link_down_events_stay_before_resulting_election(page: Page) -> None:
    respond(page, "n2", (1000, "link_down", 0, "n1"), (1010, "elected", 2, "n2"))
    assert respond(page, "n3", (1020, "link_down", 0, "n1")) == [
        "01.000 n2, n3 lost the link to n1",
        "01.010 n2 is elected leader of term 2",
    ]


@pytest.mark.parametrize("skew_ms", [0, None])
def test_displayed_timestamp_is_unchanged_by_later_polls(page: Page, skew_ms: int | None) -> None:
    event = (1500, "link_down", 0, "n1")
    [line] = respond(page, "n2", event, delay_ms=300, skew_ms=skew_ms)
    assert respond(page, "n2", event, skew_ms=skew_ms) == [line]
    assert respond(page, "n3", (1400, "link_down", 0, "n1"), skew_ms=skew_ms)[-1] == line


def test_timestamps_from_skewed_node_are_adjusted_to_clocks_of_other_nodes(page: Page) -> None:
    respond(page, "n1", (1000, "stepped_down", 1, None), skew_ms=3000)
    respond(page, "n3", (1020, "follows", 2, "n2"), skew_ms=-20_000)
    assert respond(page, "n2", (1010, "elected", 2, "n2"), delay_ms=300, skew_ms=3000) == [
        "04.000 n1 is no longer the leader",
        "04.010 n2 is elected leader of term 2",
        "04.020 n3 follows n2 in term 2",
    ]


def test_election_events_are_in_causal_order_despite_imprecise_times(page: Page) -> None:
    respond(page, "n3", (1030, "follows", 2, "n2"), skew_ms=None)
    respond(page, "n2", (1010, "candidate", 2, None), (1020, "elected", 2, "n2"), delay_ms=100, skew_ms=None)
    lines = respond(page, "n1", (1000, "transfer", 1, "n2"), delay_ms=300, skew_ms=None)
    assert [line.partition(" ")[2] for line in lines] == [
        "n1 transfers leadership to n2",
        "n2 requests votes in term 2",
        "n2 is elected leader of term 2",
        "n3 follows n2 in term 2",
    ]


def test_missed_event_is_inserted_before_later_events_of_same_node(page: Page) -> None:
    election = (6000, "elected", 2, "n2")
    respond(page, "n2", election, first_number=2)
    assert respond(page, "n2", (1000, "link_down", 0, "n1"), (4000, "candidate", 2, None), election) == [
        "01.000 n2 lost the link to n1",
        "04.000 n2 requests votes in term 2",
        "06.000 n2 is elected leader of term 2",
    ]


@pytest.mark.parametrize("order", ["n1 n2 n3", "n2 n3 n1", "n2 n1 n3"])
def test_election_time_is_not_later_than_followers_times(page: Page, order: str) -> None:
    events = {
        "n1": [(1867, "candidate", 2, None), (1906, "elected", 2, "n1")],
        "n2": [(1887, "follows", 2, "n1"), (1890, "link_up", 0, "n4"), (1950, "link_up", 0, "n5")],
        "n3": [(1890, "follows", 2, "n1")],
    }
    *_, lines = (respond(page, node, *events[node]) for node in order.split())
    assert lines[:2] == ["01.867 n1 requests votes in term 2", "01.906 n1 is elected leader of term 2"]
    assert {line.split()[0] for line in lines[2:-1]} == {"01.906"}
    assert lines[-1] == "01.950 n2 connected to n5"


@pytest.mark.parametrize(("duration_ms", "text"), [(45, "45 ms"), (2301, "2.3 s")])
def test_election_gives_duration_of_failover(page: Page, duration_ms: int, text: str) -> None:
    failover = {"previous_leader": "n1", "since_last_contact_ms": duration_ms}
    assert respond(page, "n2", (5000, "elected", 2, "n2"), failover=failover) == [
        "05.000 n2 is elected leader of term 2"
        f"The failover took {text}, counted from when n2 last heard from n1"
    ]


def test_winner_that_missed_a_term_gives_no_duration(page: Page) -> None:
    respond(page, "n2", (1000, "elected", 2, "n2"))
    failover = {"previous_leader": "n1", "since_last_contact_ms": 4500}
    lines = respond(page, "n3", (5000, "elected", 3, "n3"), failover=failover)
    assert lines[-1] == "05.000 n3 is elected leader of term 3"


def test_clock_that_is_set_back_does_not_freeze_later_times(page: Page) -> None:
    lines = respond(page, "n1", (9000, "candidate", 2, None), (1000, "candidate", 3, None))
    assert [line.split()[0] for line in lines] == ["09.000", "01.000"]


def test_each_node_gets_own_line_for_discarded_entries(page: Page) -> None:
    respond(page, "n1", (1000, "discarded", 3, None), first_index=14, last_index=16)
    assert respond(page, "n2", (1001, "discarded", 3, None), first_index=14, last_index=14) == [
        "01.000 n1 discarded its uncommitted entries 14 to 16",
        "01.001 n2 discarded its uncommitted entry 14",
    ]


def test_quorum_is_restored_once_and_only_for_nodes_that_lost_it(page: Page) -> None:
    loss = (1000, "quorum_lost", 1, None)
    respond(page, "n4", loss, (5000, "elected", 2, "n4"), (9000, "follows", 3, "n1"))
    respond(page, "n5", loss, (5010, "follows", 2, "n4"))
    assert respond(page, "n1", (5020, "follows", 2, "n4")) == [
        "01.000 Quorum lost: n4, n5 can't reach a majority",
        "05.000 n4 is elected leader of term 2Quorum restored for n4",
        "05.010 n1, n5 follow n4 in term 2Quorum restored for n5",
        "09.000 n4 follows n1 in term 3",
    ]


FAILOVER = {"previous_leader": "n1", "since_last_contact_ms": 45}


def read_banner(page: Page, *, term: int = 2, at_ms: int = 10_000, spare_voters: int = 0) -> str:
    """Return the banner's text at the true time ``at_ms``, while n2 is the leader of ``term``."""
    leader = {"name": "n2", "term": term, "isUp": True, "votes": True, "unheard": []}
    script = """async ([leader, now, spareVoters]) => {
      const { cluster } = await import("/model.js");
      const { healthBanner } = await import("/health.js");
      Date.now = () => now;
      Object.assign(cluster, { leader, nodes: [leader], working: [leader], spareVoters, spareWriters: 0 });
      cluster.voterSets = [[leader.name]];
      return healthBanner().textContent;
    }"""
    return str(page.evaluate(script, [leader, START_MS + at_ms, spare_voters]))


@pytest.mark.parametrize("skew_ms", [0, -50_000, 50_000])
def test_banner_shows_failover_until_one_minute_after_election(page: Page, skew_ms: int) -> None:
    respond(page, "n2", (5000, "elected", 2, "n2"), failover=FAILOVER, skew_ms=skew_ms)
    assert "n2 took over from n1 in 45 ms." in read_banner(page, at_ms=64_000)
    assert "took over" not in read_banner(page, at_ms=66_000)


def test_banner_drops_failover_during_outage_and_after_next_election(page: Page) -> None:
    respond(page, "n2", (5000, "elected", 2, "n2"), failover=FAILOVER)
    assert "took over" in read_banner(page)
    assert "took over" not in read_banner(page, spare_voters=-1)
    assert "took over" not in read_banner(page, term=4)
    respond(page, "n2", (9000, "elected", 4, "n2"), failover=None)
    assert "took over" not in read_banner(page, term=4)


@pytest.mark.parametrize(
    ("node", "lost_at_ms", "is_failover"),
    [
        pytest.param("n1", 1000, False, id="paused majority"),
        pytest.param("n1", 8000, True, id="isolated leader"),
        pytest.param("n3", 1000, True, id="isolated follower"),
    ],
)
def test_election_after_leader_lost_quorum_is_not_a_failover(
    page: Page, node: str, lost_at_ms: int, is_failover: bool
) -> None:
    respond(page, node, (lost_at_ms, "quorum_lost", 1, None))
    lines = respond(page, "n2", (5000, "elected", 2, "n2"), failover=FAILOVER)
    assert any("failover" in line for line in lines) == is_failover
    assert ("took over" in read_banner(page)) == is_failover
