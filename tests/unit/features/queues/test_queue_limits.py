"""Tests that queues make progress with maximum sizes, a full store, and many jobs."""

import asyncio
from contextlib import closing
from dataclasses import replace
from typing import Any
from urllib.parse import quote

import pytest

from raftkv.features.queues import view
from raftkv.state_machine.commands.cost import MAX_READ_BYTES
from raftkv.state_machine.store import claimed_runs
from tests.support.api.node import RestNode
from tests.support.api.paused_call import PausedCall
from tests.support.api.queues import RestQueueClient
from tests.support.virtual_time import MemoryLoop
from tools.harness.api_limits import LIMITS

LARGE = replace(LIMITS, max_key_bytes=4096, max_value_bytes=16 << 20, max_request_bytes=16 << 20)


@pytest.fixture
def curl(node: RestNode) -> RestQueueClient:
    return RestQueueClient(node)


def run_job_lifecycle(curl: RestQueueClient, job_id: str, error: str) -> None:
    """Move the queue's only job through every state."""
    curl.request_ok("POST /release", receipt=curl.take()["receipt"], crashed=True)
    assert curl.with_idempotency_key("fail").request_ok(
        "POST /fail", receipt=(receipt := curl.take()["receipt"]), delay=1
    ) == (curl.with_idempotency_key("fail").request_ok("POST /fail", receipt=receipt, delay=1))
    receipt = curl.start_long_poll().read_response().json["job"]["receipt"]
    assert curl.request_ok("POST /fail", receipt=receipt, error=error, max_attempts=1) == {"dead": True}
    assert curl.request_ok(f"GET /jobs/{quote(job_id, safe='')}")["state"] == "dead"
    assert curl.request_ok(f"POST /jobs/{quote(job_id, safe='')}/retry") == {"retried": True}
    assert curl.drain() == [job_id]


def test_job_completes_lifecycle_with_longest_queue_name_id_and_error(loop: MemoryLoop) -> None:
    with closing(RestNode(loop, LARGE)) as node:
        RestQueueClient(node, "n" * 4096).put(job_id := "/claim-1" + "🦆" * 192, priority=-100)
        run_job_lifecycle(RestQueueClient(node, "n" * 4096), job_id, "🦆" * 100_000)


def test_job_id_may_exceed_key_size_limit(curl: RestQueueClient) -> None:
    curl.put(job_id := "i" * 200)
    run_job_lifecycle(curl, job_id, "")


@pytest.mark.slow
def test_job_too_large_to_take_is_rejected_at_enqueue(loop: MemoryLoop) -> None:
    with closing(RestNode(loop, LARGE)) as node:
        curl = RestQueueClient(node, "n" * 4096)
        assert curl.request_error_code("POST /jobs", value="v" * (MAX_READ_BYTES - 1000)) == "too_large"
        curl.put("a", value="v" * (MAX_READ_BYTES - (16 << 10)))
        assert curl.drain() == ["a"]


def test_ack_leaves_next_job_waiting_when_memory_is_unavailable(
    loop: MemoryLoop, monkeypatch: pytest.MonkeyPatch
) -> None:
    with closing(RestNode(loop, LARGE)) as node:
        curl = RestQueueClient(node)
        requested_sizes = list[int]()
        curl.put("a", "b", value="v" * 200_000)
        job = curl.take()
        monkeypatch.setattr(
            node.budget.client_pool,
            "can_reserve",
            lambda size_bytes: bool(requested_sizes.append(size_bytes)),
        )
        assert (
            curl.request_ok("POST /ack", receipt=job["receipt"], next={"lease": job["lease"]})["job"] is None
        )
        assert (len(requested_sizes), curl.counts()) == (1, {"waiting": 1})


def test_malformed_keys_under_queue_prefix_do_not_prevent_listing_or_taking_jobs(
    curl: RestQueueClient, node: RestNode
) -> None:
    strays = (
        "jobs/",
        "jobs/0",
        "jobs/009",
        "jobs/1/claim",
        "later/",
        "later/0-a",
        "ids/x",
        "dead/d",
        "errors/d",
    )
    for key in strays:
        node.store.put(f"queues/{{k}}/{key}".encode(), b"\xff", None)
    curl.put("a")
    for route in ("GET", "GET /jobs", "GET /jobs?state=dead", "GET /jobs/d"):
        curl.request_ok(route)
    assert curl.drain() == ["a"]
    assert curl.request_ok("DELETE /jobs?state=dead")["deleted"] == 4


# -- a full store --------------------------------------------------------------------------------------------


def set_quota_below_usage(node: RestNode) -> None:
    node.service.database.quota.limit_bytes = node.store.size_bytes - 1000


def test_existing_job_completes_lifecycle_in_full_store(curl: RestQueueClient, node: RestNode) -> None:
    node.store.put(b"ballast", bytes(2000), None)
    curl.put("a", value="", priority=-100)
    set_quota_below_usage(node)
    run_job_lifecycle(curl, "a", '"' * 2000)


def test_ack_in_full_store_may_write_result_smaller_than_its_job(
    curl: RestQueueClient, node: RestNode
) -> None:
    curl.put("a", "b", value="v" * 2000)
    node.store.put(b"ballast", b"", None)
    set_quota_below_usage(node)
    job = curl.take()
    conditions = [{"key": "ballast", "target": "exists"}]

    def ack_error_code(size_bytes: int) -> str | None:
        then = [{"put": {"key": "result", "value": "r" * size_bytes}}]
        return curl.request_error_code(
            "POST /ack", receipt=job["receipt"], if_=conditions, then=then, next={"lease": job["lease"]}
        )

    assert [ack_error_code(4000), ack_error_code(1000)] == ["quota_exceeded", None]


def test_full_store_rejects_new_jobs_and_queues_but_allows_pause_and_clear(
    curl: RestQueueClient, node: RestNode
) -> None:
    curl.put("a", value="v" * 2000)
    set_quota_below_usage(node)
    assert curl.request_error_code("POST /jobs", value="") == "quota_exceeded"
    assert curl.request_error_code("POST /jobs", jobs=[{"value": ""}] * 2) == "quota_exceeded"
    assert RestQueueClient(node, "new").request_error_code("PUT /paused") == "quota_exceeded"
    assert RestQueueClient(node, "new").request_error_code("PUT /limit", max_running=1) == "quota_exceeded"
    curl.request_ok("PUT /limit", max_running=1)
    assert curl.take()
    assert [
        curl.request_error_code(route) for route in ("PUT /paused", "DELETE /paused", "DELETE /jobs")
    ] == [None] * 3


def test_above_95_percent_of_quota_new_jobs_are_rejected_but_other_writes_succeed(
    curl: RestQueueClient, node: RestNode
) -> None:
    node.store.put(b"ballast", bytes(100_000), None)
    curl.with_idempotency_key("put").put("a")
    quota = node.service.database.quota
    quota.limit_bytes = round(node.store.size_bytes / 0.951)
    assert curl.request_error_code("POST /jobs", value="") == "quota_exceeded"
    assert curl.request_error_code("POST /jobs", jobs=[{"value": ""}] * 2) == "quota_exceeded"
    curl.with_idempotency_key("put").put("a")
    run_job_lifecycle(curl, "a", "why")
    curl.request_ok("POST /v1/locks/customer", ttl="10s")
    curl.request_ok("PUT /v1/kv/setting", producer="off")
    quota.limit_bytes = round(node.store.size_bytes / 0.945)
    curl.put("b")


def test_in_flight_enqueue_counts_toward_quota(curl: RestQueueClient, node: RestNode) -> None:
    node.service.database.quota.limit_bytes = 4000
    with PausedCall(node, node.service, "propose") as hold:
        first = curl.send("POST /jobs", value="v" * 2000)
        hold.wait()
        assert curl.request_error_code("POST /jobs", value="v" * 2000) == "quota_exceeded"
    assert first.read_response().json["jobs"][0]["added"]
    curl.put("small")


# -- many jobs -----------------------------------------------------------------------------------------------


@pytest.mark.mostly_slow
@pytest.mark.parametrize(("max_skipped_keys", "scanned_count"), [(2000, 1), (0, 11)])
def test_taking_job_does_not_scan_all_running_jobs(
    curl: RestQueueClient, monkeypatch: pytest.MonkeyPatch, max_skipped_keys: int, scanned_count: int
) -> None:
    monkeypatch.setattr(view, "_MAX_SCAN_KEYS", 10)
    monkeypatch.setattr(claimed_runs, "MAX_SCAN_KEYS", max_skipped_keys)
    curl.put(*map(str, range(50)))
    assert [curl.take()["id"] for _ in range(49)] == list(map(str, range(49)))
    scanned_keys = list[bytes]()
    is_unclaimed = view.QueueView._is_unclaimed_job

    def counted(self: view.QueueView, key: bytes) -> bool:
        scanned_keys.append(key)
        return is_unclaimed(self, key)

    monkeypatch.setattr(view.QueueView, "_is_unclaimed_job", counted)
    assert (curl.take()["id"], curl.take()) == ("49", None)
    assert len(set(scanned_keys)) == scanned_count


def slow_down(node: RestNode, monkeypatch: pytest.MonkeyPatch, write_s: float) -> None:
    propose = node.service.propose

    async def slowly(*arguments: Any) -> Any:
        await asyncio.sleep(write_s)
        return await propose(*arguments)

    monkeypatch.setattr(node.service, "propose", slowly)


def test_many_due_delayed_jobs_become_waiting_in_batches_without_duplicate_writes(
    curl: RestQueueClient, loop: MemoryLoop, monkeypatch: pytest.MonkeyPatch
) -> None:
    lease = curl.request_ok("POST /v1/leases", ttl="1h")["lease"]
    for priority in range(1, 5):
        curl.put(*(f"{priority}-{number}" for number in range(50)), priority=priority, delay="1s")
    loop.skip(2)
    slow_down(curl.node, monkeypatch, 0.2)
    curl.node.service.commands.clear()
    assert curl.request_ok("POST /take?timeout=700ms", lease=lease) == {"job": None, "more": True}
    takers = [curl.send("POST /take", lease=lease) for _ in range(3)]
    assert [taker.read_response().json["job"]["priority"] for taker in takers] == [3] * 3
    assert curl.take(lease=lease)["priority"] == 4, "the last batches have followed"
    assert len(curl.node.service.commands) == 200 / 25 + 4


def test_taking_job_succeeds_while_delayed_jobs_keep_becoming_due(
    curl: RestQueueClient, loop: MemoryLoop, monkeypatch: pytest.MonkeyPatch
) -> None:
    jobs = [{"value": "", "priority": 1, "delay": f"{100 * number}ms"} for number in range(1, 51)]
    curl.request_ok("POST /jobs", jobs=jobs)
    loop.skip(0.2)
    slow_down(curl.node, monkeypatch, 0.2)
    assert curl.request_ok("POST /take?timeout=2s", ttl="1h")["job"] is not None
