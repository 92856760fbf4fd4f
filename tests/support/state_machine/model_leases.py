"""A state machine's leases in the form of the simulator's model."""

from raftkv.sim.checks.model import ModelLease
from raftkv.state_machine.engine.machine import KvMachine


def list_model_leases(machine: KvMachine) -> dict[int, ModelLease]:
    return {
        lease_id: ModelLease(*(getattr(lease, name) for name in ModelLease._fields))
        for lease_id, lease in machine.leases.iter_snapshot()
    }
