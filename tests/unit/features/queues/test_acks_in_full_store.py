"""Tests that a full store accepts an acknowledgement that frees what it adds, and no other."""

from typing import Any

import pytest

from raftkv import AsyncClient, AsyncJob, AsyncTransaction, QuotaExceeded
from tests.support.api.node import RestNode
from tests.support.api.queues import RestQueueClient
from tests.support.virtual_time import MemoryLoop

JOB_BYTES = 2000
# How much of its quota the store holds. New jobs fill it to 95%.
FILL_LEVELS = (0.95, 0.97, 1.0, 1.5)


@pytest.fixture
def curl(node: RestNode) -> RestQueueClient:
    curl = RestQueueClient(node)
    curl.put("a", "b", "c", value="v" * JOB_BYTES)
    return curl


def fill(node: RestNode, level: float) -> None:
    node.store.put(b"ballast", bytes(1_000_000), None)
    database = node.service.database
    database.quota.limit_bytes = int(database.admission.used_bytes / level)


def mail(size_bytes: int) -> list[dict[str, str]]:
    return [{"queue": "mail", "value": "m" * size_bytes}]


@pytest.mark.mostly_slow
@pytest.mark.parametrize("level", FILL_LEVELS)
@pytest.mark.parametrize("job_count", [1, 2])
@pytest.mark.parametrize("claims_next", [False, True])
def test_ack_may_enqueue_as_much_as_its_jobs_free(
    curl: RestQueueClient, node: RestNode, level: float, job_count: int, claims_next: bool
) -> None:
    body = curl.take_batch(job_count)
    if not claims_next:
        del body["next"]
    fill(node, level)
    full_bytes = node.store.size_bytes
    refusal = curl.request_error_code("POST /ack", **body, further_jobs=mail(JOB_BYTES + 500) * job_count)
    assert (refusal, node.store.size_bytes) == ("quota_exceeded", full_bytes)
    assert curl.request_error_code("POST /jobs", value="") == "quota_exceeded"
    curl.request_ok("POST /ack", **body, further_jobs=mail(JOB_BYTES) * job_count)
    assert RestQueueClient(node, "mail").counts() == {"waiting": job_count}


@pytest.mark.parametrize("level", FILL_LEVELS[:2])
def test_largest_accepted_job_does_not_grow_the_store(
    curl: RestQueueClient, node: RestNode, level: float
) -> None:
    receipt = curl.take()["receipt"]
    fill(node, level)
    full_bytes = node.store.size_bytes
    for size_bytes in range(JOB_BYTES + 200, JOB_BYTES, -10):
        if curl.request_error_code("POST /ack", receipt=receipt, further_jobs=mail(size_bytes)) is None:
            break
    assert full_bytes - 10 < node.store.size_bytes <= full_bytes
    assert RestQueueClient(node, "mail").counts() == {"waiting": 1}


@pytest.mark.mostly_slow
@pytest.mark.parametrize("level", FILL_LEVELS)
@pytest.mark.parametrize(
    ("write", "job_bytes", "code"),
    [
        ({"put": {"key": "result", "value": "r" * 900}}, 900, None),
        ({"put": {"key": "result", "value": "r" * 1500}}, 1500, "quota_exceeded"),
        ({"put": {"key": "order", "value": "o" * 3000}}, 1500, None),
        ({"delete": {"key": "order"}}, 4000, None),
        ({"delete": {"key": "missing"}}, 4000, "quota_exceeded"),
    ],
    ids=["small result", "large result", "replaced key", "deleted key", "missing key"],
)
def test_writes_of_an_ack_count_with_what_they_add_and_free(
    curl: RestQueueClient, node: RestNode, level: float, *, write: Any, job_bytes: int, code: str | None
) -> None:
    node.store.put(b"order", bytes(3000), None)
    receipt = curl.take()["receipt"]
    fill(node, level)
    body = {"receipt": receipt, "then": [write], "further_jobs": mail(job_bytes)}
    assert curl.request_error_code("POST /ack", **body) == code


@pytest.mark.mostly_slow
@pytest.mark.parametrize("level", FILL_LEVELS)
@pytest.mark.parametrize("ending", ["ack", "release", "expiry"])
@pytest.mark.parametrize(
    "addition",
    [{"further_jobs": mail(1500)}, {"then": [{"put": {"key": "result", "value": "r" * 1500}}]}],
    ids=["job", "result"],
)
def test_receipt_of_an_ended_delivery_adds_nothing_and_is_reported_as_lost(
    curl: RestQueueClient, node: RestNode, level: float, ending: str, addition: dict[str, Any]
) -> None:
    job = curl.take()
    if ending == "expiry":
        curl.request_ok(f"DELETE /v1/leases/{job['lease']}")
        assert curl.take()["id"] == job["id"]
    else:
        curl.request_ok(f"POST /{ending}", receipt=job["receipt"])
    fill(node, level)
    revision = node.store.revision
    assert curl.request_error_code("POST /ack", receipt=job["receipt"], **addition) == "job_lost"
    assert node.store.revision == revision


@pytest.mark.parametrize("level", FILL_LEVELS)
def test_job_is_freed_only_once(curl: RestQueueClient, node: RestNode, level: float) -> None:
    receipt = curl.take()["receipt"]
    token, _, suffix = receipt.partition(".")
    fill(node, level)
    revision = node.store.revision
    codes = [
        curl.request_error_code("POST /ack", receipt=receipt, also=[also], further_jobs=mail(3000))
        for also in (receipt, f"{int(token) + 1}.{suffix}")
    ]
    assert (codes, node.store.revision) == (["bad_request", "job_lost"], revision)


@pytest.mark.parametrize("level", FILL_LEVELS)
def test_retried_ack_gets_its_first_response(curl: RestQueueClient, node: RestNode, level: float) -> None:
    body = {"receipt": curl.take()["receipt"], "further_jobs": mail(JOB_BYTES)}
    fill(node, level)
    once = curl.with_idempotency_key("once")
    assert once.request_ok("POST /ack", **body) == once.request_ok("POST /ack", **body)
    assert RestQueueClient(node, "mail").counts() == {"waiting": 1}


def test_job_with_a_successor_frees_its_space_for_new_jobs(curl: RestQueueClient, node: RestNode) -> None:
    receipt = curl.take()["receipt"]
    curl.request_ok("POST /jobs", id="a", value="newer", if_duplicate="replace")
    fill(node, 0.97)
    full_bytes = node.store.size_bytes
    assert curl.request_error_code("POST /ack", receipt=receipt, further_jobs=mail(3000)) == "quota_exceeded"
    curl.request_ok("POST /ack", receipt=receipt, further_jobs=mail(1500))
    assert node.store.size_bytes < full_bytes


@pytest.mark.mostly_slow
@pytest.mark.parametrize("level", FILL_LEVELS)
async def test_pipeline_of_transactions_drains_the_store(loop: MemoryLoop, level: float) -> None:
    async with RestNode(loop) as node, AsyncClient(node.url, learn=False) as client:
        orders = client.queue("orders", max_attempts=1)
        await orders.put_many(["4000".ljust(JOB_BYTES)] + ["1000".ljust(JOB_BYTES)] * 5)
        fill(node, level)

        async def ship(job: AsyncJob) -> None:
            async def run(tx: AsyncTransaction) -> None:
                if not await tx.get(f"shipped/{job.id}"):
                    tx.put(f"shipped/{job.id}", "yes")
                tx.enqueue("mail", "m" * int(job.text))
                tx.ack(job)

            await client.transact(run)

        await orders.work(ship, until_empty=True)
        (growing,) = await orders.dead_letters()
        assert (int(growing.text), growing.error.startswith(QuotaExceeded.__name__)) == (4000, True)
        assert (await client.queue("mail").stats()).waiting == 5
