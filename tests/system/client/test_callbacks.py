"""Tests that no callback of either client counts as a success if its body hasn't run."""

import asyncio
import inspect
from contextlib import asynccontextmanager

import pytest

import raftkv
from raftkv import AsyncClient, Client
from raftkv.base.signatures import get_signature
from tools.harness.waiting import until


async def call(function, *args, **kwargs):
    """Call a method of either client."""
    if inspect.iscoroutinefunction(function):
        return await function(*args, **kwargs)
    return await asyncio.to_thread(function, *args, **kwargs)


async def work_on_queue(client, function):
    await call(client.queue("q").put, "job")
    await call(client.queue("q").work, function)


async def work_on_queues(client, function):
    await call(client.queue("q").put, "job")
    await call(client.work, {"q": function})


async def delete_prefix(client, function):
    await call(client.put, "a/1", "")
    await call(client.delete_prefix, "a/", on_page=function)


async def roll_back(client, function):
    revision = (await call(client.put, "a/1", "old")).revision
    await call(client.put, "a/1", "new")
    await call(client.history.rollback, "a/", to=revision, on_page=function)


async def erase(client, function):
    await call(client.tenants.erase, "a/", on_progress=function)


async def follow_view(client, function):
    view = client.view("a/")
    await call(view.start)
    view.on_change(function)
    await asyncio.Event().wait()


async def follow_state(client, function):
    client.on_state_change(function)
    await call(client.get, "a")


async def get_stuck(client, function):
    await call(client.work, {"q": lambda job: None}, until_empty=True, on_stuck=function)


async def get_stuck_on_queue(client, function):
    await call(client.queue("q").work, lambda job: None, until_empty=True, on_stuck=function)


# ``AsyncClient`` awaits these.
AWAITED = {
    "Client.transact.function": lambda client, function: call(client.transact, function),
    "Client.update.function": lambda client, function: call(client.update, "a", function),
    "Client.run_as_leader.function": lambda client, function: call(client.run_as_leader, "a", function),
    "Client.schedule.function": lambda client, function: call(client.schedule, "a", "@every 1s", function),
    "Client.work.functions": work_on_queues,
    "Queue.work.function": work_on_queue,
}
CALLED = {
    **AWAITED,
    "Client.delete_prefix.on_page": delete_prefix,
    "Client.on_state_change.listener": follow_state,
    "History.rollback.on_page": roll_back,
    "Tenants.erase.on_progress": erase,
    "View.on_change.callback": follow_view,
}
CALLBACKS = {**CALLED, "Client.work.on_stuck": get_stuck, "Queue.work.on_stuck": get_stuck_on_queue}


def test_every_callback_is_listed():
    found = {
        f"{name.removeprefix('Async')}.{method_name}.{parameter.name}"
        for name in raftkv.__all__
        if name.startswith("Async")
        for method_name, method in inspect.getmembers(getattr(raftkv, name), inspect.isfunction)
        if not method_name.startswith("_")
        for parameter in get_signature(method).parameters.values()
        if "Callable" in str(parameter.annotation) or parameter.annotation == "F"
    }
    assert found == CALLBACKS.keys()


@pytest.fixture(params=[Client, AsyncClient])
async def client(request, raftkv_endpoints):
    client = request.param(raftkv_endpoints)
    yield client
    await call(client.close)


@asynccontextmanager
async def running(client, name, function):
    task = asyncio.create_task(CALLBACKS[name](client, function))
    try:
        yield task
    finally:
        client.stop()
        if name == "View.on_change.callback":
            task.cancel()
        await asyncio.wait([task])


def as_awaited(client, name, function):
    async def coroutine_function(*args):
        return function(*args)

    return coroutine_function if isinstance(client, AsyncClient) and name in AWAITED else function


def generator(*args):
    yield


async def async_generator(*args):
    yield


async def coroutine(*args):
    pass


async def forget_await(function):
    return function()


@pytest.mark.parametrize("function", [generator, async_generator])
@pytest.mark.parametrize("name", CALLBACKS)
async def test_function_with_a_yield_is_refused(client, name, function):
    with pytest.raises(TypeError, match="Remove the yield"):
        await asyncio.wait_for(CALLBACKS[name](client, function), 60)
    if name.endswith(("work.function", "work.functions")):
        assert (await call(client.queue("q").stats)).waiting == 1


@pytest.mark.parametrize("hidden", [generator, coroutine])
@pytest.mark.parametrize("name", CALLED)
async def test_function_that_returns_unrun_work_fails(client, name, hidden, caplog):
    def decorated(*args):
        # A view awaits its callback's result, so there the forgotten await is one level deeper.
        return forget_await(hidden) if name == "View.on_change.callback" else hidden(*args)

    function = as_awaited(client, name, decorated)
    async with running(client, name, function) as task:
        await until(lambda: task.done() or "which hasn't run" in caplog.text)
    if "which hasn't run" not in caplog.text:
        with pytest.raises(TypeError, match="which hasn't run"):
            task.result()
    if ".work." in name:
        stats = await call(client.queue("q").stats)
        assert stats.waiting + stats.delayed + stats.dead == 1


@pytest.mark.parametrize("name", CALLED)
async def test_plain_function_runs(client, name, caplog):
    calls = []
    function = as_awaited(client, name, lambda *args: calls.append(args) or ["done"])
    async with running(client, name, function) as task:
        await until(lambda: calls)
    assert task.cancelled() or task.exception() is None
    assert "TypeError" not in caplog.text


async def test_transact_returns_a_generator_expression_unless_it_uses_the_transaction(client):
    def write_lazily(tx):
        return (tx.put(key, "") for key in "ab")

    def write(tx):
        tx.put("a", "1")
        return (key.upper() for key in "ab")

    name = "Client.transact.function"
    with pytest.raises(TypeError, match="which hasn't run"):
        await call(client.transact, as_awaited(client, name, write_lazily))
    assert list(await call(client.transact, as_awaited(client, name, write))) == ["A", "B"]
    assert (await call(client.get, "a")).text == "1"
