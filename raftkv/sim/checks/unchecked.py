"""No-op checkers, for simulations that test something other than the nodes' invariants."""

from collections import defaultdict

from raftkv.consensus.types import Membership
from raftkv.sim.checks.reference import ReferenceModelChecker
from raftkv.sim.checks.safety_checks import SafetyChecker
from raftkv.sim.world.world import SimWorld


def _noop(*args: object, **options: object) -> None:
    pass


class NullSafetyChecker(SafetyChecker):
    record_and_check_identity = _noop
    check_and_record_restart = _noop
    check_repair = _noop
    check_stored_commit = _noop
    check_sent_messages = _noop
    check_durability_after_log_rewrite = _noop

    def __init__(self, world: SimWorld, membership: Membership) -> None:
        super().__init__(world, expected_disks={}, committed=[], initial_membership=membership)
        # Simulated nodes look up log indexes in this list even without checks, so return 0 for any index.
        self.batch_count_at_index = defaultdict(int)  # type: ignore[assignment]


class NullReferenceModelChecker(ReferenceModelChecker):
    check_and_record_batch_results = _noop
    check_machine = _noop
    check_snapshot = _noop
