"""Tests for a dead letter whose id a new job reuses."""

import json
import pickle
from collections.abc import Awaitable, Callable

import pytest

from raftkv import AsyncClient, AsyncQueue
from raftkv.features.queues.operations import producer
from raftkv.protocol.queues import MAX_JOB_ID_CHARACTERS
from tests.support.api.node import RestNode

ID = "customer-7"
Reuse = Callable[..., Awaitable[str]]


@pytest.fixture
def queue(client: AsyncClient) -> AsyncQueue:
    return client.queue("bills")


@pytest.fixture(params=["moved", "as 0.9.0 stores it"])
def reuse(request: pytest.FixtureRequest, queue: AsyncQueue, monkeypatch: pytest.MonkeyPatch) -> Reuse:
    """A function that makes January a dead letter, lets February wait, and returns January's id."""

    async def leave_in_place(*_: object) -> None:
        pass

    if request.param != "moved":
        monkeypatch.setattr(producer, "try_rename_dead_letters", leave_in_place)

    async def reuse(job_id: str = ID) -> str:
        await queue.put("January", id=job_id, priority=3)
        await fail_next(queue)
        await queue.put("February", id=job_id)
        (letter,) = await queue.dead_letters()
        assert letter.id != job_id
        return str(letter.id)

    return reuse


async def fail_next(queue: AsyncQueue) -> None:
    job = await queue.get()
    await job.give_up(f"{job.text} was declined")


async def list_letters(queue: AsyncQueue) -> dict[str, str]:
    return {letter.id: letter.value.decode() for letter in await queue.dead_letters()}


async def list_jobs(queue: AsyncQueue) -> dict[str, str]:
    return {job.id: job.value.decode() async for job in queue.jobs()}


async def test_second_failure_keeps_first_dead_letter_with_its_error(queue: AsyncQueue, reuse: Reuse) -> None:
    own_id = await reuse()
    before = await queue.job(own_id)
    assert before is not None
    assert (before.state, before.error, before.priority) == ("dead", "January was declined", 3)
    await fail_next(queue)
    assert await list_letters(queue) == {own_id: "January", ID: "February"}
    assert await queue.job(own_id) == before


@pytest.mark.parametrize("job_id", [ID, "ü" * MAX_JOB_ID_CHARACTERS], ids=["short", "longest"])
async def test_cancelling_dead_letter_keeps_waiting_job(queue: AsyncQueue, reuse: Reuse, job_id: str) -> None:
    own_id = await reuse(job_id)
    assert [await queue.cancel(own_id) for _ in range(2)] == [True, False]
    assert (await list_letters(queue), await list_jobs(queue)) == ({}, {job_id: "February"})


async def test_cancelling_waiting_job_keeps_dead_letter(queue: AsyncQueue, reuse: Reuse) -> None:
    own_id = await reuse()
    assert [await queue.cancel(ID) for _ in range(2)] == [True, False]
    assert (await list_letters(queue), await list_jobs(queue)) == ({own_id: "January"}, {})


@pytest.mark.parametrize("as_group", [False, True])
async def test_dead_letter_is_retried_beside_waiting_job(
    queue: AsyncQueue, reuse: Reuse, as_group: bool
) -> None:
    own_id = await reuse()
    assert not await queue.retry_dead_letter(ID)
    if as_group:
        (group,) = await queue.dead_letter_groups()
        assert await queue.retry_dead_letters(error_type=group.error_type) == 1
    else:
        assert await queue.retry_dead_letter(own_id)
    assert (await list_letters(queue), await list_jobs(queue)) == ({}, {own_id: "January", ID: "February"})


async def test_own_id_stays_valid_after_new_job_is_done(queue: AsyncQueue, reuse: Reuse) -> None:
    own_id = await reuse()
    await (await queue.get()).ack()
    assert await queue.cancel(own_id)
    assert await list_letters(queue) == {}


async def test_own_id_can_be_reused_too(queue: AsyncQueue, reuse: Reuse) -> None:
    own_id = await reuse()
    await queue.put("March", id=own_id)
    (letter,) = await queue.dead_letters()
    assert letter.id not in (ID, own_id)
    await fail_next(queue)
    await fail_next(queue)
    letters = await list_letters(queue)
    assert (letters.pop(ID), letters.pop(own_id), list(letters.values())) == (
        "February",
        "March",
        ["January"],
    )


async def test_replacing_waiting_job_keeps_dead_letter_with_own_id(queue: AsyncQueue, reuse: Reuse) -> None:
    own_id = await reuse()
    await queue.put("March", id=ID, if_duplicate="replace")
    assert (await list_letters(queue), await list_jobs(queue)) == ({own_id: "January"}, {ID: "March"})


async def test_second_failure_in_full_store_keeps_both(
    node: RestNode, queue: AsyncQueue, reuse: Reuse
) -> None:
    own_id = await reuse()
    job = await queue.get()
    node.service.database.quota.limit_bytes = 1
    await job.give_up("no")
    assert await list_letters(queue) == {own_id: "January", ID: "February"}


async def test_put_moves_dead_letters_out_of_reach_of_older_nodes(
    client: AsyncClient, queue: AsyncQueue
) -> None:
    await queue.put_many({"a": "1", "b": "2"})
    await fail_next(queue)
    await fail_next(queue)
    await queue.put_many({"a": "3", "b": "4"})
    stored_ids = [item.key.rpartition("/")[2] async for item in client.scan("queues/{bills}/dead/")]
    assert stored_ids == list(await list_letters(queue))
    assert [stored_id.partition(".dead-")[0] for stored_id in stored_ids] == ["a", "b"]


async def test_dead_letter_keeps_id_that_no_other_job_has_used(queue: AsyncQueue) -> None:
    await queue.put("old", id=ID, idempotency_key="once")
    await fail_next(queue)
    await queue.put("old", id=ID, idempotency_key="once")
    assert await queue.retry_dead_letter(ID)
    await fail_next(queue)
    assert await list_letters(queue) == {ID: "old"}
    await queue.put("new", id=ID, if_duplicate="replace")
    assert (await list_letters(queue), await list_jobs(queue)) == ({}, {ID: "new"})


async def list_then_reuse(queue: AsyncQueue, job_id: str = ID) -> str:
    """Return the id of the dead letter January, as it was listed before February took that id."""
    await queue.put("January", id=job_id)
    await fail_next(queue)
    (letter,) = await queue.dead_letters()
    assert json.dumps(letter.id) == json.dumps(job_id)
    await queue.put("February", id=job_id)
    return letter.id


@pytest.mark.mostly_slow
@pytest.mark.usefixtures("reuse")
@pytest.mark.parametrize("job_id", [ID, "ü" * MAX_JOB_ID_CHARACTERS], ids=["short", "longest"])
async def test_id_listed_before_reuse_cancels_only_dead_letter(queue: AsyncQueue, job_id: str) -> None:
    listed_id = pickle.loads(pickle.dumps(await list_then_reuse(queue, job_id)))
    results = [await queue.cancel(listed_id, idempotency_key=key) for key in ("once", "once", None)]
    assert results == [True, True, False]
    assert (await list_letters(queue), await list_jobs(queue)) == ({}, {job_id: "February"})
    assert await queue.cancel(str(listed_id))


@pytest.mark.usefixtures("reuse")
async def test_id_listed_before_reuse_retries_only_its_dead_letter(queue: AsyncQueue) -> None:
    listed_id = await list_then_reuse(queue)
    await fail_next(queue)
    assert [await queue.retry_dead_letter(listed_id) for _ in range(2)] == [True, False]
    assert not await queue.cancel(listed_id)
    assert await list_letters(queue) == {ID: "February"}
    assert list((await list_jobs(queue)).values()) == ["January"]


async def test_listed_dead_letter_is_retried_under_its_id_and_then_not_cancelled(queue: AsyncQueue) -> None:
    await queue.put("January", id=ID)
    await fail_next(queue)
    (letter,) = await queue.dead_letters()
    assert await queue.retry_dead_letter(letter.id)
    assert not await queue.cancel(letter.id)
    assert await list_jobs(queue) == {ID: "January"}
