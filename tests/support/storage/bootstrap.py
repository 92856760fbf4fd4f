"""The state machine from which tests restore a new cluster."""

from raftkv.consensus.types import Index, SnapshotMeta, Term
from raftkv.state_machine.engine.machine import KvMachine

META = SnapshotMeta(Index(4711), Term(9), 12_345)


def make_machine(keys: int = 300) -> KvMachine:
    machine = KvMachine()
    for number in range(keys):
        machine.store.put(b"k%05d" % number, bytes(40), None)
    return machine
