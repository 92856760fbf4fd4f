"""No-op checkers, for simulations that test something other than the nodes' invariants."""

from __future__ import annotations

from collections import defaultdict

from raftkv.consensus.types import Membership
from raftkv.sim.checks.reference import ReferenceChecker
from raftkv.sim.checks.safety_checks import SafetyChecker
from raftkv.sim.world.world import SimWorld


def _noop(*args: object, **options: object) -> None:
    pass


class NullSafetyChecker(SafetyChecker):
    record_and_check_identity = check_restart = check_repair = check_sent_messages = on_entries_replaced = (
        _noop
    )

    def __init__(self, world: SimWorld, membership: Membership) -> None:
        super().__init__(world, durable_states={}, committed=[], initial_membership=membership)
        # Stands in for a list by log index, so that looking up any index yields 0.
        self.batch_count_at_index = defaultdict(int)  # type: ignore[assignment]


class NullReferenceChecker(ReferenceChecker):
    check_batch_results = check_machine = check_snapshot = _noop
