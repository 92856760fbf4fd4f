"""Tests for ``sim.service``, which makes fakes behave like remote services."""

import asyncio
from contextlib import suppress
from types import SimpleNamespace
from typing import Any

import pytest

from raftkv import AsyncClient
from raftkv.testing import ServiceError, Sim, simulate
from tests.support.programs.faults import inject_single_fault, without_faults


class Table:
    def __init__(self) -> None:
        self.rows: list[dict[str, int]] = []

    async def add(self, row: dict[str, int]) -> None:
        await asyncio.sleep(5)
        self.rows.append(row)

    async def count(self) -> int:
        return len(self.rows)

    def first(self) -> dict[str, int]:
        return self.rows[0]


@without_faults
async def test_nested_service_objects_copy_arguments_and_results(sim: Sim) -> None:
    table = Table()
    db = sim.service("db", SimpleNamespace(users=table, open=lambda: table))
    row = {"n": 1}
    await db.users.add(row)
    row["n"] = 2
    (await (await db.open()).first())["n"] = 3
    assert table.rows == [{"n": 1}]


@pytest.mark.slow
@without_faults
async def test_always_and_eventually_conditions_call_service_methods_without_await(sim: Sim) -> None:
    table = sim.service("table", Table())
    sim.always(lambda: table.count() in (0, 1))
    await table.add({"n": 1})
    sim.eventually(lambda: table.first() == {"n": 1})


@pytest.mark.slow
def test_service_call_completes_after_calling_process_exits() -> None:
    table = Table()

    async def worker(client: AsyncClient, add: Any) -> None:
        with suppress(TimeoutError):
            await asyncio.wait_for(add({}), 1)

    @without_faults
    async def run(sim: Sim) -> None:
        sim.process("a", worker, sim.service("add", table.add))

    run()
    assert table.rows == [{}]


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "executed"), [("lose_request", []), ("lose_response", [1])])
def test_failed_service_call_is_executed_on_lost_response_but_not_lost_request(
    monkeypatch: pytest.MonkeyPatch, kind: str, executed: list[int]
) -> None:
    inject_single_fault(monkeypatch, "request", kind)
    fake: list[int] = []

    async def worker(client: AsyncClient, service: Any) -> None:
        with pytest.raises(ServiceError):
            await service.append(1)

    @simulate(seeds=1)
    async def run(sim: Sim) -> None:
        sim.process("a", worker, sim.service("list", fake))

    run()
    assert fake == executed
