"""Simulation tests for the guarantee of each program in examples/recipes, using asyncio and fakes.

Each program's name must be part of a test's. Live settings and a periodic job under ``campaign`` are
tested here, too.
"""

import asyncio
import sqlite3
import time
from collections import Counter, defaultdict
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest

from raftkv import AsyncClient, Increment, Put, RaftkvError, absent
from raftkv.testing import Sim, simulate
from tests.support.scale import scaled

TTL_S = 10
simulated = simulate(seeds=scaled(4), duration=30)


def test_every_recipe_is_named_by_a_test() -> None:
    recipes = [path.stem for path in (Path(__file__).parents[3] / "examples" / "recipes").glob("*.py")]
    assert recipes
    assert [recipe for recipe in recipes if not any(f"_{recipe}_" in name for name in globals())] == []


@pytest.mark.slow
@simulated
async def test_live_settings_stay_valid_and_consistent_and_adopt_last_change_if_valid(sim: Sim) -> None:
    using: dict[str, list[str]] = {}

    async def operator(client: AsyncClient) -> None:
        for workers in "2048":  # 0 is invalid
            await client.txn().then(Put("config/workers", workers), Put("config/sender", workers)).commit()
            await asyncio.sleep(4)

    async def mailer(client: AsyncClient, name: str) -> None:
        async with client.view("config/") as view:
            async for items in view.changes():
                if items and int(items["config/workers"].text) >= 1:
                    using[name] = [item.text for item in items.values()]

    sim.process("operator", operator)
    for name in "ab":
        sim.process(name, mailer, name)
    sim.always(lambda: all(workers == sender != "0" for workers, sender in using.values()))

    @sim.eventually
    async def the_last_change_is_in_use() -> None:
        """NB: that needn't be "8". With seed 859, a write of unknown outcome is applied after it."""
        last = (await sim.client().get("config/workers")).text
        assert last == "0" or using == {"a": [last, last], "b": [last, last]}


@pytest.mark.slow
@simulated
async def test_cron_job_on_one_of_several_hosts_keeps_running_and_marks_each_period_at_most_once(
    sim: Sim,
) -> None:
    period_s = 15
    ran = set()
    marked = {}  # due times, by revision

    async def lead(client: AsyncClient, leadership: Any) -> None:
        while not leadership.lost:
            due = int(time.time()) // period_s * period_s
            last = await client.get("done")
            if last is None or int(last.text) < due:
                await asyncio.sleep(2)
                ran.add(due)
                result = await client.txn().when(leadership.held()).then(Put("done", str(due))).commit()
                if not result.succeeded:
                    return
                marked[result.revision] = due
            with suppress(TimeoutError):
                await asyncio.wait_for(leadership.wait_lost(), due + period_s - time.time())

    async def host(client: AsyncClient) -> None:
        while True:
            try:
                async with client.campaign("report", ttl=TTL_S) as leadership:
                    await lead(client, leadership)
            except RaftkvError:
                await asyncio.sleep(1)

    for name in "ab":
        sim.process(name, host)
    sim.always(lambda: [marked[revision] for revision in sorted(marked)] == sorted(set(marked.values())))
    sim.eventually(lambda: max(ran) > time.time() - 2 * period_s)


class StaleFencingToken(Exception):
    pass


class Ledger:
    def __init__(self) -> None:
        self.row = (0, 0)
        self.deposits = 0

    def fenced(self, token: int, statement: str, *values: int) -> Any:
        with closing(sqlite3.connect(":memory:")) as ledger:
            ledger.execute("CREATE TABLE account AS SELECT ? AS balance, ? AS fence", self.row)
            if not ledger.execute("UPDATE account SET fence = ? WHERE fence <= ?", (token, token)).rowcount:
                raise StaleFencingToken
            row = ledger.execute(statement, values).fetchone()
            self.row = ledger.execute("SELECT * FROM account").fetchone()
        self.deposits += len(values)
        return row


@pytest.mark.slow
@simulated
async def test_fenced_ledger_loses_no_updates(sim: Sim) -> None:
    ledger = sim.service("ledger", Ledger())

    async def deposit(client: AsyncClient) -> None:
        with suppress(StaleFencingToken):
            async with client.lock("account", ttl=TTL_S) as lock:
                (balance,) = await ledger.fenced(lock.fencing_token, "SELECT balance FROM account")
                await asyncio.sleep(3)
                await ledger.fenced(lock.fencing_token, "UPDATE account SET balance = ?", balance + 1)

    for name in "abc":
        sim.process(name, deposit)
    sim.always(lambda: ledger.row[0] == ledger.deposits)
    sim.eventually(lambda: ledger.deposits > 0)


@pytest.mark.slow
@simulated
async def test_service_client_eventually_lists_only_the_service_server_that_remains(sim: Sim) -> None:
    known: list[str] = []

    async def server(client: AsyncClient, address: str, for_s: float | None) -> None:
        async with client.register("hello", address, ttl=TTL_S):
            await (asyncio.sleep(for_s) if for_s else asyncio.Event().wait())

    async def follower(client: AsyncClient) -> None:
        known[:] = [instance.address for instance in await client.instances("hello")]
        async for instances in client.follow_instances("hello"):
            known[:] = [instance.address for instance in instances]

    sim.process("stays", server, "stays:80", None)
    sim.process("leaves", server, "leaves:80", 8)
    sim.process("client", follower)
    sim.eventually(lambda: known == ["stays:80"])


@pytest.mark.slow
@simulated
async def test_counter_counts_each_order_exactly_once(sim: Sim) -> None:
    new: Counter[int] = Counter()

    async def count(client: AsyncClient) -> None:
        for order in sim.rng.sample(range(4), 4):
            seen = f"seen/{order}"
            result = await client.txn().when(absent(seen)).then(Put(seen, ""), Increment("count")).commit()
            new[order] += result.succeeded

    for name in "ab":
        sim.process(name, count)
    sim.always(lambda: all(times <= 1 for times in new.values()))

    @sim.eventually
    async def each_is_counted() -> None:
        assert (await sim.client().get("count")).text == "4"


@pytest.mark.slow
@simulated
async def test_shared_work_is_split_evenly_and_serves_every_customer_in_fencing_token_order(sim: Sim) -> None:
    customers = ["ada", "bob", "eve"]
    tokens: dict[str, dict[int, int]] = defaultdict(dict)  # by customer and revision
    served_s = {}
    shares = {}

    async def worker(client: AsyncClient, name: str) -> None:
        async with client.partitions("customers", 4, ttl=TTL_S, value=name) as partitions:
            async for owned in partitions.rounds(8):
                shares[name] = set(owned)
                with suppress(RaftkvError):
                    for customer in customers:
                        if (number := partitions.partition_of(customer)) in owned:
                            txn = client.txn().when(partitions.held(number)).then(Increment(customer))
                            if (result := await txn.commit()).succeeded:
                                tokens[customer][result.revision] = owned[number]
                                served_s[customer] = sim.now

    for name in "ab":
        sim.process(name, worker, name)
    sim.eventually(
        lambda: all([of[at] for at in sorted(of)] == sorted(of.values()) for of in tokens.values())
    )
    sim.eventually(lambda: len(shares["a"]) == 2 and shares["a"] ^ shares["b"] == {0, 1, 2, 3})
    sim.eventually(lambda: all(served_s[customer] > sim.now - 10 for customer in customers))
