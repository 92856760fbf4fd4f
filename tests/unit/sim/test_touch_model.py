"""Tests that the simulator's model predicts touches and puts that keep a TTL, also in rare combinations."""

from itertools import count
from random import Random

import pytest
from msgspec.structs import replace

from raftkv.sim.checks.model import StoreModel
from raftkv.state_machine.commands.commands import Command, GrantLease, RaiseFeatureLevel, encode
from raftkv.state_machine.commands.operations import Delete, Operation, Put, PutKeepingTtl, Touch, Txn
from raftkv.state_machine.commands.results import RejectedResult
from tests.support.state_machine.harness import StateMachineHarness
from tests.support.state_machine.model_leases import list_model_leases


@pytest.mark.slow
@pytest.mark.parametrize("work_limit", [120, 3_000_000])
def test_model_predicts_random_transactions(work_limit: int) -> None:
    random = Random(work_limit)
    harness = StateMachineHarness(level=1)
    machine = harness.machine
    machine.work_limit = work_limit
    model = StoreModel()
    values = (b"%d" % number for number in count())

    def execute(command: Command) -> None:
        model.begin_entry(harness.time_ms, work_limit)
        result = harness.execute(encode(command))
        assert model.execute(command) == (
            replace(result, detail="") if isinstance(result, RejectedResult) else result
        )
        expected = model.summarize()
        assert machine.checksum == expected.checksum
        assert list_model_leases(machine) == expected.leases

    def draw_operation() -> Operation:
        key = b"%d" % random.randrange(6)
        ttl_ms = random.choice((100, 150, 300))
        put = Put(key, next(values))
        shared_lease_put = replace(put, lease=machine.leases.next_id - 1)
        puts = (put, replace(put, ttl_ms=ttl_ms), replace(put, ttl_ms=100), shared_lease_put)
        return random.choice(
            (*puts, PutKeepingTtl(key, put.value), Touch(key), Touch(key, ttl_ms), Delete(key))
        )

    execute(RaiseFeatureLevel(2))
    for _ in range(3_000):
        harness.time_ms += random.choices((0, 10, 300), weights=(10, 10, 1))[0]
        if random.random() < 0.05:
            execute(GrantLease(0, 200))
        execute(Txn([], [draw_operation() for _ in range(random.randint(1, 3))], []))
