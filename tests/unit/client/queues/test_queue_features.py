"""Tests for job priorities, transactional puts, pausing, inspection and multi-queue workers."""

import asyncio
from collections import Counter
from datetime import UTC, datetime, timedelta, timezone
from typing import Any

import pytest

from raftkv import (
    AsyncClient,
    AsyncJob,
    AsyncQueue,
    BadRequest,
    ConditionFailed,
    DuplicateJob,
    Increment,
    Outcome,
    Permission,
    PermissionDenied,
    Put,
    QueueStats,
    Value,
)
from tests.support.api.node import RestNode
from tests.support.client.account import Account


def now() -> float:
    return asyncio.get_running_loop().time()


def get_node_time(node: RestNode) -> datetime:
    return datetime.fromtimestamp(node.service.wall_ms() / 1000, UTC)


async def noop_handler(job: AsyncJob) -> None:
    pass


async def drain(queue: AsyncQueue) -> list[str]:
    texts = []

    async def record(job: AsyncJob) -> None:
        texts.append(job.text)

    await queue.work(record, until_empty=True)
    return texts


async def keys(client: AsyncClient) -> list[str]:
    return [item.key async for item in client.scan("queues/") if "/workers/" not in item.key]


# -- priorities ----------------------------------------------------------------------------------------------


@pytest.mark.mostly_slow
@pytest.mark.parametrize("priorities", [(0, 1, 100, 0, 1), (-1, 0, -100, 100, -1, 1, 0), (-5, -1, -5)])
async def test_jobs_are_listed_and_delivered_in_priority_order(
    client: AsyncClient, priorities: tuple[int, ...]
) -> None:
    queue = client.queue("q")
    for position, priority in enumerate(priorities):
        await queue.put(str(position), priority=priority)
    expected = [str(index) for index in sorted(range(len(priorities)), key=lambda at: -priorities[at])]
    assert [job.text async for job in queue.jobs()] == expected
    assert (await drain(queue), await keys(client)) == (expected, [])


async def test_put_many_preserves_order_within_priority(client: AsyncClient) -> None:
    queue = client.queue("q")
    texts = [str(number) for number in range(70)]
    await queue.put("plain")
    await queue.put_many(texts, priority=3)
    assert await drain(queue) == [*texts, "plain"]


@pytest.mark.mostly_slow
@pytest.mark.parametrize("priority", [7, -7])
@pytest.mark.parametrize("history", ["delayed", "retried", "released", "crashed", "dead"])
async def test_job_keeps_priority_after_delay_or_requeue(
    client: AsyncClient, history: str, priority: int
) -> None:
    queue = client.queue("q", max_attempts=1 if history == "dead" else 5)
    await queue.put("job", id="job", priority=priority, delay=2 if history == "delayed" else 0)
    if history != "delayed":
        job = await queue.get()
        if history == "released":
            await job.release()
        elif history == "crashed":
            await client.revoke(job._claimed._lease.kept_lease.id)
        else:
            await job.retry(2)
    assert (await queue.job("job")).priority == priority
    if history == "dead":
        assert await queue.retry_dead_letter("job")
    await queue.put("lower", priority=priority - 1)
    await queue.put("higher", priority=priority + 1)
    await queue.put("plain")
    await asyncio.sleep(3)
    order = ["higher", "job", "lower"]
    assert await drain(queue) == ([*order, "plain"] if priority > 0 else ["plain", *order])
    assert await keys(client) == []


@pytest.mark.parametrize("priority", [100, -100])
async def test_priority_does_not_change_job_delay(client: AsyncClient, priority: int) -> None:
    queue = client.queue("q")
    began = now()
    await queue.put("later", priority=priority, delay=7)
    assert await queue.get(wait=0) is None
    assert ((await queue.get()).priority, now() - began) == (priority, pytest.approx(7, abs=0.1))


async def test_higher_priority_job_overtakes_backlog_of_busy_worker(client: AsyncClient) -> None:
    queue = client.queue("q")
    texts = []

    async def function(job: AsyncJob) -> None:
        texts.append(job.text)
        await asyncio.sleep(1)

    await queue.put_many(list("abcd"))
    await queue.put("urgent", priority=1, delay=1.5)
    await queue.work(function, until_empty=True)
    assert texts == ["a", "b", "urgent", "c", "d"]


# -- producers -----------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "options",
    [
        {"priority": 101},
        {"priority": -101},
        {"priority": 1.5},
        {"at": 5},
        {"at": datetime(2999, 1, 1, tzinfo=UTC), "delay": 1},
        {"if_duplicate": "replace"},
        {"if_duplicate": "update", "id": "a"},
    ],
    ids=str,
)
async def test_put_with_invalid_option_raises_and_adds_no_job(
    client: AsyncClient, options: dict[str, Any]
) -> None:
    with pytest.raises((TypeError, ValueError)):
        await client.queue("q").put("a", **options)
    assert await keys(client) == []


async def test_job_with_due_time_is_delivered_at_that_time(node: RestNode, client: AsyncClient) -> None:
    queue = client.queue("q")
    began = now()
    due = (get_node_time(node) + timedelta(seconds=20)).astimezone(timezone(timedelta(hours=-7)))
    await queue.put("later", id="later", at=due)
    assert abs((await queue.job("later")).time - due) < timedelta(milliseconds=5)
    assert ((await queue.get()).text, now() - began) == ("later", pytest.approx(20, abs=0.1))


async def test_past_due_time_is_treated_as_now(client: AsyncClient) -> None:
    queue = client.queue("q")
    await queue.put("first")
    await queue.put("past", at=datetime(1980, 1, 1, tzinfo=UTC))
    await queue.put("last")
    assert (await queue.stats()).oldest_age_s < 1
    assert await drain(queue) == ["first", "past", "last"]


async def test_put_applies_job_and_extra_writes_atomically(client: AsyncClient) -> None:
    queue = client.queue("q")
    is_open = Value("shop") == "open"
    with pytest.raises(ConditionFailed):
        await queue.put("closed", writes=[Increment("orders")], when=[is_open])
    await client.put("shop", "open")
    with pytest.raises(BadRequest):
        await queue.put("invalid", writes=[Increment("orders"), Put("", "")])
    for text in ("added", "duplicate"):
        await queue.put(text, id="7", writes=iter([Increment("orders")]), when=iter([is_open]))
    assert ((await client.get("orders")).text, await drain(queue)) == ("1", ["added"])


async def test_if_duplicate_raise_rejects_duplicate_id_without_applying_writes(client: AsyncClient) -> None:
    queue = client.queue("q")
    for _ in range(2):
        assert await queue.put("first", id="7", if_duplicate="raise", idempotency_key="k") == "7"
    with pytest.raises(DuplicateJob, match="'7'") as raised:
        await queue.put("second", id="7", if_duplicate="raise", writes=[Put("key", "")])
    assert raised.value.outcome is Outcome.NOT_APPLIED
    assert (await client.get("key"), await drain(queue)) == (None, ["first"])


async def test_write_permission_allows_adding_jobs_but_not_reading_them(account: Account) -> None:
    await account.allow(("write",), "queues/{q}/")
    async with account.client() as client:
        queue = client.queue("q")
        await queue.put("a", id="7")
        for call in (queue.get, lambda: queue.job("7"), lambda: anext(queue.jobs())):
            with pytest.raises(PermissionDenied, match=r"read(,write)?:queues/\{q\}/\*"):
                await call()
        with pytest.raises(PermissionDenied, match="write:other"):
            await queue.put("b", writes=[Put("other", "")])
    assert await drain(account.admin.queue("q")) == ["a"]


# -- pauses and inspection -----------------------------------------------------------------------------------


@pytest.mark.mostly_slow
@pytest.mark.parametrize("names", ["q", "qr"])
async def test_paused_queue_finishes_running_job_and_holds_others_until_resumed(
    client: AsyncClient, names: str
) -> None:
    queue = client.queue("q")
    done = []

    async def function(job: AsyncJob) -> None:
        await asyncio.sleep(2)
        done.append(job.text)

    await queue.put_many(["a", "b"])
    working = asyncio.create_task(client.work(dict.fromkeys(names, function), max_jobs=3))
    await asyncio.sleep(1)
    await queue.pause()
    await queue.put("c", priority=1)
    await asyncio.sleep(20)
    stats = await queue.stats()
    assert (done, stats.waiting, stats.running, stats.paused) == (["a"], 2, 0, True)
    await queue.resume()
    await asyncio.wait_for(working, 4.1)
    assert (done, await queue.stats()) == (["a", "c", "b"], QueueStats(0, 0, 0, 0, 0))


async def create_job_in_each_state(client: AsyncClient) -> tuple[AsyncQueue, AsyncJob]:
    """Return a queue whose jobs are named after their states, and the running job."""
    queue = client.queue("q", max_attempts=1)
    await queue.put_many({state: state for state in ("dead", "running", "waiting")})
    await queue.put("delayed", id="delayed", delay="1h", priority=4)
    await (await queue.get()).retry(error="no mail server")
    return queue, await queue.get()


async def test_running_job_reports_claim_time_as_start_time(
    node: RestNode, client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue = client.queue("q")
    now_ms = node.service.wall_ms()
    monkeypatch.setattr(node.service.machine, "wall_clock", lambda: now_ms)
    await queue.put("job", id="7")
    assert (await queue.job("7")).started is None
    now_ms += 5_000
    started = get_node_time(node)
    await queue.get()
    now_ms += 5_000
    await queue.put("later")
    assert (await queue.job("7")).started == started


async def test_job_added_while_clock_was_ahead_is_delayed_after_clock_is_corrected(
    node: RestNode, client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    queue = client.queue("q")
    now_ms = node.service.wall_ms()
    monkeypatch.setattr(node.service.machine, "wall_clock", lambda: now_ms + 3_600_000)
    await queue.put("job", id="during")
    monkeypatch.setattr(node.service.machine, "wall_clock", lambda: now_ms)
    await queue.put("job", id="after")
    assert (await queue.get()).id == "after"
    assert (await queue.stats()).delayed == 1


async def test_job_listing_and_lookup_report_states_without_writing(
    node: RestNode, client: AsyncClient
) -> None:
    queue, _ = await create_job_in_each_state(client)
    writes = len(node.service.commands)
    states: tuple[tuple[Any, int], ...] = ("waiting", 0), ("delayed", 0), ("running", 1), ("dead", 1)
    for state, attempts in states:
        job = await queue.job(state)
        assert (job.id, job.text, job.state, job.attempts) == (state, state, state, attempts)
        assert [listed.id async for listed in queue.jobs(state)] == [state]
    assert [listed.id async for listed in queue.jobs()] == ["running", "waiting", "delayed"]
    assert ((await queue.job("dead")).error, await queue.job("unknown")) == ("no mail server", None)
    assert len(node.service.commands) == writes


@pytest.mark.mostly_slow
@pytest.mark.parametrize("job_id", ["a/b", "..", "a/retry", "%2F ?#ü"])
async def test_job_id_with_special_characters_supports_lookup_retry_and_cancel(
    client: AsyncClient, job_id: str
) -> None:
    queue = client.queue("a/jobs b", max_attempts=1)
    await queue.put("a", id=job_id)
    await (await queue.get()).retry()
    assert await queue.retry_dead_letter(job_id)
    assert ((await queue.job(job_id)).id, await queue.cancel(job_id)) == (job_id, True)


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("state", "left"),
    [
        (None, {"dead"}),
        ("waiting", {"dead", "delayed"}),
        ("delayed", {"dead", "waiting"}),
        ("dead", {"delayed", "waiting"}),
    ],
)
async def test_clear_removes_jobs_in_selected_states_but_not_running_job(
    client: AsyncClient, state: Any, left: set[str]
) -> None:
    queue, running = await create_job_in_each_state(client)
    assert await queue.clear(state) == 3 - len(left)
    assert {job_id for job_id in ("dead", "delayed", "waiting") if await queue.job(job_id)} == left
    await running.ack()
    await queue.clear()
    await queue.clear("dead")
    assert await keys(client) == []


async def test_listing_and_clear_cover_all_jobs_of_long_queue(client: AsyncClient) -> None:
    queue = client.queue("q")
    ids = await queue.put_many(["job"] * 230)
    assert tuple([job.id async for job in queue.jobs()]) == ids
    assert (await queue.clear(), await keys(client)) == (230, [])


# -- workers -------------------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_multi_queue_worker_shares_concurrency_limit_without_starvation(client: AsyncClient) -> None:
    running = set()
    running_counts = []
    done = []

    async def function(job: AsyncJob) -> None:
        running.add(job)
        running_counts.append(len(running))
        await asyncio.sleep(1)
        running.remove(job)
        done.append(job.text)

    await client.queue("long").put_many(["long"] * 30, priority=100)
    await client.queue("short").put_many(["short"] * 3)
    await client.work(dict.fromkeys(["long", "empty", "short"], function), concurrency=3, until_empty=True)
    assert (max(running_counts), len(done), Counter(done[:6])) == (3, 33, {"long": 3, "short": 3})


@pytest.mark.slow
async def test_idle_multi_queue_worker_dispatches_to_matching_handler_immediately(
    client: AsyncClient,
) -> None:
    received = {name: asyncio.Queue[AsyncJob]() for name in "ab"}
    working = asyncio.create_task(client.work({name: jobs.put for name, jobs in received.items()}))
    for name, idle_s in zip("baab", (0.1, 7, 0.1, 70), strict=True):
        await asyncio.sleep(idle_s)
        await client.queue(name).put(name)
        assert (await asyncio.wait_for(received[name].get(), 0.05)).text == name
    client.stop()
    await working


@pytest.mark.parametrize("ending", ["stop", "cancel"])
async def test_multi_queue_shutdown_releases_leases_and_leaves_unfinished_jobs_at_zero_attempts(
    client: AsyncClient, ending: str
) -> None:
    for name in "ab":
        await client.queue(name).put_many(["job"] * 3)
    functions = dict.fromkeys("ab", lambda job: asyncio.sleep(3))
    working = asyncio.create_task(client.work(functions, concurrency=4))
    await asyncio.sleep(1)
    assert len(await client.leases()) == 2
    client.stop() if ending == "stop" else working.cancel()
    await asyncio.wait([working])
    left = [job.attempts for name in "ab" async for job in client.queue(name).jobs("waiting")]
    assert (left, await client.leases()) == ([0] * (2 if ending == "stop" else 6), ())


async def test_losing_permission_for_one_queue_does_not_block_other_queue(account: Account) -> None:
    async with account.client() as client:
        await account.admin.queue("a").put_many(["job"] * 20)
        working = asyncio.create_task(client.work(dict.fromkeys("ab", lambda job: asyncio.sleep(1))))
        await asyncio.sleep(3.5)
        await account.admin.roles.set("shop", [Permission(("read", "write"), prefix="queues/{a}/")])
        await asyncio.sleep(10)
        assert [type(error) for error in client.background_errors.values()] == [PermissionDenied]
        assert (await client.queue("a").stats()).waiting == 6
        await account.allow()

        # The worker polls the queue again after its backoff (up to 5 s) and the running job.
        await asyncio.sleep(6)
        assert (client.background_errors, working.done()) == ({}, False)
    await working


async def test_worker_raises_if_any_queue_is_denied_at_startup(account: Account) -> None:
    await account.allow(prefix="queues/{a}/")
    async with account.client() as client:
        await client.queue("a").put_many(["job"] * 5)
        with pytest.raises(PermissionDenied, match=r"queues/\{b\}/"):
            await client.work(dict.fromkeys("ab", noop_handler), concurrency=2)


async def test_fatal_error_in_one_concurrent_worker_task_terminates_whole_worker(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    call = client._executor.call

    async def fail_in_second_slot(request: Any, *more: Any) -> Any:
        if asyncio.current_task() is not working and request.path.endswith("/take"):
            raise BadRequest("wrong")
        return await call(request, *more)

    monkeypatch.setattr(client._executor, "call", fail_in_second_slot)
    working = asyncio.create_task(client.work({"q": noop_handler}, concurrency=2))
    with pytest.raises(BadRequest):
        await working


async def test_until_empty_worker_exits_when_no_job_is_due(client: AsyncClient) -> None:
    queue = client.queue("q")

    async def function(job: AsyncJob) -> None:
        if job.text == "first":
            await queue.put("second")

    await queue.put("first")
    await queue.put("later", delay="1h")
    await queue.work(function, until_empty=True)
    assert ([job.text async for job in queue.jobs()], await client.leases()) == (["later"], ())


@pytest.mark.parametrize("concurrency", [1, 3, 8])
async def test_worker_claims_no_more_than_max_jobs(client: AsyncClient, concurrency: int) -> None:
    queue = client.queue("q", max_attempts=1)

    async def function(job: AsyncJob) -> None:
        if job.text == "bad":
            raise OSError

    await queue.put_many(["bad", *["good"] * 9])
    await client.work({queue: function}, concurrency=concurrency, max_jobs=5)
    left = [item.version async for item in client.scan("queues/{q}/jobs/")]
    assert (left, (await queue.stats()).dead) == ([1] * 5, 1)
