"""Times for tests of schedules on the virtual clock, in seconds since the test began."""

from raftkv.state_machine.engine.restore import choose_unused_revision
from tests.support.api.node import EPOCH_MS, RestNode

# The virtual clock starts at this time.
LOOP_START_S = 1000
EPOCH_S = EPOCH_MS / 1000 + LOOP_START_S


def mark_restored(node: RestNode, *, at_s: float = 0, revision: int = 0) -> None:
    store = node.service.machine.store
    store.revision = revision or choose_unused_revision(store.revision, EPOCH_S + at_s)
    store.restored_revision = store.revision
