"""Tests for the ``further_jobs`` of the routes that add and acknowledge jobs."""

from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from tests.support.api.node import RestNode
from tests.support.api.queues import RestQueueClient
from tests.support.virtual_time import MemoryLoop

type Send = Callable[..., Any]


@pytest.fixture(params=["put", "put many", "replace", "ack", "ack with next", "ack with successor"])
def send(request: pytest.FixtureRequest, node: RestNode) -> Send:
    """Send a request of this kind to the queue ``k``, with further jobs. Return the response's body."""
    curl = RestQueueClient(node)
    curl.put("running", "waiting")
    job = curl.take()
    if request.param == "ack with successor":
        curl.request_ok("POST /jobs", id="running", value="newer", if_duplicate="replace")
    route, body = {
        "put": ("/jobs", {"value": ""}),
        "put many": ("/jobs", {"jobs": [{"value": ""}] * 2}),
        "replace": ("/jobs", {"id": "waiting", "value": "newer", "if_duplicate": "replace"}),
        "ack with next": ("/ack", {"receipt": job["receipt"], "next": {"lease": job["lease"]}}),
    }.get(request.param, ("/ack", {"receipt": job["receipt"]}))

    def send(*jobs: dict[str, Any], key: str = "", **fields: Any) -> Any:
        sender = curl.with_idempotency_key(key) if key else curl
        further_jobs = [{"queue": "mail", "value": "v"} | each for each in jobs]
        return sender.request(f"POST {route}", further_jobs=further_jobs, **body, **fields).json

    return send


@pytest.fixture
def mail(node: RestNode) -> RestQueueClient:
    return RestQueueClient(node, "mail")


@pytest.mark.mostly_slow
@pytest.mark.parametrize("count", [2, 50])
def test_retry_adds_nothing_even_if_the_jobs_are_done_and_the_store_is_full(
    send: Send, mail: RestQueueClient, node: RestNode, count: int
) -> None:
    def send_once() -> Any:
        return send(*[{"priority": 1}] * count, key="once", then=[{"increment": {"key": "n"}}])

    first = send_once()
    assert first["results"] == [{"increment": {"value": 1, "version": 1}}]
    assert (mail.drain(), len(set(first["further_ids"]))) == (first["further_ids"], count)
    node.service.database.quota.limit_bytes = node.store.size_bytes
    assert (send_once()["further_ids"], mail.counts()) == (first["further_ids"], {})
    assert node.store.get(b"n").value == b"1"


@pytest.mark.mostly_slow
def test_waiting_worker_gets_the_job(send: Send, mail: RestQueueClient, node: RestNode) -> None:
    poll = mail.start_long_poll(wait="1s")
    send({"id": "hello"})
    assert poll.read_response().json["job"]["id"] == "hello"


@pytest.mark.mostly_slow
def test_refusals_change_nothing(send: Send, mail: RestQueueClient, node: RestNode) -> None:
    mail.put("used")
    revision = node.store.revision
    duplicate = send({}, {"id": "used"})
    assert (duplicate["code"], duplicate["duplicate"]) == (
        "condition_failed",
        {"queue": "mail", "id": "used"},
    )
    unmet = send({}, if_=[{"key": "missing", "target": "exists"}])
    assert (unmet["code"], "duplicate" in unmet) == ("condition_failed", False)
    assert send({}, then=[{"increment": {"key": "stock", "by": -1, "min": 0}}])["key"] == "stock"
    for jobs in ([{"id": "a"}] * 2, [{"queue": "a}/b"}], [{"queue": ""}], [{}] * 51):
        assert send(*jobs)["code"] == "bad_request"
    assert node.store.revision == revision


@pytest.mark.mostly_slow
def test_jobs_fill_only_95_percent_of_the_quota(send: Send, mail: RestQueueClient, node: RestNode) -> None:
    node.store.put(b"ballast", bytes(100_000), None)
    quota = node.service.database.quota
    quota.limit_bytes = round((node.store.size_bytes + 1000) / 0.95)
    assert send({"value": "v" * 2000})["code"] == "quota_exceeded"
    assert send({})["further_ids"] == mail.drain()


@pytest.mark.mostly_slow
def test_job_may_reuse_the_id_of_a_dead_letter(send: Send, mail: RestQueueClient, node: RestNode) -> None:
    mail.put("again")
    mail.request_ok("POST /fail", receipt=mail.take()["receipt"], max_attempts=1)
    send({"id": "again"})
    assert (mail.counts(), node.store.get(b"queues/{mail}/dead/again")) == ({"waiting": 1, "dead": 1}, None)


def test_duplicate_among_the_own_jobs_adds_no_further_job(node: RestNode, mail: RestQueueClient) -> None:
    curl = RestQueueClient(node)
    curl.put("used")
    further_jobs = [{"queue": "mail", "value": ""}]
    jobs = [{"id": job_id, "value": ""} for job_id in ("new", "used")]
    response = curl.request_ok("POST /jobs", jobs=jobs, further_jobs=further_jobs)
    assert [job["added"] for job in response["jobs"]] == [False, False]
    assert (curl.counts(), mail.counts()) == ({"waiting": 1}, {})
    same_job = [{"queue": "k", "id": "new", "value": ""}]
    assert curl.request_error_code("POST /jobs", id="new", value="", further_jobs=same_job) == "bad_request"


def test_audit_log_names_the_further_queue(loop: MemoryLoop, tmp_path: Path) -> None:
    with closing(RestNode(loop, audit_log=tmp_path / "audit.log")) as node:
        RestQueueClient(node).request_ok(
            "POST /jobs", value="", further_jobs=[{"queue": "mail", "value": ""}]
        )
        node.run(node._audit.close())
    assert "queues/{mail}/jobs/" in (tmp_path / "audit.log").read_text()
