"""Tests that a value counts as it was when the program handed it over."""

from dataclasses import dataclass

import pytest

from raftkv import Put, Txn


@dataclass
class Shelf:
    n: int


@pytest.mark.parametrize(
    ("value", "change"),
    [
        ({"n": 1}, lambda value: value.update(n=2)),
        ([{"n": 1}], lambda value: value[0].update(n=2)),
        (Shelf(1), lambda value: setattr(value, "n", 2)),
        (bytearray(b"1"), lambda value: value.__setitem__(0, ord("2"))),
    ],
)
async def test_put_stores_the_value_as_it_was(client, value, change):
    await client.put("expected", value)
    puts = [Put(key, value) for key in ("batch", "txn", "job")]
    change(value)
    await client.batch(puts[:1])
    await client.txn().then(puts[1]).commit()
    await client.queue("q").put("", writes=puts[2:])
    items = await client.get_many(["expected", "batch", "txn", "job"])
    assert len(items) == 4
    assert len({(item.value, item.content_type) for item in items.values()}) == 1


async def test_txn_keeps_its_operations_if_their_list_is_reused(client):
    operations = [Put("a", "")]
    first = Txn(then=operations)
    operations[0] = Put("b", "")
    await client.commit(first)
    assert list(await client.get_many(["a", "b"])) == ["a"]


async def test_recipes_publish_the_value_as_it_was(client):
    value = {"zones": [1]}
    lock = client.lock("lock", value=value)
    read_write_lock = client.read_write_lock("shared", value=value)
    leadership = client.campaign("election", value)
    registration = client.register("service", "a:1", meta=value)
    value["zones"].append(2)
    async with lock, read_write_lock.write(), leadership, registration:
        holders = [(await client.lock_info(name)).holder for name in ("lock", "shared")]
        assert {holder.value for holder in (*holders, await client.leader("election"))} == {b'{"zones":[1]}'}
        assert (await client.instances("service"))[0].meta == {"zones": [1]}
