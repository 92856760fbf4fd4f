"""Tests that the simulator's model expires leases like the state machine, also if very many are overdue."""

from random import Random

import pytest

from raftkv.sim.checks.model import StoreModel
from raftkv.state_machine.commands.commands import Command, GrantLease, RaiseFeatureLevel, Tick, encode
from raftkv.state_machine.commands.operations import Put
from tests.support.state_machine.harness import StateMachineHarness
from tests.support.state_machine.model_leases import list_model_leases


@pytest.mark.slow
@pytest.mark.parametrize("work_limit", [50, 400, 3_000_000])
@pytest.mark.parametrize("upgrade_step", [0, 200, None])
def test_model_predicts_each_entry_of_a_mass_expiry(upgrade_step: int | None, work_limit: int) -> None:
    random = Random(work_limit)
    harness = StateMachineHarness(level=1)
    machine = harness.machine
    machine.work_limit = work_limit
    model = StoreModel()

    def execute(command: Command) -> None:
        model.begin_entry(harness.time_ms, work_limit)
        assert model.execute(command) == harness.execute(encode(command))

    for step in range(600):
        if step == upgrade_step:
            execute(RaiseFeatureLevel(2))
        name = b"%d" % step
        ttl_ms = random.choice((100, 150, 200))
        if random.random() < 0.1:
            execute(GrantLease(0, ttl_ms))
        else:
            execute(Put(name, name, ttl_ms=ttl_ms))
        if random.random() < 0.1:
            execute(Put(b"attached " + name, b"to " + name, lease=machine.leases.next_id - 1))

    harness.time_ms = 200
    while len(machine.leases):
        execute(Tick())
        expected = model.summarize()
        assert (machine.checksum, list_model_leases(machine)) == (
            expected.checksum,
            expected.leases,
        )
