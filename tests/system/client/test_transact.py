"""Tests for ``transact`` and ``update`` of the blocking client, whose function makes nested calls."""

import pytest

from raftkv import Client, Transaction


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
