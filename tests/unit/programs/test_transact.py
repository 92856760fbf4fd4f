"""Tests for ``transact``, ``update``, ``get_many`` and ``after`` in simulated programs, under faults."""

import asyncio
from collections import Counter
from contextlib import suppress
from functools import partial
from random import Random
from typing import Any

import pytest

from raftkv import (
    AlreadyApplied,
    AsyncClient,
    AsyncTransaction,
    DeleteRange,
    Increment,
    Outcome,
    Put,
    RaftkvError,
    Txn,
)
from raftkv.testing import Sim, simulate
from tests.support.client import booking
from tests.support.client.serial_order import Step, Stored, choose_step, run_serially, run_steps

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


@pytest.mark.slow
def test_random_transactions_are_strictly_serializable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftkv.client.transact.reads._MIN_KEYS_TO_SKIP_CHECKS", 1)

    @simulate(seeds=3, duration=6)
    async def run(sim: Sim) -> None:
        client = sim.client()
        programs: list[list[Step]] = []
        # Each run's program, what it has read, and the programs that had returned before it began.
        runs: list[tuple[int, list[Any], set[int]]] = []
        returned: set[int] = set()
        finished = set()

        async def work(number: int, transaction: AsyncTransaction) -> None:
            runs.append((number, seen := [], set(returned)))
            await run_steps(transaction, programs[number], number, seen, sim.rng)

        async def keep_running(own: AsyncClient, name: str) -> None:
            while sim.now < 6 or len(returned) < 20:
                steps = [choose_step(sim.rng) for _ in range(sim.rng.randint(2, 6))]
                programs.append([step for step in steps if "ttl" not in step[2]])
                with suppress(RaftkvError):
                    await own.transact(partial(work, number := len(programs) - 1), timeout=2)
                    returned.add(number)
            finished.add(name)

        for name in "abc":
            sim.process(name, keep_running, name)

        @sim.eventually
        async def commits_form_a_serial_order() -> None:
            assert len(finished) == 3
            commits = sorted([(item.mod_revision, item.key) async for item in client.scan("commits/")])
            order = [int(key.removeprefix("commits/")) for _, key in commits]
            last_runs = {number: seen for number, seen, _ in runs}
            states: list[dict[str, Stored]] = [{}]
            for number in order:
                states.append(dict(states[-1]))
                assert run_serially(programs[number], states[-1]) == last_runs[number]
            for number, seen, earlier in runs:
                oldest = max((at for at, each in enumerate(order, 1) if each in earlier), default=0)
                assert any(
                    run_serially(programs[number], dict(state))[: len(seen)] == seen
                    for state in states[oldest:]
                )

    run()


@pytest.mark.slow
def test_calls_that_rivals_repeat_with_once_apply_exactly_once() -> None:
    @simulate(seeds=3, duration=8)
    async def run(sim: Sim) -> None:
        client = sim.client()
        await client.put("log", [])
        finished = set()

        async def append(client: AsyncClient, number: int) -> None:
            while True:
                try:
                    await client.update(
                        "log", lambda item: [*item.json(), number], once=f"done/{number}", timeout=1
                    )
                except RaftkvError as error:
                    if not isinstance(error, AlreadyApplied):
                        await asyncio.sleep(0.1)
                        continue
                return

        # A process that has crashed starts again with the first number.
        async def append_all(client: AsyncClient, name: str) -> None:
            for number in range(20):
                await append(client, number)
                await asyncio.sleep(0.3)
            finished.add(name)

        for name in "ab":
            sim.process(name, append_all, name)

        @sim.eventually
        async def each_number_is_there_once() -> None:
            assert len(finished) == 2
            assert (await client.get("log")).json() == list(range(20))

    run()


@pytest.mark.slow
def test_booking_service_keeps_its_invariants() -> None:
    @simulate(seeds=3, duration=8)
    async def run(sim: Sim) -> None:
        client = sim.client()
        await client.put("{shop}/free", str(booking.CAPACITY))
        answers: dict[str, bool] = {}
        finished_users = set()

        async def customer(client: AsyncClient, user: int) -> None:
            service = booking.BookingService(client, "expiries", sim.rng)
            await service.keep_booking(user, lambda: sim.now < 8 or not any(answers.values()), answers)
            finished_users.add(user)

        for number in range(2):
            sim.process(f"customer {number}", customer, number)
            sim.process(
                f"worker {number}", lambda own: booking.BookingService(own, "expiries", sim.rng).work()
            )

        @sim.eventually
        async def each_step_happened_once() -> None:
            assert len(finished_users) == 2
            assert await booking.is_drained(client)
            await booking.check_each_step_happened_once(client, answers)

    run()


@pytest.mark.slow
def test_history_omits_keys_that_are_written_with_a_job() -> None:
    @simulate(seeds=1, duration=1)
    async def run(sim: Sim) -> None:
        client = sim.client()

        async def order(transaction: AsyncTransaction) -> None:
            transaction.put("transact", "")
            transaction.enqueue("q", "")

        await client.transact(order)
        await client.queue("q").put("", writes=[Txn(then=(Increment("put"), DeleteRange("range/")))])
        for key in ("transact", "put", "range/1", "tracked"):
            await client.get(key)
        assert [operation.action.key for operation in sim.history] == [b"tracked"]

    run()


@pytest.mark.slow
def test_puts_without_reads_apply_once_and_keep_the_ttl() -> None:
    @simulate(seeds=3, duration=6)
    async def run(sim: Sim) -> None:
        client = sim.client()
        await client.put("old", "", ttl="1h")

        async def put(key: str, name: str, call_id: float, transaction: AsyncTransaction) -> None:
            transaction.increment(f"commits/{call_id}")
            transaction.put(key, name, keep_ttl=True)

        async def write(client: AsyncClient, name: str) -> None:
            for number in range(15):
                key = "old" if number % 5 == 4 else f"new/{number}"
                with suppress(RaftkvError):
                    await client.transact(partial(put, key, name, sim.rng.random()), timeout=2)
                await asyncio.sleep(0.3)

        for name in "ab":
            sim.process(name, write, name)

        @sim.eventually
        async def nothing_is_repeated() -> None:
            assert {item.text async for item in client.scan("commits/")} == {"1"}
            item = await client.get("old")
            assert (item.text in {"a", "b"}, item.ttl_s) == (True, 3600)

    run()
