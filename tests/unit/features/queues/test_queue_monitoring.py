"""Tests for the registration of a queue's workers, and for the counters of attempt outcomes."""

import pytest

from tests.support.api.client import Connection
from tests.support.api.node import RestNode
from tests.support.api.queues import RestQueueClient
from tests.support.api.statuses import scrape_leader_metrics
from tests.support.virtual_time import advance


@pytest.fixture
def curl(node: RestNode) -> RestQueueClient:
    return RestQueueClient(node)


def register(curl: RestQueueClient, name: str) -> int:
    lease: int = curl.request_ok("POST /v1/leases", ttl="1h")["lease"]
    curl.request_ok("POST /workers", lease=lease, worker=name)
    return lease


def scrape_attempts(node: RestNode) -> dict[tuple[str, ...], float]:
    """Return the counts by outcome and queue."""
    with Connection(node) as connection:
        samples = scrape_leader_metrics(node, connection)
    return {key[1:]: count for key, count in samples.items() if key[0] == "raftkv_queue_attempts_total"}


def test_registration_keeps_first_name_and_ends_with_its_lease(curl: RestQueueClient) -> None:
    lease = register(curl, "first")
    curl.request_ok("POST /workers", lease=lease, worker="second")
    (stats,) = curl.request_ok("GET /v1/queues")["queues"]
    assert (stats["name"], stats["worker_count"], stats["workers"]) == ("k", 1, ["first"])
    curl.request_ok(f"DELETE /v1/leases/{lease}")
    assert curl.request_error_code("POST /workers", lease=lease, worker="late") == "no_such_lease"
    assert curl.request_error_code("POST /workers", lease=0, worker="forever") == "bad_request"
    assert curl.request_ok("GET /v1/queues")["queues"] == []


def test_worker_with_two_leases_counts_once_and_only_twenty_are_named(curl: RestQueueClient) -> None:
    for name in "bab":
        register(curl, name)
    stats = curl.request_ok("GET")
    assert (stats["worker_count"], stats["workers"]) == (2, ["a", "b"])
    many = RestQueueClient(curl.node, "many")
    for number in range(22):
        register(many, str(number))
    stats = many.request_ok("GET")
    assert (stats["worker_count"], len(stats["workers"])) == (22, 20)


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("route", "fields", "outcome"),
    [
        ("ack", {}, "succeeded"),
        ("fail", {}, "failed"),
        ("fail", {"max_attempts": 1}, "dead"),
        ("release", {}, "released"),
        ("release", {"delay": "1s"}, "released"),
        ("release", {"crashed": True}, "crashed"),
    ],
)
def test_outcome_is_counted_once_despite_duplicate_and_rejected_requests(
    curl: RestQueueClient, route: str, fields: dict[str, object], outcome: str
) -> None:
    curl.put("a")
    body = {"receipt": curl.take()["receipt"], **fields}
    for _ in range(2):
        curl.with_idempotency_key("key").request_ok(f"POST /{route}", **body)
    assert curl.request_error_code(f"POST /{route}", **body) == "job_lost"
    outcomes = ("succeeded", "failed", "dead", "released", "crashed")
    assert scrape_attempts(curl.node) == {(name, "k"): int(name == outcome) for name in outcomes}


def test_batch_counts_each_job(curl: RestQueueClient) -> None:
    curl.put(*"abc")
    curl.request_ok("POST /ack", **curl.take_batch(3))
    assert scrape_attempts(curl.node)["succeeded", "k"] == 3


def test_queues_beyond_limit_share_their_series(node: RestNode, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftkv.features.queues.outcomes.MAX_RECIPES_IN_METRICS", 2)
    for name in "abcda":
        curl = RestQueueClient(node, name)
        curl.put("job")
        curl.drain()
    counts = {key[1]: count for key, count in scrape_attempts(node).items() if key[0] == "succeeded"}
    assert counts == {"a": 2, "b": 1, "{other}": 2}


def test_gauges_of_further_queues_are_summed_up_page_by_page(
    node: RestNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    def scrape(metric: str, *labels: str) -> dict[str, float]:
        with Connection(node) as connection:
            samples = scrape_leader_metrics(node, connection)
        return {key[1]: value for key, value in samples.items() if (key[0], *key[2:]) == (metric, *labels)}

    monkeypatch.setattr("raftkv.features.recipes.MAX_RECIPES_IN_METRICS", 1)
    monkeypatch.setattr("raftkv.features.recipes._OTHERS_PER_SCRAPE", 2)
    queues = [RestQueueClient(node, name) for name in "abcde"]
    for curl in queues:
        curl.put("dies")
        curl.request_ok("POST /fail", receipt=curl.take()["receipt"], max_attempts=1)
    assert [scrape("raftkv_queue_jobs", "dead") for _ in range(3)] == [
        {"a": 1, "{other}": count} for count in (2, 4, 4)
    ]

    # A paused queue's old job raises no alert, and doesn't silence that of another.
    for curl in queues[1:3]:
        curl.put("waits")
        node.run(advance(100_000))
    queues[1].request_ok("PUT /paused")
    scrape("raftkv_queue_paused")
    assert scrape("raftkv_queue_paused") == {"a": 0, "{other}": 0}
    assert scrape("raftkv_queue_oldest_age_seconds")["{other}"] == pytest.approx(100, abs=5)

    for curl in queues[3:]:
        curl.request_ok("DELETE /jobs/dies")
    scrape("raftkv_queue_paused")
    assert scrape("raftkv_queue_jobs", "dead") == {"a": 1, "{other}": 2}
    curl.request_ok("DELETE /v1/kv?prefix=queues/")
    assert scrape("raftkv_queue_jobs", "dead") == {}
