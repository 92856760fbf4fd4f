"""Tests for ``put(..., if_duplicate="replace")``: replacing a waiting job, and a running job's successor."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import nullcontext
from typing import Any

import pytest

from raftkv import (
    AsyncClient,
    AsyncJob,
    AsyncQueue,
    BadRequest,
    ConditionFailed,
    Increment,
    JobLost,
    Put,
    QuotaExceeded,
    absent,
    exists,
)
from raftkv.features.queues.executor import QueueExecutor
from raftkv.features.queues.operations.nacks import NackHandler
from raftkv.features.queues.operations.producer import JobProducer
from raftkv.features.queues.queue import JobQueue
from raftkv.features.queues.requests import NewJob, QueueRequestContext
from raftkv.features.queues.wait_queue import WorkerWaitQueue
from raftkv.state_machine.commands.operations import Txn
from tests.support.api.node import RestNode

HOUR_S = 3600


@pytest.fixture
async def queue(client: AsyncClient) -> AsyncIterator[AsyncQueue]:
    """A queue that must have no job keys left after the test."""
    yield client.queue("q", ttl=HOUR_S, max_attempts=2, backoff=HOUR_S)
    assert [item.key async for item in client.scan("queues/") if "/workers/" not in item.key] == []


async def replace(queue: AsyncQueue, value: str, **options: Any) -> None:
    assert await queue.put(value, id="a", if_duplicate="replace", **options) == "a"


async def start(queue: AsyncQueue, value: str = "old", **options: Any) -> AsyncJob:
    await replace(queue, value, **options)
    return await queue.get()


async def drain(queue: AsyncQueue) -> list[tuple[str, int]]:
    """Acknowledge the due jobs, and return their payloads and attempts."""
    runs = list[tuple[str, int]]()

    async def run(job: AsyncJob) -> None:
        runs.append((job.text, job.attempt))

    await queue.work(run, until_empty=True)
    return runs


async def read_counter(client: AsyncClient) -> int:
    item = await client.get("count")
    assert item is not None
    return int(item.value)


# -- a job that isn't running ------------------------------------------------------------------------------


@pytest.mark.parametrize("priority", [0, 5, -5])
async def test_ready_job_keeps_its_place(queue: AsyncQueue, priority: int) -> None:
    await queue.put_many({"first": "first", "a": "old", "last": "last"}, priority=priority)
    await replace(queue, "new", priority=priority)
    assert await drain(queue) == [("first", 1), ("new", 1), ("last", 1)]


async def test_job_moves_if_its_priority_or_readiness_changes(queue: AsyncQueue) -> None:
    await replace(queue, "old", delay=HOUR_S, priority=5)
    await queue.put("other", priority=5)
    await replace(queue, "ready", priority=5)
    assert [job.text async for job in queue.jobs()] == ["other", "ready"]
    await replace(queue, "urgent", priority=6)
    assert await drain(queue) == [("urgent", 1), ("other", 1)]


async def test_each_call_restarts_the_delay(queue: AsyncQueue) -> None:
    for value in "abcd":
        await replace(queue, value, delay=10)
        assert await queue.get(wait=8) is None
    assert (await queue.stats()).delayed == 1
    await asyncio.sleep(3)
    assert await drain(queue) == [("d", 1)]


async def test_retrying_job_gets_fresh_attempts_and_loses_its_error(queue: AsyncQueue) -> None:
    await (await start(queue)).retry(error="down")
    await replace(queue, "new")
    assert [(job.state, job.attempts, job.error) async for job in queue.jobs()] == [("waiting", 0, "")]
    assert (await queue.stats()).failing == 0
    assert await drain(queue) == [("new", 1)]


async def test_job_whose_worker_has_died_gets_fresh_attempts(client: AsyncClient, queue: AsyncQueue) -> None:
    await client.revoke((await start(queue))._claimed._lease.kept_lease.id)
    await replace(queue, "new")
    assert await drain(queue) == [("new", 1)]


@pytest.mark.parametrize("state", ["absent", "waiting", "running"])
async def test_dead_letter_is_deleted_and_writes_are_applied(
    client: AsyncClient, queue: AsyncQueue, state: str
) -> None:
    await (await start(queue, "dead")).give_up("no")
    if state != "absent":
        await queue.put("old", id="a")
    running = await queue.get() if state == "running" else None
    with pytest.raises(ConditionFailed):
        await replace(queue, "refused", writes=[Increment("count")], when=[exists("count")])
    assert len(await queue.dead_letters()) == 1
    await replace(queue, "new", writes=[Increment("count")], when=[absent("count")])
    # A dead letter whose id "old" has reused isn't replaced: it has an id of its own.
    letters = await queue.dead_letters()
    assert (len(letters), await read_counter(client)) == (0 if state == "absent" else 1, 1)
    for letter in letters:
        await queue.cancel(letter.id)
    if running is not None:
        await running.ack()
    assert await drain(queue) == [("new", 1)]


async def test_concurrent_calls_take_one_write_each(
    client: AsyncClient, queue: AsyncQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    plans = list[Txn]()
    plan = JobProducer._plan_replacement

    def record_plan(self: JobProducer, job: NewJob) -> Txn:
        plans.append(plan(self, job))
        return plans[-1]

    monkeypatch.setattr(JobProducer, "_plan_replacement", record_plan)
    values = map(str, range(30))
    await asyncio.gather(*(replace(queue, value, delay=1, writes=[Put("last", value)]) for value in values))
    await asyncio.sleep(2)
    last = await client.get("last")
    assert last is not None
    assert await drain(queue) == [(last.text, 1)]
    assert len(plans) == 30


async def test_duplicate_request_after_a_conflict_is_applied_once(
    client: AsyncClient, queue: AsyncQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit = QueueExecutor.commit

    async def put_rival_first(self: QueueExecutor, txn: Txn, request: QueueRequestContext, *more: Any) -> Any:
        monkeypatch.undo()
        producer = JobQueue(self.node_state, self.name, self.authorizer).producer
        await producer.put([NewJob(b"a", b"rival")], None, 0, request.without_idempotency_key)
        return await commit(self, txn, request, *more)

    monkeypatch.setattr(QueueExecutor, "commit", put_rival_first)
    await replace(queue, "older", writes=[Increment("count")], idempotency_key="once")
    assert [job.text async for job in queue.jobs()] == ["older"]
    await replace(queue, "newer")
    await replace(queue, "older", writes=[Increment("count")], idempotency_key="once")
    assert (await drain(queue), await read_counter(client)) == ([("newer", 1)], 1)


# -- a running job -----------------------------------------------------------------------------------------

ENDINGS: dict[str, Callable[[AsyncClient, AsyncJob], Awaitable[object]]] = {
    "ack": lambda _, job: job.ack(),
    "retry": lambda _, job: job.retry(),
    "give up": lambda _, job: job.give_up("no"),
    "release": lambda _, job: job.release(),
    "snooze": lambda _, job: job.release(delay=HOUR_S),
    "crash": lambda client, job: client.revoke(job._claimed._lease.kept_lease.id),
}


@pytest.mark.mostly_slow
@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize("is_full", [False, True])
async def test_last_successor_starts_after_the_delivery_however_it_ends(
    node: RestNode, client: AsyncClient, queue: AsyncQueue, ending: str, is_full: bool
) -> None:
    await (await start(queue)).retry(0, error="first attempt")
    running = await queue.get()
    await replace(queue, "skipped")
    await replace(queue, "new" * 1000, priority=3)
    await queue.put("ignored", id="a")
    assert await queue.get(wait=10) is None
    assert not running.lost
    assert (await client.txn().when(running.held()).commit()).succeeded
    assert [(job.text, job.state) async for job in queue.jobs()] == [("old", "running")]
    if is_full:
        node.service.database.quota.limit_bytes = 1
        with pytest.raises(QuotaExceeded):
            await replace(queue, "refused")
    await ENDINGS[ending](client, running)
    listed = [(job.text, job.state, job.priority, job.attempts, job.error) async for job in queue.jobs()]
    assert listed == [("new" * 1000, "waiting", 3, 0, "")]
    assert [job async for job in queue.jobs("retrying")] == []
    assert not await queue.retry_dead_letter("a")
    assert await drain(queue) == [("new" * 1000, 1)]


@pytest.mark.mostly_slow
@pytest.mark.parametrize("ending", ["ack", "retry", "give up", "release", "snooze"])
async def test_successor_that_arrives_while_the_delivery_ends_is_not_lost(
    client: AsyncClient, queue: AsyncQueue, monkeypatch: pytest.MonkeyPatch, ending: str
) -> None:
    running = await start(queue)
    commit = QueueExecutor.commit

    async def replace_first(self: QueueExecutor, *arguments: Any) -> Any:
        monkeypatch.undo()
        await replace(queue, "new")
        return await commit(self, *arguments)

    monkeypatch.setattr(QueueExecutor, "commit", replace_first)
    await ENDINGS[ending](client, running)
    assert await drain(queue) == [("new", 1)]


@pytest.mark.parametrize("ending", ["ack", "crash"])
async def test_successor_that_is_replaced_while_it_starts_never_runs(
    client: AsyncClient, queue: AsyncQueue, monkeypatch: pytest.MonkeyPatch, ending: str
) -> None:
    running = await start(queue)
    await replace(queue, "skipped")
    start_successor = NackHandler.start_successor

    async def replace_first(self: NackHandler, *arguments: Any) -> bool:
        monkeypatch.undo()
        await replace(queue, "new")
        return await start_successor(self, *arguments)

    monkeypatch.setattr(NackHandler, "start_successor", replace_first)
    await ENDINGS[ending](client, running)
    assert await drain(queue) == [("new", 1)]


async def test_successor_counts_its_delay_from_the_call(queue: AsyncQueue) -> None:
    running = await start(queue)
    await replace(queue, "new", delay=60)
    await asyncio.sleep(30)
    await running.ack()
    assert await queue.get(wait=29) is None
    assert (await queue.stats()).delayed == 1
    await asyncio.sleep(2)
    assert await drain(queue) == [("new", 1)]


@pytest.mark.parametrize("ending", ["ack", "retry"])
async def test_successor_is_queued_by_its_own_priority_and_delay(
    client: AsyncClient, queue: AsyncQueue, ending: str
) -> None:
    running = await start(queue)
    await queue.put("other", priority=1)
    await replace(queue, "urgent", priority=2)
    await ENDINGS[ending](client, running)
    running = await queue.get()
    assert running.text == "urgent"
    await replace(queue, "later", delay=HOUR_S)
    await ENDINGS[ending](client, running)
    assert [await queue.clear(state) for state in ("delayed", "waiting")] == [1, 1]


async def test_successor_does_not_overtake_older_jobs(queue: AsyncQueue) -> None:
    running = await start(queue)
    await queue.put("before")
    await replace(queue, "skipped")
    await queue.put("after")
    await replace(queue, "new")
    await running.ack()
    assert await drain(queue) == [("before", 1), ("new", 1), ("after", 1)]


async def test_repeated_ack_applies_its_writes_once(client: AsyncClient, queue: AsyncQueue) -> None:
    running = await start(queue)
    await replace(queue, "new")
    await running.ack(Increment("count"), idempotency_key="once")
    successor = await queue.get()
    await running.ack(Increment("count"), idempotency_key="once")
    assert await read_counter(client) == 1
    with pytest.raises(JobLost):
        await queue._api.post_json("/ack", {"receipt": running._claimed.delivery.receipt})
    await successor.ack()


async def test_failed_condition_of_ack_keeps_the_delivery_running(queue: AsyncQueue) -> None:
    running = await start(queue)
    await replace(queue, "new")
    condition = {"key": "missing", "target": "version", "op": ">", "value": 0}
    with pytest.raises(ConditionFailed):
        await queue._api.post_json("/ack", {"receipt": running._claimed.delivery.receipt, "if": [condition]})
    await running.ack()
    assert await drain(queue) == [("new", 1)]


async def test_repeated_failure_report_says_that_the_job_is_not_dead(queue: AsyncQueue) -> None:
    running = await start(queue)
    await replace(queue, "new")
    for _ in range(2):
        assert not await running._claimed.fail("no", "", is_final=True, idempotency_key="once")
    assert await drain(queue) == [("new", 1)]


async def test_batched_ack_removes_only_the_jobs_without_a_successor(queue: AsyncQueue) -> None:
    await queue.put_many({"first": "", "a": "old", "last": ""})
    receipt, *also = [(await queue.get())._claimed.delivery.receipt for _ in range(3)]
    await replace(queue, "new")
    await queue._api.post_json("/ack", {"receipt": receipt, "also": also})
    assert await drain(queue) == [("new", 1)]


async def test_stream_of_replacements_does_not_starve_the_job(queue: AsyncQueue) -> None:
    runs = list[str]()

    async def run(job: AsyncJob) -> None:
        runs.append(job.text)
        if len(runs) < 5:
            await replace(queue, str(len(runs)))

    await replace(queue, "0")
    await queue.work(run, concurrency=4, max_jobs=5)
    assert runs == list("01234")


@pytest.mark.parametrize("has_ended", [False, True])
async def test_cancel_removes_job_and_successor(
    client: AsyncClient, queue: AsyncQueue, has_ended: bool
) -> None:
    running = await start(queue)
    await replace(queue, "new")
    if has_ended:
        await ENDINGS["crash"](client, running)
    assert await queue.cancel("a")
    assert await queue.job("a") is None


async def test_clear_removes_successor_only_after_the_delivery(
    client: AsyncClient, queue: AsyncQueue
) -> None:
    running = await start(queue)
    await replace(queue, "new")
    assert await queue.clear() == 0
    await ENDINGS["crash"](client, running)
    assert await queue.clear() == 1


# -- idempotency keys --------------------------------------------------------------------------------------

NUMBERED_KEY = f"client:{'a' * 32}:1:1"


def replace_before_next_commit(queue: AsyncQueue, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the next request lose a race with a replacement at another node."""
    commit = QueueExecutor.commit

    async def replace_first(self: QueueExecutor, txn: Txn, request: QueueRequestContext, *more: Any) -> Any:
        monkeypatch.undo()
        rival = JobQueue(self.node_state, self.name, self.authorizer).producer
        await commit(self, rival._plan_replacement(NewJob(b"a", b"rival")), request.without_idempotency_key)
        return await commit(self, txn, request, *more)

    monkeypatch.setattr(QueueExecutor, "commit", replace_first)


async def prepare_request(queue: AsyncQueue, route: str) -> Callable[[], Awaitable[dict[str, Any]]]:
    """Return a function that sends the same request each time. If it can, it increments the counter."""
    body: dict[str, object] = {"id": "a", "value": "new", "if_duplicate": "replace"}
    if route != "jobs":
        body = {"receipt": (await start(queue))._claimed.delivery.receipt}
    if route == "fail":
        body["max_attempts"] = 1
    if route in ("jobs", "ack"):
        body["then"] = [{"increment": {"key": "count"}}]
    return lambda: queue._api.post_json(f"/{route}", body, NUMBERED_KEY)


@pytest.mark.mostly_slow
@pytest.mark.parametrize("ending", ["ack", "retry", "give up", "release", "snooze"])
@pytest.mark.parametrize("is_race", [False, True])
async def test_ending_with_a_successor_leaves_no_lasting_key(
    node: RestNode,
    client: AsyncClient,
    queue: AsyncQueue,
    monkeypatch: pytest.MonkeyPatch,
    *,
    ending: str,
    is_race: bool,
) -> None:
    running = await start(queue)
    if is_race:
        replace_before_next_commit(queue, monkeypatch)
    else:
        await replace(queue, "rival")
    await ENDINGS[ending](client, running)
    assert await drain(queue) == [("rival", 1)]
    assert len(node.service.machine.idempotency_keys) == 0
    # Only a race needs a derived key.
    assert len(node.service.machine.client_sessions) == (2 if is_race else 1)


async def test_conflicting_replacements_free_the_results_of_earlier_ones(
    node: RestNode, queue: AsyncQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    for value in "abcde":
        replace_before_next_commit(queue, monkeypatch)
        await replace(queue, value)
    machine = node.service.machine
    assert len(machine.idempotency_keys) == 0
    assert [len(session.results) for session in machine.client_sessions.export_sessions()] == [1, 1]
    assert await drain(queue) == [("e", 1)]


async def test_ack_whose_next_claim_is_rejected_leaves_no_lasting_key(
    node: RestNode, client: AsyncClient, queue: AsyncQueue
) -> None:
    receipt = (await start(queue))._claimed.delivery.receipt
    await queue.put("next")
    body = {"receipt": receipt, "next": {"lease": 12345}, "then": [{"increment": {"key": "count"}}]}
    for _ in range(2):
        assert (await queue._api.post_json("/ack", body, NUMBERED_KEY))["job"] is None
    assert len(node.service.machine.idempotency_keys) == 0
    assert (await drain(queue), await read_counter(client)) == ([("next", 1)], 1)


@pytest.mark.parametrize("route", ["jobs", "ack", "fail", "release"])
async def test_retry_of_request_that_lost_a_race_finds_its_stored_result(
    node: RestNode, queue: AsyncQueue, monkeypatch: pytest.MonkeyPatch, route: str
) -> None:
    send = await prepare_request(queue, route)
    replace_before_next_commit(queue, monkeypatch)
    response = await send()
    revision = node.store.revision
    assert await send() == response
    assert node.store.revision == revision
    assert len(node.service.machine.idempotency_keys) == 0
    assert await queue.cancel("a")


@pytest.mark.parametrize("route", ["jobs", "ack", "fail", "release"])
async def test_request_gets_the_response_of_a_duplicate_that_its_node_has_not_applied_yet(
    queue: AsyncQueue, monkeypatch: pytest.MonkeyPatch, route: str
) -> None:
    send = await prepare_request(queue, route)
    commit = QueueExecutor.commit
    responses = list[dict[str, Any]]()

    async def overtake(self: QueueExecutor, txn: Txn, request: QueueRequestContext, *more: Any) -> Any:
        if request.idempotency_key not in (None, NUMBERED_KEY):
            monkeypatch.undo()
            # The duplicate needs the lock that the first request holds, as if it were at another node.
            monkeypatch.setattr(WorkerWaitQueue, "lock_replacement", lambda *_: nullcontext())
            responses.append(await send())
        return await commit(self, txn, request, *more)

    monkeypatch.setattr(QueueExecutor, "commit", overtake)
    with pytest.MonkeyPatch.context() as race_patch:
        replace_before_next_commit(queue, race_patch)
        assert [await send()] == responses
    assert await queue.cancel("a")


async def test_lagging_duplicate_of_a_failure_report_says_that_the_job_is_not_dead(
    queue: AsyncQueue, monkeypatch: pytest.MonkeyPatch
) -> None:
    send = await prepare_request(queue, "fail")
    commit = QueueExecutor.commit

    async def overtake(self: QueueExecutor, *arguments: Any) -> Any:
        monkeypatch.undo()
        await replace(queue, "new")
        await send()
        return await commit(self, *arguments)

    monkeypatch.setattr(QueueExecutor, "commit", overtake)
    assert await send() == {"dead": False}
    assert await drain(queue) == [("new", 1)]


# -- leftover keys and invalid requests ------------------------------------------------------------------


async def test_successor_that_an_old_node_has_left_behind_does_not_replace_a_later_job(
    client: AsyncClient, queue: AsyncQueue
) -> None:
    await start(queue)
    await replace(queue, "cancelled")
    for prefix in "jobs/", "ids/":
        await client.delete_prefix("queues/{q}/" + prefix)
    await queue.put("later", id="a")
    assert await drain(queue) == [("later", 1)]
    await replace(queue, "new")
    assert await drain(queue) == [("new", 1)]


@pytest.mark.parametrize("body", [{"value": ""}, {"jobs": [{"id": "a", "value": ""}]}])
async def test_node_replaces_only_a_single_job_with_an_id(queue: AsyncQueue, body: dict[str, object]) -> None:
    with pytest.raises(BadRequest, match="one job with its id"):
        await queue._api.post_json("/jobs", {**body, "if_duplicate": "replace"})
