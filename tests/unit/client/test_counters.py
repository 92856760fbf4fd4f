"""Tests for integer comparisons, and for increments with bounds or a TTL, against the real REST server."""

import asyncio
import operator
from collections.abc import Callable
from typing import Any

import pytest

from raftkv import (
    AsyncClient,
    Compare,
    Get,
    Increment,
    NotANumber,
    OutOfBounds,
    Put,
    Value,
    Version,
)
from raftkv.state_machine.commands import operations
from tests.support.state_machine.harness import StateMachineHarness
from tools.harness.encoded import (
    encode_batch_command,
    encode_bounded_increment,
    encode_put,
    encode_tick,
    encode_txn,
)

MAX_INT64 = 2**63 - 1


async def holds(client: AsyncClient, *conditions: Compare) -> bool:
    """Evaluate the conditions in a read-only transaction and in a write, which must agree."""
    read = await client.txn().when(*conditions).then(Get("~")).commit()
    write = await client.txn().when(*conditions).then(Put("~", "")).commit()
    assert read.succeeded == write.succeeded
    return write.succeeded


@pytest.mark.mostly_slow
@pytest.mark.parametrize("name", ["eq", "ne", "lt", "le", "gt", "ge"])
async def test_integers_compare_as_numbers_and_text_as_bytes(client: AsyncClient, name: str) -> None:
    relation: Callable[[Any, Any], Any] = getattr(operator, name)
    await client.put("stock", "9")
    for number in (-10, 0, 9, 49):
        assert await holds(client, relation(Value("stock"), number)) == relation(9, number)
        assert await holds(client, relation(Value("stock"), str(number))) == relation("9", str(number))
        assert await holds(client, relation(Value("missing"), number)) == relation(0, number)
        assert not await holds(client, relation(Value("missing"), str(number)))
    for version in (0, 1, 2):
        assert await holds(client, relation(Version("stock"), version)) == relation(1, version)


@pytest.mark.mostly_slow
@pytest.mark.parametrize("value", ["", "many", "1.5", " 1", "+1", "1_0", "--1", "1" * 21])
async def test_comparing_other_value_with_integer_fails_whole_transaction(
    client: AsyncClient, value: str
) -> None:
    await client.put("stock", value)
    guarded = client.txn().when(Value("stock") != 3).then(Put("a", "")).otherwise(Put("b", "")).txn
    with pytest.raises(NotANumber) as caught:
        await client.txn().then(Increment("sold"), guarded).commit()
    assert caught.value.detail.startswith(
        "the value of 'stock' isn't an integer, but is compared with one. An integer has no space"
    )
    with pytest.raises(NotANumber):
        await client.txn().when(Value("stock") != 3).commit()
    assert [item.key async for item in client.scan(prefix="")] == ["stock"]


async def test_integer_comparison_of_range_covers_every_key(client: AsyncClient) -> None:
    stocks = Value("s/", end="s0")
    assert await holds(client, stocks == 0)
    await client.batch([Put("s/a", "10"), Put("s/b", "9")])
    assert await holds(client, stocks >= 9)
    assert not await holds(client, stocks >= 10)
    await client.put("s/c", "none")
    with pytest.raises(NotANumber, match="'s/c'"):
        await holds(client, stocks >= 9)


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("start", "by", "expected"),
    [
        (3, -3, 0),
        (3, -4, None),
        (3, 7, 10),
        (3, 8, None),
        (None, -1, None),
        (None, 11, None),
        # A counter that is out of bounds may move toward them.
        (-5, 1, -4),
        (15, -1, 14),
        (-5, 0, -5),
        (15, 0, 15),
        (MAX_INT64, 1, None),
    ],
)
async def test_min_limits_only_decreases_and_max_only_increases(
    client: AsyncClient, start: int | None, by: int, expected: int | None
) -> None:
    if start is not None:
        await client.put("n", str(start))
    before = await client.get("n")
    if expected is None:
        with pytest.raises(OutOfBounds, match="minimum of 0" if by < 0 else "maximum of 10"):
            await client.increment("n", by, min=0, max=10, ttl="1h")
        assert await client.get("n") == before
    else:
        assert (await client.increment("n", by, min=0, max=10)).value == expected


async def test_concurrent_buyers_get_exactly_the_stock(client: AsyncClient) -> None:
    await client.put("stock", "20")
    purchases = [client.increment("stock", -3, min=0) for _ in range(10)]
    results = await asyncio.gather(*purchases, return_exceptions=True)
    left = [result.value for result in results if not isinstance(result, OutOfBounds)]
    assert sorted(left) == [2, 5, 8, 11, 14, 17]


async def test_exceeded_bound_fails_whole_transaction_but_only_one_batch_operation(
    client: AsyncClient,
) -> None:
    operations = [Increment("a", max=1), Increment("b", -1, min=0)]
    with pytest.raises(OutOfBounds, match="adding -1 would take 'b' below"):
        await client.txn().then(*operations).commit()
    first, second = (await client.batch(operations)).results
    assert first.value == 1
    assert isinstance(second, OutOfBounds)


@pytest.mark.parametrize("key", [b"stock", b"\0stock", b"\xff" * 1000])
async def test_retry_gets_first_result_although_stock_has_changed(client: AsyncClient, key: bytes) -> None:
    for _ in range(2):
        with pytest.raises(OutOfBounds):
            await client.increment(key, -1, min=0, idempotency_key="early")
        await client.put(key, "1")
    for _ in range(2):
        assert (await client.increment(key, -1, min=0, idempotency_key="late")).value == 0


async def test_job_is_not_done_if_its_ack_exceeds_bound(client: AsyncClient) -> None:
    queue = client.queue("orders")
    job_id = await queue.put("order")
    job = await queue.get()
    with pytest.raises(OutOfBounds):
        await job.ack(Increment("stock", -1, min=0))
    assert "OutOfBounds" in (await queue.job(job_id)).error
    assert await client.get("stock") is None


@pytest.mark.parametrize(("level", "gets_ttl"), [(2, False), (3, True)])
def test_permanent_counter_gets_the_ttl_once_all_members_are_upgraded(level: int, gets_ttl: bool) -> None:
    harness = StateMachineHarness(level)
    harness.execute(encode_put(b"n", b"1"))
    harness.execute(encode_bounded_increment(b"n", 1, ttl_ms=1000))
    assert bool(harness.machine.store.get(b"n").lease) == gets_ttl


def test_later_increments_do_not_extend_ttl() -> None:
    harness = StateMachineHarness()
    values = []
    for harness.time_ms in (0, 600, 999, 1000, 1999):
        values.append(harness.execute(encode_bounded_increment(b"n", 1, ttl_ms=1000)).value)
    assert values == [1, 2, 3, 1, 2]
    harness.time_ms = 2000
    harness.execute(encode_tick())
    assert harness.machine.store.get(b"n") is None
    assert len(harness.machine.leases) == 0


def test_failed_scans_use_up_work_budget_of_their_batch() -> None:
    harness = StateMachineHarness()
    harness.execute_batch([*(encode_put(b"a%d" % n, b"1") for n in range(1000)), encode_put(b"b", b"text")])
    harness.machine.work_limit = 2_000
    all_positive = operations.Compare(
        b"a", operations.CompareTarget.VALUE, operations.CompareOperator.GREATER, 0, end=b""
    )
    batch = harness.execute(encode_batch_command([encode_txn([all_positive], [], [])] * 2))
    assert [result.reason for result in batch.results] == ["not_comparable", "too_costly"]
