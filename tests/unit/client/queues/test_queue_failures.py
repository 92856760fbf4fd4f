"""Tests for the error, traceback and worker name that are recorded for a job."""

import asyncio

import pytest

from raftkv import AsyncClient, AsyncJob, Increment, NotANumber, Put, QuotaExceeded
from raftkv.client.queues.worker_lease import get_worker_name
from tests.support.api.node import RestNode


async def charge(job: AsyncJob) -> None:
    card = job.text
    raise KeyError(len(card))


@pytest.mark.parametrize(("max_attempts", "state"), [(1, "dead"), (2, "delayed")])
async def test_failed_job_records_error_traceback_and_worker(
    client: AsyncClient, max_attempts: int, state: str
) -> None:
    queue = client.queue("q", max_attempts=max_attempts)
    await queue.put("secret", id="a")
    await queue.work(charge, until_empty=True)
    job = await queue.job("a")
    assert (job.state, job.error, job.worker) == (state, "KeyError(6)", get_worker_name())
    assert job.traceback.splitlines()[1].endswith("in charge")
    assert "secret" not in job.traceback


@pytest.mark.mostly_slow
@pytest.mark.parametrize("place", ["message", "note", "cause", "group"])
async def test_truncated_traceback_keeps_frames_and_exception_type(client: AsyncClient, place: str) -> None:
    text = "Bad gateway\n" * 2000

    def call_provider() -> None:
        error = OSError("short" if place == "note" else text)
        if place == "note":
            error.add_note(text)
        raise error

    async def pay(_: AsyncJob) -> None:
        try:
            call_provider()
        except OSError as error:
            if place == "cause":
                raise RuntimeError(text) from error
            if place == "group":
                raise ExceptionGroup(text, [error]) from None
            raise

    queue = client.queue("q", max_attempts=1)
    job_id = await queue.put("")
    await queue.work(pay, until_empty=True)
    traceback = (await queue.job(job_id)).traceback
    for expected in ("in pay", "in call_provider", "OSError: ", "characters omitted"):
        assert expected in traceback


@pytest.mark.slow
@pytest.mark.parametrize("max_attempts", [1, 2])
async def test_traceback_storage_is_bounded_per_queue(
    client: AsyncClient, node: RestNode, max_attempts: int
) -> None:
    async def fail(_: AsyncJob) -> None:
        raise OSError("x" * 7000)

    node.service.database.quota.limit_bytes = 500_000
    queue = client.queue("q", max_attempts=max_attempts, backoff=3600)
    ids = [await queue.put("") for _ in range(60)]
    await queue.work(fail, max_jobs=len(ids))
    assert node.store.size_bytes < 100_000
    jobs = [await queue.job(job_id) for job_id in ids]
    assert any("in fail" in job.traceback for job in jobs)
    assert all(job.error.startswith("OSError('xxx") and job.worker for job in jobs)

    other_queue = client.queue("other")
    job_id = await other_queue.put("")
    await other_queue.work(fail, max_jobs=1)
    assert "in fail" in (await other_queue.job(job_id)).traceback


@pytest.mark.parametrize(
    "error_type", ["shop.payments.providers.exceptions.CardDeclinedError: ", "Überzogen("]
)
async def test_error_type_is_recorded_when_quota_is_exceeded(
    client: AsyncClient, node: RestNode, error_type: str
) -> None:
    queue = client.queue("q")
    await queue.put("", id="a")
    node.service.database.quota.limit_bytes = 1
    await (await queue.get()).give_up(error_type + "ü" * 500)
    assert (await queue.job("a")).error.startswith(error_type)


async def test_time_limit_traceback_shows_where_handler_was_waiting(
    client: AsyncClient, caplog: pytest.LogCaptureFixture
) -> None:
    async def hang(_: AsyncJob) -> None:
        await asyncio.Event().wait()

    queue = client.queue("q", time_limit=0.1)
    job_id = await queue.put("")
    await queue.work(hang, max_jobs=1)
    assert "in hang" in (await queue.job(job_id)).traceback
    assert "in hang" in caplog.text


async def test_claiming_job_records_worker_name_without_extra_write(
    client: AsyncClient, node: RestNode
) -> None:
    queue = client.queue("q")
    await queue.put("", id="a")
    revision = node.store.revision
    async with await queue.get():
        assert ((await queue.job("a")).worker, node.store.revision) == (get_worker_name(), revision + 1)


@pytest.mark.mostly_slow
@pytest.mark.parametrize("end", ["ack", "give_up", "cancel", "clear"])
async def test_failure_record_is_deleted_when_job_leaves_queue(client: AsyncClient, end: str) -> None:
    queue = client.queue("q")
    await queue.put("", id="a")
    await (await queue.get()).retry(0, error="two\nlines")
    await (await queue.get()).release()
    assert (await queue.job("a")).error == "two lines"
    if end in ("cancel", "clear"):
        await (queue.cancel("a") if end == "cancel" else queue.clear())
    else:
        job = await queue.get()
        await (job.ack() if end == "ack" else job.give_up("no use"))
    assert await client.get("queues/{q}/failures/a") is None
    assert [dead.error for dead in await queue.dead_letters()] == ["no use"] * (end == "give_up")


async def test_new_job_does_not_inherit_stale_failure_record(client: AsyncClient) -> None:
    await client.put("queues/{q}/failures/a", {"error": "old"})
    await client.queue("q").put("", id="a")
    assert not (await client.queue("q").job("a")).error


@pytest.mark.parametrize("max_attempts", [1, 2])
@pytest.mark.parametrize("used", [0.96, 1.01])
async def test_error_is_recorded_without_traceback_near_quota(
    client: AsyncClient, node: RestNode, max_attempts: int, used: float
) -> None:
    queue = client.queue("q", max_attempts=max_attempts)
    node.store.put(b"ballast", bytes(100_000), None)
    job_id = await queue.put("")
    node.service.database.quota.limit_bytes = round(node.store.size_bytes / used)
    await queue.work(charge, until_empty=True)
    job = await queue.job(job_id)
    assert (job.error, job.traceback, job.attempts) == ("KeyError(0)", "", 1)


async def test_job_is_rescheduled_without_error_text_far_above_quota(
    client: AsyncClient, node: RestNode
) -> None:
    queue = client.queue("q")
    job_id = await queue.put("")
    node.store.put(b"ballast", bytes(200_000), None)
    node.service.database.quota.limit_bytes = 1000
    await queue.work(charge, until_empty=True)
    job = await queue.job(job_id)
    assert (job.state, job.error) == ("delayed", "")


@pytest.mark.parametrize("error", [NotANumber, QuotaExceeded])
async def test_rejected_ack_counts_as_failed_attempt(
    client: AsyncClient, node: RestNode, error: type[Exception]
) -> None:
    queue = client.queue("q")
    job_id = await queue.put("")
    await client.put("text", "x")
    node.service.database.quota.limit_bytes = node.store.size_bytes
    with pytest.raises(error):
        await (await queue.get()).ack(Increment("text") if error is NotANumber else Put("k", "v" * 2000))
    job = await queue.job(job_id)
    assert (job.state, job.attempts) == ("delayed", 1)
    assert error.__name__ in job.error
