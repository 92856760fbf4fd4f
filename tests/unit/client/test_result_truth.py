"""Tests that the result of a refusal is false, so that it doesn't look like a success in an ``if``."""

from raftkv import Delete, Get, Increment, Put, Txn, Value, absent
from raftkv.client.calls.accounts import AccountDeletion
from raftkv.client.calls.history import RollbackResult


async def test_transaction_is_true_only_if_its_conditions_held(client):
    await client.put("anna", "10")
    refused = await client.txn().when(Value("anna") >= 30).otherwise(Get("anna")).commit()
    assert not refused
    assert refused.results[0].text == "10"
    assert await client.txn().when(Value("anna") >= 5).commit()


async def test_batch_is_true_only_if_no_operation_was_refused(client):
    create = Txn((absent("a"),), (Put("a", "text"),))
    assert await client.batch([create, Get("missing"), Delete("missing")])
    assert not await client.batch([Put("b", "1"), create])
    assert not await client.batch([Put("b", "1"), Increment("a")])


async def test_deletion_is_true_only_if_it_deleted_something(client):
    await client.put("voucher", "")
    assert await client.delete("voucher")
    assert not await client.delete("voucher")
    assert not await client.delete_prefix("vouchers/")
    assert AccountDeletion(deleted=1, revision=2)
    assert not AccountDeletion(deleted=0, revision=2)


async def test_probe_is_true_only_if_the_node_responded(client, node):
    assert await client.nodes.health(node.url)
    assert not await client.nodes.health("http://127.0.0.1:1", timeout=1)


def test_rollback_is_true_only_if_it_skipped_no_key():
    assert RollbackResult(restored=0, deleted=0, skipped={})
    assert not RollbackResult(restored=5, deleted=0, skipped={"a": "changed"})
