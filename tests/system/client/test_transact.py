"""Tests for ``transact`` and ``update`` of the blocking client, whose function makes nested calls."""

from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from threading import Barrier
from types import NoneType

import pytest

from raftkv import UNCHANGED, AlreadyApplied, Client, Job, Transaction


def test_blocking_client_repeats_transaction_after_conflict_and_rejects_coroutines(
    raftkv_client: Client,
) -> None:
    client = raftkv_client

    def copy(transaction: Transaction) -> str:
        item = transaction.get("a")
        if item is None:
            client.update("a", lambda _: "1")
        transaction.get("c")
        transaction.put("b", item.value)
        transaction.delete("a")
        return item.text

    async def coroutine_function(_: object) -> str:
        return "2"

    assert client.transact(copy) == "1"
    with pytest.raises(TypeError, match="use AsyncClient"):
        client.transact(coroutine_function)
    with pytest.raises(TypeError, match="use AsyncClient"):
        client.update("b", coroutine_function)
    assert {key: item.text for key, item in client.get_many(["a", "b"]).items()} == {"b": "1"}


def test_threads_that_share_a_once_key_commit_once(raftkv_client: Client) -> None:
    client = raftkv_client
    all_are_running = Barrier(4)

    def count(transaction: Transaction) -> None:
        all_are_running.wait(60)
        transaction.increment("count")

    with ThreadPoolExecutor(4) as pool:
        calls = [pool.submit(client.transact, count, once="done/1", timeout=60) for _ in range(4)]
    assert Counter(type(call.exception()) for call in calls) == {NoneType: 1, AlreadyApplied: 3}
    with pytest.raises(AlreadyApplied):
        client.update("count", lambda _: "0", once="done/1")
    assert client.get("count").text == "1"


@dataclass
class Order:
    id: int


def test_blocking_transaction_covers_ranges_counters_locks_and_jobs(raftkv_client: Client) -> None:
    client = raftkv_client
    orders, mail = client.queue("orders"), client.queue("mail")

    def order(transaction: Transaction) -> None:
        transaction.require(lock.held())
        transaction.put("orders/1", Order(1))
        transaction.increment("count")
        assert list(transaction.get_many(["count", "missing"])) == ["count"]
        for item in transaction.scan("orders/"):
            transaction.enqueue(orders, item.json(Order))

    def ship(job: Job) -> None:
        def run(transaction: Transaction) -> None:
            transaction.delete(f"orders/{job.json(Order).id}")
            transaction.enqueue("mail", "shipped", id="confirmation")
            transaction.ack(job)

        client.transact(run)

    with client.lock("shop") as lock:
        client.transact(order)
    orders.work(ship, until_empty=True)
    assert (list(client.scan("orders/")), list(orders.jobs())) == ([], [])
    assert [(job.id, job.text) for job in mail.jobs()] == [("confirmation", "shipped")]
    assert client.update("count", lambda _: UNCHANGED) is UNCHANGED
