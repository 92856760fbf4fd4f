"""Tests for callbacks whose annotations can't be evaluated."""

import asyncio
from functools import partial
from typing import Any

import pytest

from raftkv import AsyncClient
from raftkv.testing import simulate
from tests.support.api.node import RestNode
from tests.support.virtual_time import MemoryLoop

PROGRAM = """
import functools

calls = []

async def function(argument: Missing) -> missing.Result:
    calls.append(argument)

async def with_more(more: Missing, argument: Missing):
    calls.append(argument)

@functools.wraps(function)
async def decorated(*arguments):
    await function(*arguments)

class Worker:
    async def __call__(self, argument: Missing):
        calls.append(argument)
"""


def program() -> dict[str, Any]:
    names: dict[str, Any] = {}
    exec(compile(PROGRAM, "program.py", "exec", dont_inherit=True), names)
    return names


@pytest.mark.mostly_slow
@pytest.mark.parametrize("form", ["function", "decorated", "partial", "object", "method"])
@pytest.mark.parametrize("call", ["work", "run_as_leader", "on_change"])
async def test_callback_with_unresolvable_annotations_is_called(
    loop: MemoryLoop, call: str, form: str
) -> None:
    names = program()
    worker = names["Worker"]()
    forms = names | {"partial": partial(names["with_more"], 1), "object": worker, "method": worker.__call__}
    async with RestNode(loop) as node, AsyncClient(node.url) as client, client.view("a") as view:
        await client.queue("mail").put("one")
        asyncio.get_running_loop().call_later(5, client.stop)
        if call == "work":
            await client.queue("mail").work(forms[form])
        elif call == "run_as_leader":
            await client.run_as_leader("compactor", forms[form])
        else:
            view.on_change(forms[form])
            await asyncio.sleep(1)
    assert names["calls"]


@pytest.mark.slow
def test_simulate_runs_function_with_unresolvable_annotations() -> None:
    names = program()
    simulate(seeds=1)(names["function"])()
    assert names["calls"]
