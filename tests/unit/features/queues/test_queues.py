"""Tests for the queue routes over plain HTTP: job lifecycle, waiting, and idempotency keys."""

import asyncio
from typing import Any

import pytest

from raftkv.errors import NoQuorum
from raftkv.features.queues.authorized import QUEUES
from tests.support.api.node import RestNode
from tests.support.api.paused_call import PausedCall
from tests.support.api.queues import RestQueueClient
from tests.support.virtual_time import MemoryLoop, advance

COUNT = [{"increment": {"key": "count"}}]
NO_JOB = {"job": None, "more": False}


@pytest.fixture
def curl(node: RestNode) -> RestQueueClient:
    return RestQueueClient(node)


# -- job lifecycle -------------------------------------------------------------------------------------------


def test_failed_job_is_dead_lettered_then_retried_and_ack_leaves_no_keys(
    curl: RestQueueClient, loop: MemoryLoop
) -> None:
    curl.put("a", priority=3)
    first = curl.take()
    assert curl.request_ok("POST /fail", receipt=first["receipt"], max_attempts=2) == {"dead": False}
    assert (curl.take(), curl.counts()) == (None, {"delayed": 1})
    loop.skip(6)
    second = curl.take()
    assert (second["attempt"], second["priority"]) == (2, 3)
    for route in ("POST /ack", "POST /fail", "POST /release"):
        assert curl.request_error_code(route, receipt=first["receipt"]) == "job_lost"
    assert curl.request_ok("POST /fail", receipt=second["receipt"], max_attempts=2, error="why") == {
        "dead": True
    }
    assert curl.request_ok("GET /jobs/a")["error"] == "why"
    assert curl.request_ok("POST /jobs/a/retry") == {"retried": True}
    curl.request_ok("POST /release", receipt=curl.take()["receipt"])
    last = curl.take()
    assert (last["attempt"], last["priority"]) == (1, 3)
    curl.request_ok("POST /ack", receipt=last["receipt"])
    assert not len(curl.node.store)


def test_due_delayed_jobs_are_taken_in_priority_order(curl: RestQueueClient, loop: MemoryLoop) -> None:
    for priority in (-100, -1, 0, 1, 100):
        curl.put(f"{priority} later", priority=priority, delay="5s")
        curl.put(f"{priority}", priority=priority)
    curl.put("not due", priority=100, delay="1h")
    loop.skip(10)
    assert curl.drain() == [
        f"{priority}{when}" for priority in (100, 1, 0, -1, -100) for when in ("", " later")
    ]


@pytest.mark.slow
@pytest.mark.parametrize("priority", [-1, 0, 1])
def test_delayed_job_is_taken_after_earlier_burst_and_before_later_job(
    curl: RestQueueClient, loop: MemoryLoop, priority: int
) -> None:
    burst = [str(number) for number in range(50)]
    curl.put(*burst, priority=priority)
    curl.put("delayed", priority=priority, delay="10ms")
    loop.skip(2)
    curl.put("after", priority=priority)
    assert curl.drain() == [*burst, "delayed", "after"]


@pytest.fixture
def slow_promotion(node: RestNode, monkeypatch: pytest.MonkeyPatch) -> None:
    """Promote one job per write, and let each write take 10 ms."""
    propose = node.service.propose

    async def propose_slowly(*args: Any, **options: Any) -> Any:
        await advance(10)
        return await propose(*args, **options)

    monkeypatch.setattr("raftkv.features.queues.operations.ordering.MAX_TXN_JOBS", 1)
    monkeypatch.setattr(node.service, "propose", propose_slowly)


def put_newsletter(curl: RestQueueClient, name: str, priority: int = -10) -> list[str]:
    ids = [f"{name}{number}" for number in range(40)]
    curl.put(*ids, priority=priority, delay="1s")
    return ids


def count_unpromoted_jobs(node: RestNode) -> int:
    return node.store.count(b"queues/{k}/later/", b"queues/{k}/later0")


@pytest.mark.usefixtures("slow_promotion")
@pytest.mark.parametrize(
    ("priority", "expected"), [(-10, ["urgent", "between", "plain", "a0"]), (5, ["urgent", "a0", "a1", "a2"])]
)
def test_jobs_are_delivered_by_priority_while_due_jobs_are_promoted(
    curl: RestQueueClient, loop: MemoryLoop, priority: int, expected: list[str]
) -> None:
    put_newsletter(curl, "a", priority)
    curl.put("between", delay="1s")
    put_newsletter(curl, "b", priority)
    loop.skip(3)
    curl.put("plain")
    curl.put("urgent", priority=10)
    assert [curl.take()["id"] for _ in expected] == expected
    assert count_unpromoted_jobs(curl.node) > 40


@pytest.mark.slow
@pytest.mark.usefixtures("slow_promotion")
def test_promotion_finishes_while_workers_are_busy(curl: RestQueueClient, loop: MemoryLoop) -> None:
    first, *others = put_newsletter(curl, "a")
    curl.put("urgent", priority=10, delay="1s")
    loop.skip(3)
    assert curl.take()["id"] == first
    loop.run(advance(1000))
    assert curl.drain() == ["urgent", *others]


@pytest.mark.usefixtures("slow_promotion")
def test_concurrent_requests_share_promotion_writes(curl: RestQueueClient, loop: MemoryLoop) -> None:
    put_newsletter(curl, "a")
    curl.put(*"0123456789", priority=10)
    loop.skip(3)
    takes = [curl.send("POST /take", ttl="1h") for _ in range(10)]
    assert {take.read_response().json["job"]["id"] for take in takes} == set("0123456789")
    assert count_unpromoted_jobs(curl.node) > 30


@pytest.mark.usefixtures("slow_promotion")
def test_stuck_background_promotion_does_not_hold_request_past_its_timeout(
    curl: RestQueueClient, loop: MemoryLoop, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def propose_without_quorum(*args: Any, **options: Any) -> None:
        await advance(10_000)
        raise NoQuorum("no leader")

    put_newsletter(curl, "a")
    loop.skip(3)
    curl.take()
    monkeypatch.setattr(curl.node.service, "propose", propose_without_quorum)
    loop.run(advance(100))
    started_at_s = curl.node.loop.time()
    code = curl.request_error_code("POST /take?timeout=1s", ttl="1h")
    assert curl.node.loop.time() - started_at_s == pytest.approx(1, abs=0.1)
    assert code == "no_quorum"
    loop.run(advance(10_000))


def test_in_flight_job_claim_does_not_let_lower_priority_job_go_first(
    curl: RestQueueClient, node: RestNode
) -> None:
    """The in-flight claim may fail, or may be a retry of an earlier claim."""
    curl.put("usual")
    curl.put("low", priority=-1)
    with PausedCall(node, node.service, "propose") as hold:
        slow = curl.send("POST /take", ttl="1h")
        hold.wait()
        assert curl.take()["id"] == "usual"
    assert slow.read_response().json["job"]["id"] == "low"


def test_attached_writes_apply_only_if_enqueue_or_ack_takes_effect(curl: RestQueueClient) -> None:
    never = [{"key": "none", "target": "exists"}]
    assert (
        curl.request_error_code("POST /jobs", id="a", value="", if_=never, then=COUNT) == "condition_failed"
    )
    added = [
        curl.request_ok("POST /jobs", id="a", value="", then=COUNT)["jobs"][0]["added"] for _ in range(2)
    ]
    assert added == [True, False]
    receipt = curl.take()["receipt"]
    assert curl.request_error_code("POST /ack", receipt=receipt, if_=never, then=COUNT) == "condition_failed"
    assert [curl.request_error_code("POST /ack", receipt=receipt, then=COUNT) for _ in range(2)] == [
        None,
        "job_lost",
    ]
    assert curl.request("GET /v1/kv/count").body == b"2"


def test_ack_and_claim_of_next_job_share_one_raft_command(curl: RestQueueClient) -> None:
    curl.put("a", "b", "c")
    job = curl.take()
    commands = curl.node.service.commands
    commands.clear()
    job = curl.request_ok("POST /ack", receipt=job["receipt"], next={"lease": job["lease"]})["job"]
    assert (job["id"], len(commands)) == ("b", 1)


@pytest.mark.parametrize("has_key", [False, True])
def test_ack_succeeds_when_next_job_cannot_be_claimed(curl: RestQueueClient, *, has_key: bool) -> None:
    curl.put("a", "b")
    body = {"receipt": curl.take()["receipt"], "then": COUNT, "next": {"lease": 999}}
    for _ in range(1 + has_key):
        assert (curl.with_idempotency_key("ack") if has_key else curl).request_ok("POST /ack", **body)[
            "job"
        ] is None
    assert (curl.counts(), curl.request("GET /v1/kv/count").body) == ({"waiting": 1}, b"1")


def test_job_list_is_paginated_and_clear_keeps_running_jobs(curl: RestQueueClient) -> None:
    ids = [f"{number:02}" for number in range(40)]
    curl.put(*ids)
    curl.put("later", priority=1, delay="1h")
    running = curl.take()
    listed = list[str]()
    cursor = ""
    while cursor is not None:
        page = curl.request_ok(f"GET /jobs?limit=7&cursor={cursor}")
        listed = listed + [job["id"] for job in page["jobs"]]
        cursor = page["cursor"]
    assert listed == [*ids, "later"]
    for state, first in (("running", "00"), ("waiting", "01"), ("delayed", "later")):
        assert curl.request_ok(f"GET /jobs?state={state}")["jobs"][0]["id"] == first
    assert curl.request_ok(f"GET /jobs?lease={running['lease']}")["jobs"][0]["receipt"] == running["receipt"]
    assert curl.request_ok("DELETE /jobs") == {"deleted": 40, "more": False}
    curl.request_ok("POST /ack", receipt=running["receipt"])
    assert not len(curl.node.store)


# -- waiting -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("state", ["empty", "delayed", "running", "paused"])
def test_take_and_wait_propose_nothing_when_no_job_is_available(
    curl: RestQueueClient, loop: MemoryLoop, state: str
) -> None:
    if state != "empty":
        curl.put("a", priority=1, delay="1h" if state == "delayed" else "1s")
        loop.skip(2)
    if state == "running":
        curl.take()
    if state == "paused":
        curl.request_ok("PUT /paused")
    curl.node.service.commands.clear()
    for worker in (curl, curl.with_idempotency_key("take")):
        assert (
            worker.request_ok("POST /take", ttl="1h")
            == worker.start_long_poll("5s").read_response().json
            == NO_JOB
        )
    curl.request_ok("GET ?wait=5s")
    assert not curl.node.service.commands


def test_waiters_get_jobs_in_fifo_order_and_disconnected_waiter_is_skipped(
    curl: RestQueueClient, loop: MemoryLoop
) -> None:
    gone, first, second, third = (curl.start_long_poll() for _ in range(4))
    gone.connection.close()
    loop.skip(0.1)
    curl.put("later", priority=1, delay="5s")
    curl.put("a", "b")
    put_s = loop.time()
    assert [waiter.read_response().json["job"]["id"] for waiter in (first, second, third)] == [
        "a",
        "b",
        "later",
    ]
    assert loop.time() - put_s == pytest.approx(5, abs=0.1)
    assert len(curl.node.service.machine.leases) == 3


@pytest.mark.parametrize(
    "fields", [{"id": "running"}, {"delay": "1h"}, {"if_": [{"key": "none", "target": "exists"}]}, {}]
)
def test_enqueue_that_makes_no_job_available_triggers_no_job_claim_by_waiting_worker(
    curl: RestQueueClient, fields: dict[str, Any]
) -> None:
    curl.put("running")
    curl.take()
    if not fields:
        curl.request_ok("PUT /paused")
    waiter = curl.start_long_poll("5s")
    curl.node.service.commands.clear()
    curl.request("POST /jobs", value="v", **fields)
    assert (waiter.read_response().json, len(curl.node.service.commands)) == (NO_JOB, 1)


@pytest.mark.parametrize("is_lost", [False, True])
def test_acking_worker_gets_next_job_before_idle_worker_unless_acked_job_was_deleted(
    curl: RestQueueClient, *, is_lost: bool
) -> None:
    curl.put("a")
    job = curl.take()
    idle = curl.start_long_poll("5s")
    if is_lost:
        curl.request_ok("DELETE /jobs/a")
    ack = curl.send("POST /ack", receipt=job["receipt"], next={"lease": job["lease"]})
    curl.node.run(advance(25))
    curl.put("b")
    assert [bool(request.read_response().json.get("job")) for request in (ack, idle)] == [
        not is_lost,
        is_lost,
    ]


def test_job_is_requeued_if_worker_disconnects_during_claim(curl: RestQueueClient, node: RestNode) -> None:
    lease = curl.request_ok("POST /v1/leases", ttl="1h")["lease"]
    curl.put("a")
    with PausedCall(node, node.service, "propose") as hold:
        sent = curl.send("POST /take", lease=lease)
        hold.wait()
        sent.connection.close()
        node.wait(lambda: node.is_idle)
    assert curl.start_long_poll("5s").read_response().json["job"]["attempt"] == 1


async def start_observers(node: RestNode, count: int) -> list[asyncio.Task[None]]:
    """Start waits that claim no job, as workers with several queues do."""
    queue = QUEUES.open(node.service.database).get(b"k")
    observers = [asyncio.create_task(queue.claims.wait_for_job(node.loop.time() + 60)) for _ in range(count)]
    await advance(1)
    return observers


@pytest.mark.parametrize("job_count", [1, 2])
def test_each_job_wakes_only_newest_observer(curl: RestQueueClient, node: RestNode, job_count: int) -> None:
    observers = node.run(start_observers(node, 2 * job_count))
    for woken in (job_count, 2 * job_count):
        curl.put(*(f"{woken}.{number}" for number in range(job_count)))
        expected = [False] * (len(observers) - woken) + [True] * woken
        node.run(advance(1))
        assert [observer.done() for observer in observers] == expected
        curl.drain()
        node.run(advance(100))
        assert [observer.done() for observer in observers] == expected


def test_unclaimed_job_wakes_all_observers_after_one_head_start(
    curl: RestQueueClient, node: RestNode
) -> None:
    observers = node.run(start_observers(node, 5))
    curl.put("a")
    node.run(advance(55))
    assert all(observer.done() for observer in observers)


@pytest.mark.parametrize("is_claimed", [True, False], ids=["claimed", "cancelled"])
def test_head_start_ends_with_its_job(curl: RestQueueClient, node: RestNode, *, is_claimed: bool) -> None:
    observers = node.run(start_observers(node, 3 if is_claimed else 2))
    curl.put("a")
    if is_claimed:
        curl.put("keeps the queue from becoming empty")
        curl.take()
    else:
        curl.request_ok("DELETE /jobs/a")
    curl.put("b")
    node.run(advance(1))
    assert all(observer.done() for observer in observers)


def test_closing_watch_hub_fails_waiting_requests_with_shutting_down(
    curl: RestQueueClient, node: RestNode, loop: MemoryLoop
) -> None:
    waiting = [curl.send("GET ?wait=1h"), curl.start_long_poll(), curl.start_long_poll()]
    loop.call(node.service.hub.close)
    assert [request.read_response().json["code"] for request in waiting] == ["shutting_down"] * 3


@pytest.mark.parametrize("route", ["POST /take", "GET "])
def test_long_poll_wait_parameter_does_not_extend_timeout_of_cluster_operations(
    curl: RestQueueClient, node: RestNode, route: str
) -> None:
    curl.put("a")
    node.service.timeouts_ms.clear()
    curl.request_ok(f"{route}?wait=1h&timeout=2s", **({"ttl": "1h"} if "take" in route else {}))
    assert 0 < max(node.service.timeouts_ms) <= 2000


def test_take_from_empty_queue_fails_without_quorum(curl: RestQueueClient, node: RestNode) -> None:
    node.service.barrier_error = NoQuorum("no leader")
    assert curl.request_error_code("POST /take", ttl="1h") == "no_quorum"


# -- idempotency keys ----------------------------------------------------------------------------------------


def prepared_body(curl: RestQueueClient, route: str, body: dict[str, Any]) -> dict[str, Any]:
    """Enqueue jobs, and return ``body`` with the receipt and lease that ``route`` needs.

    The jobs are too large for a stored result. One job is left dead, and one running.
    """
    curl.put("dead", "running", "a", "b", value="v" * 2000)
    curl.request_ok("POST /fail", receipt=curl.take()["receipt"], max_attempts=1)
    job = curl.take()
    if route.endswith(("ack", "fail", "release")):
        body = body | {"receipt": job["receipt"]}
    return body | {"next": {"lease": job["lease"]}} if "ack" in route else body


@pytest.mark.mostly_slow
@pytest.mark.parametrize("is_behind", [False, True])
@pytest.mark.parametrize(
    ("route", "body"),
    [
        ("POST /jobs", {"value": "v", "then": COUNT}),
        ("POST /take", {"ttl": "1h"}),
        ("POST /ack", {}),
        ("POST /fail", {}),
        ("POST /fail", {"max_attempts": 1}),
        ("POST /release", {}),
        ("DELETE /jobs/a", {}),
        ("POST /jobs/dead/retry", {}),
        ("DELETE /jobs", {}),
    ],
)
def test_idempotent_retry_returns_same_response_and_changes_nothing(
    curl: RestQueueClient, node: RestNode, route: str, body: dict[str, Any], *, is_behind: bool
) -> None:
    """A lagging node builds its transaction from the state before the other attempt."""
    body = prepared_body(curl, route, body)
    idempotent = curl.with_idempotency_key("key")
    with PausedCall(node, node.service, "propose" if is_behind else "transfer_leadership") as hold:
        if is_behind:
            late = idempotent.send(route, **body)
            hold.wait()
        first = idempotent.request_ok(route, **body)
        revision = node.store.revision
    assert (late.read_response().json if is_behind else idempotent.request_ok(route, **body)) == first
    assert node.store.revision == revision


def test_concurrent_takes_with_same_idempotency_key_get_same_response(curl: RestQueueClient) -> None:
    curl.put("a")
    with PausedCall(curl.node, curl.node.service, "propose") as hold:
        first = curl.with_idempotency_key("key").start_long_poll()
        hold.wait()
        second = curl.with_idempotency_key("key").start_long_poll()
    assert second.read_response().json == first.read_response().json


def test_no_op_request_still_consumes_idempotency_key(curl: RestQueueClient) -> None:
    routes = ("DELETE /jobs", "DELETE /jobs?state=dead", "DELETE /jobs/a", "POST /jobs/dead/retry")
    responses = [curl.with_idempotency_key(route).request_ok(route) for route in routes]
    prepared_body(curl, "", {})
    assert [curl.with_idempotency_key(route).request_ok(route) for route in routes] == responses
    assert curl.counts() == {"waiting": 2, "running": 1, "dead": 1}
    assert curl.with_idempotency_key(routes[0]).request_error_code(routes[1]) == "token_reused"


def test_clearing_queue_reports_jobs_deleted_so_far_if_quorum_is_lost_midway(
    curl: RestQueueClient, node: RestNode
) -> None:
    curl.put(*map(str, range(40)))
    with PausedCall(node, node.service, "propose", when_done=True) as hold:
        sent = curl.send("DELETE /jobs")
        hold.wait()
        node.service.barrier_error = NoQuorum("no leader")
    assert sent.read_response().json == {"deleted": 25, "more": True}


@pytest.mark.parametrize(("route", "body"), [("POST /ack", {}), ("POST /fail", {"max_attempts": 1})])
def test_job_counts_as_failing_from_first_failure_until_it_leaves_queue(
    curl: RestQueueClient, route: str, body: dict[str, int]
) -> None:
    curl.put("a")
    curl.put("later", delay=3600)
    assert curl.request_ok("GET ")["failing"] == 0
    curl.request_ok("POST /fail", receipt=curl.take()["receipt"], error="refused", delay=0)
    assert curl.request_ok("GET ")["failing"] == 1
    curl.request_ok(route, receipt=curl.take()["receipt"], **body)
    assert curl.request_ok("GET ")["failing"] == 0
