"""Tests for requests that acknowledge several jobs."""

from datetime import datetime, timedelta

import pytest

from raftkv.errors import DiskFull
from raftkv.features.queues.operations.nacks import NackHandler
from tests.support.api.node import RestNode
from tests.support.api.queues import RestQueueClient


@pytest.fixture
def curl(node: RestNode) -> RestQueueClient:
    return RestQueueClient(node)


@pytest.mark.parametrize("is_full", [False, True])
def test_batch_takes_one_job_per_receipt_in_order(curl: RestQueueClient, is_full: bool) -> None:
    curl.put(*"abcdefg")
    if is_full:
        curl.node.service.database.quota.limit_bytes = 1
    response = curl.request_ok("POST /ack", **curl.take_batch(3))
    deliveries = [(job["id"], job["fencing_token"]) for job in (response["job"], *response["also"])]
    assert deliveries == [(job_id, response["revision"]) for job_id in "def"]
    assert curl.counts() == {"waiting": 1, "running": 3}


@pytest.mark.parametrize("lost_id", "abc")
def test_batch_with_lost_job_changes_nothing_and_names_that_job(curl: RestQueueClient, lost_id: str) -> None:
    curl.put(*"abcd")
    batch = curl.take_batch(3)
    curl.request_ok(f"DELETE /jobs/{lost_id}")
    error = curl.request("POST /ack", **batch).json
    assert error["code"] == "job_lost"
    assert f"the job {lost_id!r}" in error["detail"]
    assert curl.counts() == {"waiting": 1, "running": 2}


def test_job_that_cannot_become_dead_letter_does_not_withhold_other_jobs(
    curl: RestQueueClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def reject(*_: object) -> None:
        raise DiskFull("no space")

    curl.put(*"abcdef")
    batch = curl.take_batch(3)
    batch["next"]["max_attempts"] = 1
    for _ in range(3):
        curl.request_ok("POST /release", receipt=curl.take()["receipt"], crashed=True)
    monkeypatch.setattr(NackHandler, "move_to_dead_letters", reject)
    response = curl.request_ok("POST /ack", **batch)
    assert [job["id"] for job in (response["job"], *response["also"])] == ["e", "f"]


def test_repeated_or_too_many_receipts_are_rejected(curl: RestQueueClient) -> None:
    curl.put(*map(str, range(33)))
    batch = curl.take_batch(33)
    assert curl.request("POST /ack", **batch).status == 400
    assert curl.request("POST /ack", receipt=batch["receipt"], also=[batch["receipt"]]).status == 400


def test_batch_takes_fewer_jobs_if_they_are_large(curl: RestQueueClient) -> None:
    curl.put(*map(str, range(18)))
    for number in range(18):
        curl.put(f"large{number}", value="v" * 4096)
    curl.request_ok("POST /ack", **curl.take_batch(18))
    assert curl.counts() == {"waiting": 3, "running": 15}


def test_jobs_with_same_fencing_token_get_different_backoffs(curl: RestQueueClient) -> None:
    curl.put(*"abcdefgh")
    response = curl.request_ok("POST /ack", **curl.take_batch(4))
    for job in (response["job"], *response["also"]):
        curl.request_ok("POST /fail", receipt=job["receipt"], backoff="1000h")
    due_times = [datetime.fromisoformat(job["time"]) for job in curl.request_ok("GET /jobs")["jobs"]]
    assert max(due_times) - min(due_times) > timedelta(minutes=1)


def test_claim_in_attached_operations_is_not_delivered_as_next_job(curl: RestQueueClient) -> None:
    curl.put(*"abc")
    batch = curl.take_batch(2)
    curl.request_ok("PUT /paused")
    then = [{"claim": {"prefix": "queues/{k}/jobs/", **batch["next"]}}]
    assert curl.request_ok("POST /ack", **batch, then=then)["job"] is None
