"""Tests for a queue's limit on its running jobs."""

import asyncio
from unittest.mock import patch

import pytest

from raftkv import AsyncClient, AsyncJob, QueueStats
from raftkv.features.queues.keys import JobKey, QueueKeyLayout
from raftkv.features.queues.transitions import JobTransitions, PlacedJob
from raftkv.features.queues.view import QueueView
from raftkv.state_machine.commands.commands import encode
from raftkv.state_machine.commands.operations import Txn
from tests.support.api.groups import GroupPair
from tests.support.api.node import RestNode
from tests.support.api.paused_call import PausedCall
from tests.support.api.queues import RestQueueClient
from tests.support.state_machine.harness import StateMachineHarness
from tests.support.virtual_time import MemoryLoop, advance
from tools.harness.encoded import encode_grant

NOW_US = 1_800_000_000 * 10**6


class BareQueue:
    """A queue with five jobs on a bare state machine, where a claim can be committed long after its plan."""

    def __init__(self) -> None:
        self._harness = StateMachineHarness()
        self._lease = self._harness.execute(encode_grant(60_000)).lease
        self._keys = QueueKeyLayout(b"q")
        self._transitions = JobTransitions(self._keys)
        for number in range(5):
            self.commit(self._transitions.add(PlacedJob(JobKey(NOW_US - 9 + number, b"%d" % number), b"", 0)))

    def commit(self, txn: Txn) -> bool:
        return bool(self._harness.execute(encode(txn)).succeeded)

    def set_limit(self, limit: int | None) -> None:
        self.commit(self._transitions.set_max_running(limit))

    def plan_claim(self, now_us: int = NOW_US) -> Txn:
        view = QueueView(self._harness.machine.store, self._keys, now_us)
        return self._transitions.claim_next(view).for_lease(self._lease)


@pytest.fixture
def curl(node: RestNode) -> RestQueueClient:
    curl = RestQueueClient(node)
    curl.put(*"abcdef")
    return curl


def test_concurrent_claims_get_exactly_the_free_slots() -> None:
    queue = BareQueue()
    queue.commit(queue.plan_claim())
    queue.set_limit(4)
    claim = queue.plan_claim()
    assert [queue.commit(claim) for _ in range(4)] == [True, True, True, False]
    assert not queue.commit(queue.plan_claim())


@pytest.mark.parametrize("old_limit", [None, 3])
def test_claim_that_was_planned_before_a_new_limit_fails(old_limit: int | None) -> None:
    queue = BareQueue()
    queue.set_limit(old_limit)
    queue.commit(queue.plan_claim())
    claim = queue.plan_claim()
    queue.set_limit(1)
    assert not queue.commit(claim)


def test_node_with_a_slow_clock_counts_a_running_job_that_seems_delayed() -> None:
    queue = BareQueue()
    queue.set_limit(1)
    assert queue.commit(queue.plan_claim())
    assert not queue.commit(queue.plan_claim(NOW_US - 100))


@pytest.mark.parametrize("ending", ["ack", "fail", "release", "cancel", "revoke", "raise", "remove"])
def test_worker_waits_without_writes_until_a_slot_is_free(curl: RestQueueClient, ending: str) -> None:
    curl.request_ok("PUT /limit", max_running=1)
    job = curl.take()
    revision = curl.node.service.machine.store.revision
    assert curl.take() is None
    poll = curl.start_long_poll()
    curl.node.run(advance(60_000))
    assert curl.node.service.machine.store.revision == revision
    if ending == "cancel":
        curl.request_ok("DELETE /jobs/a")
    elif ending == "revoke":
        curl.request_ok(f"DELETE /v1/leases/{job['lease']}")
    elif ending in ("raise", "remove"):
        curl.request_ok("PUT /limit", max_running=2 if ending == "raise" else None)
    else:
        curl.request_ok(f"POST /{ending}", receipt=job["receipt"])
    assert poll.read_response().json["job"]


def test_acknowledgement_takes_over_its_slots_unless_the_limit_was_lowered(curl: RestQueueClient) -> None:
    curl.request_ok("PUT /limit", max_running=2)
    batch = curl.take_batch(2)
    response = curl.request_ok("POST /ack", **batch)
    first, second = response["job"], *response["also"]
    curl.request_ok("PUT /limit", max_running=1)
    assert curl.counts() == {"waiting": 2, "running": 2}
    assert curl.request_ok("POST /ack", receipt=first["receipt"], next=batch["next"])["job"] is None
    assert curl.request_ok("POST /ack", receipt=second["receipt"], next=batch["next"])["job"]["id"] == "e"


def test_acknowledgement_keeps_its_slot_and_leaves_a_free_one_to_a_waiting_worker(
    curl: RestQueueClient,
) -> None:
    curl.request_ok("PUT /limit", max_running=2)
    first, second = curl.take(), curl.take()
    poll = curl.start_long_poll()
    with PausedCall(curl.node, curl.node.service, "propose") as hold:
        ack = curl.send("POST /ack", receipt=first["receipt"], next={"lease": first["lease"]})
        hold.wait()
        curl.request_ok("POST /ack", receipt=second["receipt"])
        assert poll.read_response().json["job"]["id"] == "c"
    assert ack.read_response().json["job"]["id"] == "d"


async def test_worker_with_more_slots_than_the_limit_gets_its_next_jobs_with_its_acks(
    loop: MemoryLoop,
) -> None:
    async with RestNode(loop) as node, AsyncClient(node.url) as client:
        queue = client.queue("q")
        await queue.set_max_running(10)
        await queue.put_many(["job"] * 50)
        worker = asyncio.create_task(queue.work(lambda _: asyncio.sleep(0.1), concurrency=20))
        await asyncio.sleep(2)
        assert await queue.stats() == QueueStats(0, 0, 0, 0, 0, max_running=10)
        worker.cancel()
        await asyncio.wait([worker])
        # Only a claim without an acknowledgement rewrites this key.
        assert (await client.get("queues/{q}/max-running")).version == 1 + 10


def test_new_jobs_reach_only_as_many_waiting_workers_as_there_are_slots(node: RestNode) -> None:
    curl = RestQueueClient(node)
    curl.request_ok("PUT /limit", max_running=2)
    polls = [curl.start_long_poll("1s") for _ in range(3)]
    curl.put(*"abc")
    assert [bool(poll.read_response().json["job"]) for poll in polls] == [True, True, False]


@pytest.mark.parametrize("limit", [0, -1, 1.5, "2", True, 10**6 + 1])
def test_invalid_limit_is_refused(curl: RestQueueClient, limit: object) -> None:
    assert curl.request_error_code("PUT /limit", max_running=limit) == "bad_request"


@pytest.mark.parametrize("value", ["", "0", "many", "9" * 4000], ids=len)
def test_malformed_limit_stops_neither_workers_nor_lists(curl: RestQueueClient, value: str) -> None:
    curl.request_ok("POST /v1/txn", then=[{"put": {"key": "queues/{k}/max-running", "value": value}}])
    assert curl.request_ok("GET /v1/queues")["queues"][0]["max_running"] == 1
    assert curl.drain() == list("abcdef")


def test_limit_can_be_removed_but_not_set_until_all_members_enforce_it(curl: RestQueueClient) -> None:
    curl.node.service.machine.feature_level = 3
    assert curl.request_error_code("PUT /limit", max_running=1) == "upgrade_unfinished"
    assert curl.request_error_code("PUT /limit", max_running=None) is None
    assert curl.request_ok("GET")["max_running"] is None
    curl.node.service.machine.feature_level = 4
    curl.request_ok("PUT /limit", max_running=1)
    assert curl.request_ok("GET")["max_running"] == 1


@pytest.mark.slow
def test_limit_moves_with_its_shard_and_needs_only_that_group_upgraded(groups: GroupPair) -> None:
    curl = RestQueueClient(groups.home)
    curl.put(*"abc")
    curl.request_ok("PUT /limit", max_running=1)
    assert curl.take()
    groups.move("g2")
    assert curl.take() is None
    groups.home.service.machine.feature_level = 3
    curl.request_ok("PUT /limit", max_running=2)
    assert [bool(curl.take()) for _ in range(2)] == [True, False]
    assert [queue["max_running"] for queue in curl.request_ok("GET /v1/queues")["queues"]] == [2]


async def test_worker_serves_other_queues_and_does_not_poll_a_full_one(loop: MemoryLoop) -> None:
    done: list[str] = []

    async def handle(job: AsyncJob) -> None:
        done.append(job.text)

    async def count_reads(node: RestNode) -> int:
        with patch.object(node.service, "read_barrier", wraps=node.service.read_barrier) as read_barrier:
            await asyncio.sleep(60)
        return read_barrier.call_count

    async with RestNode(loop) as node, AsyncClient(node.url) as client:
        full = client.queue("full", ttl="1h")
        await full.set_max_running(1)
        await full.put("held")
        held = await full.get()
        await client.queue("free").put("free")
        worker = asyncio.create_task(client.work({"full": handle, "free": handle}))
        await asyncio.sleep(1)
        assert (done, (await full.stats()).max_running) == (["free"], 1)

        reads_while_empty = await count_reads(node)
        await full.put("next")
        assert 0 < await count_reads(node) <= reads_while_empty
        await held.ack()
        await asyncio.sleep(0.1)
        assert done == ["free", "next"]
        worker.cancel()
        await asyncio.wait([worker])
