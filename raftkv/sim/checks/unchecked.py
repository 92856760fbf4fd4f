"""Checks that accept everything, for runs that test something other than the nodes' invariants."""

from __future__ import annotations

from collections import defaultdict

from raftkv.consensus.types import Membership
from raftkv.sim.checks.checks import Checks
from raftkv.sim.checks.reference import Reference
from raftkv.sim.world.world import World


def _nothing(*args: object, **options: object) -> None:
    pass


class NoChecks(Checks):
    admitted = restarted = repaired = messages_sent = entries_replaced = _nothing

    def __init__(self, world: World, membership: Membership) -> None:
        super().__init__(world, {}, [], membership)
        self.batches = defaultdict(int)  # type: ignore[assignment]


class NoReference(Reference):
    applied = check_machine = check_snapshot = _nothing
