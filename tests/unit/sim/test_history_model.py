"""Tests for the model against which the simulator checks reads of history."""

from types import SimpleNamespace
from typing import Any

import pytest

from raftkv.consensus import InvariantViolation
from raftkv.sim.history.model import HistoryModel, KeyVersionRecord, ObservedVersion


def test_purged_version_may_be_served_only_between_its_restore_and_the_next_purge() -> None:
    world: Any = SimpleNamespace(now_ms=0.0)
    model = HistoryModel(world)
    secret = KeyVersionRecord(1, b"secret", user="app")

    def overwrite_and_purge(revision: int) -> None:
        model.record_version(b"k", "cluster", KeyVersionRecord(revision, b"harmless", user="app"))
        world.now_ms += 1
        model.record_purge(b"k", requested_at_ms=world.now_ms)
        world.now_ms += 1

    def serve_secret() -> None:
        point = model.make_point_at_revision(secret)
        model.check_observed_version("n1", point, b"k", ObservedVersion(1, b"secret"), world.now_ms)

    model.record_version(b"k", "cluster", secret)
    overwrite_and_purge(2)
    with pytest.raises(InvariantViolation, match="purged"):
        serve_secret()
    model.record_version(b"k", "restored", KeyVersionRecord(1, b"secret", is_restored=True))
    serve_secret()
    overwrite_and_purge(3)
    with pytest.raises(InvariantViolation, match="purged"):
        serve_secret()
