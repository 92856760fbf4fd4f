"""Tests for ``transact``, ``update``, ``get_many`` and ``after`` in simulated programs, under faults."""

import asyncio
from collections import Counter
from random import Random

import pytest

from raftkv import AsyncClient, AsyncTransaction, Outcome, Put, RaftkvError
from raftkv.testing import Sim, simulate

ACCOUNTS = ["accounts/a", "accounts/b", "accounts/c"]


async def move_money(client: AsyncClient, rng: Random) -> None:
    async def move(transaction: AsyncTransaction) -> None:
        balances = {key: int((await transaction.get(key)).text) for key in ACCOUNTS}
        assert sum(balances.values()) == 300
        source, target = rng.sample(ACCOUNTS, 2)
        transaction.put(source, str(balances[source] - 7))
        transaction.put(target, str(balances[target] + 7))

    for _ in range(15):
        await client.transact(move)
        assert list(await client.get_many(["missing", *ACCOUNTS])) == ACCOUNTS
        await asyncio.sleep(0.3)


async def append_entries(client: AsyncClient, outcomes: list[Outcome]) -> None:
    for _ in range(15):
        number = len(outcomes)
        outcomes.append(Outcome.UNKNOWN)
        try:
            await client.update("log", lambda item, number=number: [*item.json(), number], timeout=2)
            outcomes[number] = Outcome.APPLIED
        except RaftkvError as error:
            outcomes[number] = error.outcome
        await asyncio.sleep(0.3)


@pytest.mark.slow
def test_transactions_keep_the_total_and_apply_at_most_once() -> None:
    @simulate(seeds=3, duration=8)
    async def run(sim: Sim) -> None:
        client = sim.client()
        await client.batch(Put(key, "100") for key in ACCOUNTS)
        await client.put("log", [])
        outcomes: list[Outcome] = []
        for number in range(2):
            sim.process(f"mover {number}", move_money, sim.rng)
            sim.process(f"appender {number}", append_entries, outcomes)

        @sim.eventually
        async def nothing_is_lost_or_repeated() -> None:
            first = await client.page(prefix="accounts/", limit=1)
            rest = [item async for item in client.scan("accounts/", after=first.items[0].key)]
            assert sum(int(item.text) for item in (*first.items, *rest)) == 300
            counts = Counter((await client.get("log")).json())
            allowed = {Outcome.APPLIED: {1}, Outcome.NOT_APPLIED: {0}, Outcome.UNKNOWN: {0, 1}}
            assert Outcome.APPLIED in outcomes
            assert all(counts[number] in allowed[outcome] for number, outcome in enumerate(outcomes))
            # The checker would take the commits for writes out of nowhere.
            assert not sim.history

    run()
