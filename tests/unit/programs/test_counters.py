"""Buyers of one stock, with the real client on a simulated cluster with faults."""

from itertools import count
from math import inf

import pytest

from raftkv import AsyncClient, Increment, OutOfBounds, RaftkvError, Value, verify
from raftkv.testing import Sim, simulate
from raftkv.verify import history
from tests.support.scale import scaled

RESTOCK = history.Increment(b"stock", 3, max=5)
BUY = history.Increment(b"stock", -2, min=0)
GUARDED_BUY = history.Increment(b"stock", -1, if_op=">=", if_value=1)


async def send(client: AsyncClient, action: history.Increment) -> history.Result:
    conditions = [Value(action.key) >= action.if_value] if action.if_op else []
    increment = Increment(action.key, action.by, action.min, action.max)
    try:
        result = await client.txn().when(*conditions).then(increment).commit()
    except OutOfBounds:
        return history.ConditionNotMet()
    if not result.succeeded:
        return history.ConditionNotMet()
    return history.IncrementResult(version=result.results[0].version, value=result.results[0].value)


@pytest.mark.slow
def test_bounded_and_guarded_increments_are_linearizable_under_faults() -> None:
    outcomes: set[type] = set()

    @simulate(seeds=scaled(10))
    async def run(sim: Sim) -> None:
        clock = count()
        operations: list[history.Operation] = []
        finished: list[str] = []

        async def buyer(client: AsyncClient, name: str) -> None:
            for action in (RESTOCK, BUY, BUY, GUARDED_BUY, RESTOCK):
                # The operation stays unknown if the process is killed meanwhile.
                position, call = len(operations), next(clock)
                operations.append(history.Operation(name, action, call, inf, history.RecordedOutcome.UNKNOWN))
                try:
                    result = await send(client, action)
                except RaftkvError:
                    continue
                operations[position] = history.Operation(
                    name, action, call, next(clock), history.RecordedOutcome.OK, result
                )
            finished.append(name)

        for name in "abc":
            sim.process(name, buyer, name)

        @sim.eventually
        async def is_linearizable() -> None:
            assert set(finished) == set("abc")
            outcomes.update(type(operation.result) for operation in operations)
            assert verify.check(operations)

    run()
    assert outcomes >= {history.IncrementResult, history.ConditionNotMet}
