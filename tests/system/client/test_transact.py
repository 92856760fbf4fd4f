"""Tests for ``transact`` and ``update`` of the blocking client, whose function makes nested calls."""

from dataclasses import dataclass

import pytest

from raftkv import UNCHANGED, Client, Job, Transaction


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
