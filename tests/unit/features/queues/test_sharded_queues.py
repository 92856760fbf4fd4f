"""Tests for job queues in a sharded store."""

import pytest

from raftkv import AsyncClient
from tests.support.api.client import Connection
from tests.support.api.groups import KEY, GroupPair
from tests.support.api.paused_call import PausedCall
from tests.support.api.queues import RestQueueClient
from tests.support.api.statuses import scrape_leader_metrics
from tests.support.virtual_time import MemoryLoop


@pytest.mark.slow
def test_only_owning_group_reports_queue_metrics_across_shard_move(
    groups: GroupPair, loop: MemoryLoop
) -> None:
    async def use(job_id: str) -> tuple[int, int]:
        async with AsyncClient(groups.home.url, learn=False) as client:
            queue = client.queue(KEY, max_attempts=1)
            await queue.put_many({job_id: "a", "cancelled": "b"}, idempotency_key=job_id)
            assert await queue.cancel("cancelled")
            await (await queue.get()).retry()
            assert await queue.retry_dead_letter((await queue.dead_letters())[0].id)
            stats = await queue.stats()
            return stats.waiting, stats.running

    def reported() -> list[float | None]:
        totals = []
        for node in (groups.home, groups.other):
            with Connection(node) as connection:
                metrics = scrape_leader_metrics(node, connection)
            counts = [value for key, value in metrics.items() if key[:2] == ("raftkv_queue_jobs", KEY)]
            totals.append(sum(counts) if counts else None)
        return totals

    assert (loop.run(use("1")), reported()) == ((1, 0), [1, None])
    groups.move("g2")
    assert (loop.run(use("2")), reported()) == ((2, 0), [None, 2])


@pytest.mark.slow
def test_dead_letter_retry_cursor_stays_valid_after_shard_move(groups: GroupPair) -> None:
    curl = RestQueueClient(groups.home)
    curl.put(*map(str, range(31)))
    for error in ["Declined", *["Outage"] * 30]:
        curl.request_ok("POST /fail", receipt=curl.take()["receipt"], error=error, max_attempts=1)
    cursor = curl.request_ok("POST /dead/retry", error_type="Outage")["cursor"]
    groups.move("g2")
    while cursor:
        cursor = curl.request_ok("POST /dead/retry", error_type="Outage", cursor=cursor)["cursor"]
    assert curl.counts() == {"waiting": 30, "dead": 1}
    assert [group["error_type"] for group in curl.request_ok("GET /dead/groups")["groups"]] == ["Declined"]


@pytest.mark.slow
def test_counted_clear_survives_duplicate_request_and_shard_move(groups: GroupPair) -> None:
    curl = RestQueueClient(groups.home)
    curl.put(*map(str, range(50)))
    curl.put("50", "51")
    cursor = curl.request_ok("GET")["cursor"]
    curl.put("before-move")
    once = curl.with_idempotency_key("once")
    first, duplicate = (once.request_ok(f"DELETE /jobs?cursor={cursor}") for _ in range(2))
    assert (first["deleted"], duplicate["deleted"], curl.counts()) == (25, 25, {"waiting": 28})
    groups.move("g2")
    curl.put("after-move")
    batch = duplicate
    while batch["more"]:
        batch = curl.request_ok(f"DELETE /jobs?cursor={batch['cursor']}")
    assert curl.drain() == ["before-move", "after-move"]
    assert curl.request_error_code("DELETE /jobs?cursor=7.") == "bad_request"


def test_queue_list_paginates_over_all_groups_in_order(groups: GroupPair) -> None:
    groups.move("g2")
    names = sorted([*"abcxyz", KEY], key=lambda name: name + "}")
    for name in names:
        assert groups.request(groups.home, "PUT", f"/v1/queues/{name}/paused").status == 200
    for limit in (1, 2, 3, 100):
        listed = []
        query = ""
        while True:
            page = groups.request(groups.other, "GET", f"/v1/queues?limit={limit}{query}").json
            assert len(page["queues"]) <= limit
            listed += [(queue["name"], queue["paused"]) for queue in page["queues"]]
            if page["cursor"] is None:
                break
            query = f"&cursor={page['cursor']}"
        assert listed == [(name, True) for name in names]


def test_long_polling_dequeue_requests_and_running_jobs_survive_shard_move(groups: GroupPair) -> None:
    curl = RestQueueClient(groups.home)
    curl.put("running")
    running = curl.take()
    waiting = [
        curl.start_long_poll(),
        curl.start_long_poll(),
        RestQueueClient(groups.other).start_long_poll(),
    ]
    groups.move("g2")
    curl.put(*"abc")
    assert sorted(waiter.read_response().json["job"]["id"] for waiter in waiting) == [*"abc"]
    curl.request_ok(
        "POST /ack", receipt=running["receipt"], then=[{"put": {"key": "{k}/result", "value": ""}}]
    )
    assert curl.counts() == {"running": 3}


def test_dequeue_request_claims_only_one_job_if_shard_moves_before_response(groups: GroupPair) -> None:
    curl = RestQueueClient(groups.home)
    curl.put("a", "b")
    lease = curl.request_ok("POST /v1/leases", ttl="1h", key=KEY)["lease"]
    with PausedCall(groups.home, groups.home.service, "propose", when_done=True) as hold:
        sent = curl.with_idempotency_key("key").send("POST /take", lease=lease)
        hold.wait()
        groups.move("g2")
    assert (sent.read_response().json["job"]["id"], curl.counts()) == ("a", {"waiting": 1, "running": 1})


def test_queue_request_with_write_or_lease_in_another_shard_fails_with_cross_shard(groups: GroupPair) -> None:
    curl = RestQueueClient(groups.other)
    elsewhere = [{"put": {"key": "elsewhere", "value": ""}}]
    curl.put("a", "b")
    lease = curl.request_ok("POST /v1/leases", ttl="1h", key="elsewhere")["lease"]
    assert curl.request_error_code("POST /jobs", value="", then=elsewhere) == "cross_shard"
    assert (
        curl.request_error_code("POST /ack", receipt=curl.take()["receipt"], then=elsewhere) == "cross_shard"
    )
    assert curl.request_error_code("POST /take", lease=lease) == "cross_shard"
    assert curl.counts() == {"waiting": 1, "running": 1}


def test_batch_that_is_retried_after_shard_move_gets_same_jobs(groups: GroupPair) -> None:
    curl = RestQueueClient(groups.home)
    curl.put(*"abcdefg", value="v" * 1000)
    batch = curl.take_batch(3)
    response = curl.with_idempotency_key("ack").request_ok("POST /ack", **batch)
    groups.move("g2")
    assert curl.with_idempotency_key("ack").request_ok("POST /ack", **batch) == response
    assert curl.counts() == {"waiting": 1, "running": 3}


def test_registered_worker_is_listed_at_both_groups_across_shard_move(groups: GroupPair) -> None:
    curl = RestQueueClient(groups.other)
    lease = curl.request_ok("POST /v1/leases", ttl="1h", key=KEY)["lease"]
    curl.request_ok("POST /workers", lease=lease, worker="host:1")

    def list_workers() -> list[list[str]]:
        pages = [groups.request(node, "GET", "/v1/queues").json for node in (groups.home, groups.other)]
        return [queue["workers"] for page in pages for queue in page["queues"]]

    assert list_workers() == [["host:1"]] * 2
    groups.move("g2")
    assert list_workers() == [["host:1"]] * 2
    curl.request_ok(f"DELETE /v1/leases/{lease}")
    assert list_workers() == []
