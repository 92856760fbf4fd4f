"""Tests for the requirements and jobs of ``transact``, and for the number of its requests."""

import asyncio
from collections.abc import Callable
from contextlib import closing
from dataclasses import dataclass
from datetime import UTC, datetime
from typing import Any

import pytest

from raftkv import (
    AsyncClient,
    AsyncJob,
    AsyncTransaction,
    DuplicateJob,
    Increment,
    Outcome,
    Permission,
    Value,
    exists,
)
from raftkv.client.http.executor import RequestExecutor
from raftkv.errors import ConditionFailed, CrossShard, JobLost, OutOfBounds, PermissionDenied, TooLarge
from tests.support.api.groups import GroupPair
from tests.support.api.node import RestNode
from tests.support.client.account import Account
from tests.support.client.stub import CONNECTION_LOST, StubNode, make_problem
from tests.support.virtual_time import MemoryLoop


@dataclass
class Mail:
    to: str


async def transact(client: AsyncClient, *steps: Callable[[AsyncTransaction], Any]) -> list[Any]:
    async def work(transaction: AsyncTransaction) -> list[Any]:
        return [step(transaction) for step in steps]

    return await client.transact(work)


async def take_job(client: AsyncClient, queue: str = "inbox") -> AsyncJob:
    await client.queue(queue).put("taken")
    return await client.queue(queue).get()


async def texts(client: AsyncClient, queue: str) -> list[str]:
    return [job.text async for job in client.queue(queue).jobs()]


def record_paths(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    paths = []
    call = RequestExecutor.call

    def record(executor: RequestExecutor, request: Any, *rest: Any) -> Any:
        paths.append(request.path)
        return call(executor, request, *rest)

    monkeypatch.setattr(RequestExecutor, "call", record)
    return paths


async def test_transaction_without_reads_takes_one_request(
    client: AsyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    job, other_job = await take_job(client), await take_job(client)
    await client.put("open", "")
    paths = record_paths(monkeypatch)
    steps = [
        lambda transaction: transaction.increment("count", min=0),
        lambda transaction: transaction.delete("gone"),
        lambda transaction: transaction.require(exists("open")),
        lambda transaction: [transaction.enqueue(queue, "", priority=1) for queue in "ab"],
    ]
    for step in steps:
        await transact(client, step)
    await transact(client, lambda transaction: transaction.ack(job))
    await transact(client, *steps, lambda transaction: transaction.ack(other_job))
    assert paths == ["/v1/txn", "/v1/txn", "/v1/batch", "/v1/queues/a/jobs", *["/v1/queues/inbox/ack"] * 2]


async def test_scan_spares_the_read_of_a_put_in_its_range(
    client: AsyncClient, node: RestNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def work(transaction: AsyncTransaction) -> None:
        await transaction.scan("r/")
        await transaction.get("other")
        transaction.put("r/new", "")

    paths = record_paths(monkeypatch)
    await client.transact(work)
    assert (paths, len(node.service.commands)) == (["/v1/batch", "/v1/batch", "/v1/txn"], 1)


@pytest.mark.parametrize("change", ["none", "increment", "enqueue", "ack"])
async def test_unmet_requirement_is_named_and_nothing_is_written(
    client: AsyncClient, node: RestNode, change: str
) -> None:
    job = await take_job(client)
    async with client.lock("desk") as lock:
        held = lock.held()
        await transact(client, lambda transaction: transaction.require(held, job.held()))
    changes = {
        "none": lambda transaction: None,
        "increment": lambda transaction: transaction.increment("count"),
        "enqueue": lambda transaction: transaction.enqueue("q", ""),
        "ack": lambda transaction: transaction.ack(job),
    }
    revision = node.store.revision
    for condition, message in [
        (held, "the lock 'desk' to be held"),
        (exists("open"), "'open' to exist"),
        (Value("stock") >= 3, "the value of 'stock' to be >= 3"),
    ]:
        with pytest.raises(ConditionFailed, match=message) as raised:
            await transact(client, lambda tx, each=condition: tx.require(job.held(), each), changes[change])
        assert raised.value.extra["condition"] is condition
    assert (node.store.revision, job.lost) == (revision, False)


@pytest.mark.parametrize("refusal", ["requirement", "not a number", "duplicate", "further duplicate"])
async def test_refusal_of_an_outdated_run_is_only_a_conflict(client: AsyncClient, refusal: str) -> None:
    await client.queue("q").put("", id="used")

    async def work(transaction: AsyncTransaction) -> str:
        if await transaction.get("done"):
            return "current"
        await client.put("done", "yes")
        transaction.enqueue("first" if refusal == "further duplicate" else "q", "")
        if "duplicate" in refusal:
            transaction.enqueue("q", "", id="used")
        else:
            transaction.require(exists("missing") if refusal == "requirement" else Value("done") == 1)
        return "outdated"

    assert await client.transact(work) == "current"


async def test_jobs_of_several_queues_and_an_ack_commit_at_one_revision(client: AsyncClient) -> None:
    job = await take_job(client)
    waiting_worker = asyncio.create_task(client.queue("mail").get())
    await asyncio.sleep(1)

    async def work(transaction: AsyncTransaction) -> list[str]:
        transaction.ack(job)
        transaction.put("sent", Mail("ada"))
        return [
            transaction.enqueue("inbox", "delayed", delay="1h"),
            transaction.enqueue("inbox", "dated", at=datetime(2999, 1, 1, tzinfo=UTC), id="own"),
            transaction.enqueue(client.queue("other"), "normal"),
            transaction.enqueue("other", "urgent", priority=5),
            transaction.enqueue("mail", Mail("ada")),
        ]

    ids = await client.transact(work)
    delivered = await asyncio.wait_for(waiting_worker, 0.5)
    assert (delivered.id, delivered.json(Mail)) == (ids[-1], Mail("ada"))
    assert [(each.id, each.state) async for each in client.queue("inbox").jobs()] == [
        (ids[0], "delayed"),
        ("own", "delayed"),
    ]
    assert await texts(client, "other") == ["urgent", "normal"]
    written = [item async for item in client.scan() if "/ids/" in item.key or item.key == "sent"]
    assert (len(written), len({item.mod_revision for item in written})) == (6, 1)


@pytest.mark.parametrize("first", ["nothing", "same queue", "other queue", "ack"])
async def test_duplicate_id_writes_nothing(client: AsyncClient, node: RestNode, first: str) -> None:
    job = await take_job(client)
    await client.queue("q").put("old", id="used")
    first_step = {
        "nothing": lambda transaction: None,
        "same queue": lambda transaction: transaction.enqueue("q", ""),
        "other queue": lambda transaction: transaction.enqueue("other", "", id="used"),
        "ack": lambda transaction: transaction.ack(job),
    }[first]
    revision = node.store.revision
    with pytest.raises(DuplicateJob, match=r"queue 'q' already has a job with the id 'used'$"):
        await transact(client, first_step, lambda transaction: transaction.enqueue("q", "new", id="used"))
    with pytest.raises(DuplicateJob, match="'twice'"):
        await transact(
            client, first_step, *[lambda transaction: transaction.enqueue("q", "", id="twice")] * 2
        )
    assert node.store.revision == revision
    await client.queue("q").cancel("used")
    await transact(client, first_step, lambda transaction: transaction.enqueue("q", "new", id="used"))
    assert (await client.queue("q").job("used")).text == "new"


async def test_conflict_uses_no_attempt_and_an_error_after_the_commit_repeats_nothing(
    client: AsyncClient,
) -> None:
    queue = client.queue("q", max_attempts=1)
    await queue.put("")
    attempts = []

    async def handle(job: AsyncJob) -> None:
        async def work(transaction: AsyncTransaction) -> None:
            attempts.append(job.attempt)
            await transaction.get("busy")
            if len(attempts) < 3:
                await client.increment("busy")
            transaction.increment("effects")
            transaction.ack(job)

        await client.transact(work)
        raise RuntimeError

    await queue.work(handle, until_empty=True)
    assert (attempts, (await client.get("effects")).text, await texts(client, "q")) == ([1, 1, 1], "1", [])


async def test_rejected_commit_keeps_the_job_and_a_lost_job_writes_nothing(client: AsyncClient) -> None:
    job = await take_job(client)
    steps = [lambda transaction: transaction.ack(job), lambda transaction: transaction.enqueue("next", "")]
    with pytest.raises(OutOfBounds):
        await transact(client, *steps, lambda transaction: transaction.increment("stock", -1, min=0))
    assert not job.lost
    await client.queue("inbox").cancel(job.id)
    with pytest.raises(JobLost):
        await transact(client, *steps, lambda transaction: transaction.increment("stock"))
    assert (await client.get("stock"), await texts(client, "next")) == (None, [])


async def test_function_never_runs_again_after_unknown_outcome_of_a_commit_with_jobs() -> None:
    runs = []
    async with (
        StubNode([CONNECTION_LOST, make_problem(412, "condition_failed", "unknown")]) as node,
        AsyncClient(node.url, websocket=False) as client,
    ):
        with pytest.raises(ConditionFailed) as raised:
            await transact(client, lambda transaction: runs.append(transaction.enqueue("q", "")))
    assert (len(runs), raised.value.outcome) == (1, Outcome.UNKNOWN)


async def test_misuse_is_refused(client: AsyncClient, node: RestNode) -> None:
    first, second = await take_job(client), await take_job(client)
    with pytest.raises(ValueError, match="one job"):
        await transact(client, lambda tx: tx.ack(first), lambda tx: tx.ack(second))
    with pytest.raises(TooLarge, match="50 jobs"):
        await transact(client, *[lambda transaction: transaction.enqueue("q", "")] * 51)
    with pytest.raises(TypeError, match="takes conditions"):
        await transact(client, lambda transaction: transaction.require(True))
    async with AsyncClient(node.url) as other:
        for step in (lambda tx: tx.ack(first), lambda tx: tx.enqueue(client.queue("q"), "")):
            with pytest.raises(ValueError, match="another client"):
                await transact(other, step)
    await transact(client, *[lambda tx: tx.enqueue("q", "")] * 50, *[lambda tx: tx.ack(first)] * 2)
    assert (len(await texts(client, "q")), len(await texts(client, "inbox"))) == (50, 1)


@pytest.mark.parametrize("acks", [False, True])
async def test_each_queue_needs_only_its_write_permission(account: Account, acks: bool) -> None:
    permissions = [Permission(("read", "write"), prefix="queues/{inbox}/")]
    await account.admin.roles.set("shop", permissions)
    async with account.client() as client:
        job = await take_job(client)
        steps = [
            lambda transaction: transaction.ack(job) if acks else transaction.enqueue("inbox", ""),
            lambda transaction: transaction.enqueue("mail", "hello", id="own", priority=1),
        ]
        with pytest.raises(PermissionDenied):
            await transact(client, *steps)
        assert (await texts(account.admin, "inbox"), await texts(account.admin, "mail")) == (["taken"], [])
        await account.admin.roles.set("shop", [*permissions, Permission(("write",), prefix="queues/{mail}/")])
        await transact(client, *steps)
        with pytest.raises(DuplicateJob):
            await transact(client, lambda transaction: transaction.enqueue("inbox", ""), steps[1])
    assert await texts(account.admin, "mail") == ["hello"]


@pytest.mark.slow
def test_sharded_transaction_uses_one_name_for_its_queue_lock_and_keys(loop: MemoryLoop) -> None:
    async def check() -> None:
        async with AsyncClient(groups.home.url, learn=False) as client, client.lock("k") as lock:
            job = await take_job(client, "k")

            async def work(transaction: AsyncTransaction) -> None:
                transaction.require(lock.held())
                transaction.put("{k}/count", str(len(await transaction.scan("{k}/", limit=5))))
                transaction.enqueue("k", "next", priority=1)
                transaction.ack(job)

            for step in (
                lambda tx: tx.increment("elsewhere"),
                lambda tx: tx.enqueue("other", "", priority=1),
            ):
                for first in (lambda tx: tx.ack(job), lambda tx: tx.enqueue("k", "")):
                    with pytest.raises(CrossShard, match="one name for its queue, lock and keys") as raised:
                        await transact(client, first, step)
                    assert raised.value.outcome is Outcome.NOT_APPLIED
            await client.transact(work)
            assert await texts(client, "k") == ["next"]
            (error,) = (await client.batch([Increment("k", -1, min=0)])).results
            assert error.key == "k"

    with closing(GroupPair(loop)) as groups:
        groups.move("g2")
        loop.run(check())
