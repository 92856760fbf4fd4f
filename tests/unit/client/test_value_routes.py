"""Tests that every call that takes a value refuses a model that isn't read back, and writes nothing."""

import asyncio
import inspect
import re
from annotationlib import Format
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, suppress
from typing import Any

import pytest
from pydantic import BaseModel, Field

import raftkv
from raftkv import AsyncClient, AsyncTransaction, Put
from tests.support.api.node import RestNode
from tests.support.virtual_time import MemoryLoop

type Route = Callable[[AsyncClient, int, Any], Awaitable[object]]


class User(BaseModel):
    password_hash: str = Field("", exclude=True)


async def hold(recipe: AbstractAsyncContextManager[Any]) -> None:
    async with recipe:
        pass


def transact(write: Callable[[AsyncTransaction, Any], object]) -> Route:
    async def route(client: AsyncClient, _: int, value: Any) -> None:
        async def function(tx: AsyncTransaction) -> None:
            tx.put("first", "1")
            write(tx, value)

        await client.transact(function)

    return route


async def run_as_leader(client: AsyncClient, _: int, value: Any) -> None:
    async def lead(_: object) -> None:
        running.cancel()

    running = asyncio.create_task(client.run_as_leader("e", lead, value=value))
    with suppress(asyncio.CancelledError):
        await running


async def proclaim(client: AsyncClient, _: int, value: Any) -> None:
    async with client.campaign("e") as leadership:
        await leadership.proclaim(value)


# Each takes a client, a lease that leads the election "led", and the value.
ROUTES: dict[str, Route] = {
    "Client.put": lambda client, _, value: client.put("k", value),
    "Client.update": lambda client, _, value: client.update("k", lambda _: value),
    "Client.lock": lambda client, _, value: hold(client.lock("l", value=value)),
    "Client.semaphore": lambda client, _, value: hold(client.semaphore("l", 2, value=value)),
    "Client.read_write_lock": lambda client, _, value: hold(client.read_write_lock("l", value=value).write()),
    "Client.campaign": lambda client, _, value: hold(client.campaign("e", value)),
    "Client.partitions": lambda client, _, value: hold(client.partitions("p", 1, value=value)),
    "Client.run_as_leader": run_as_leader,
    "Locks.acquire": lambda client, lease, value: client.locks.acquire("l", lease, value=value),
    "Elections.acquire": lambda client, lease, value: client.elections.acquire("e", lease, value=value),
    "Elections.proclaim": lambda client, lease, value: client.elections.proclaim("led", lease, value),
    "Leadership.proclaim": proclaim,
    "Queue.put": lambda client, _, value: client.queue("q").put(value),
    "Queue.put_many": lambda client, _, value: client.queue("q").put_many([*["1"] * 300, value]),
    "Transaction.put": transact(lambda tx, value: tx.put("k", value)),
    "Transaction.enqueue": transact(lambda tx, value: tx.enqueue("q", value)),
    "Put in a batch": lambda client, _, value: client.batch([Put("first", "1"), Put("k", value)]),
    "Put in a txn": lambda client, _, value: client.txn().then(Put("first", "1"), Put("k", value)).commit(),
}


@pytest.fixture
async def client(loop: MemoryLoop) -> AsyncIterator[AsyncClient]:
    async with RestNode(loop) as node, AsyncClient(node.url) as client:
        yield client


def test_every_public_method_that_takes_a_value_is_listed() -> None:
    methods = {
        f"{name.removeprefix('Async')}.{method_name}"
        for name in raftkv.__all__
        if isinstance(kind := getattr(raftkv, name), type)
        for method_name, method in inspect.getmembers(kind, inspect.isfunction)
        if not method_name.startswith("_")
        and re.search(r"\bDataT?\b", str(inspect.signature(method, annotation_format=Format.STRING)))
    }
    assert methods == {name for name in ROUTES if not name.startswith("Put")}


@pytest.mark.mostly_slow
@pytest.mark.parametrize("name", ROUTES)
async def test_call_refuses_a_model_that_would_lose_a_field(client: AsyncClient, name: str) -> None:
    lease = (await client.grant(60)).lease
    await client.elections.acquire("led", lease)
    before = await client.put("before", "1")
    with pytest.raises(ValueError, match=r"its field '0\.password_hash' would be read back"):
        await ROUTES[name](client, lease, [User(password_hash="hunter2")])
    if name != "Leadership.proclaim":  # That has campaigned first.
        assert (await client.put("after", "1")).revision == before.revision + 1
    await ROUTES[name](client, lease, [User()])
