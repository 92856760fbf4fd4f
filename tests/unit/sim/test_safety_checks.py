"""Tests for the simulator's safety checks of leadership transfer and log compaction.

The checks evaluate a node by what it could know, not by the cluster's current state.
"""

import pytest

from raftkv.consensus.messages import Envelope, TimeoutNow
from raftkv.consensus.types import (
    Entry,
    EntryKind,
    HardState,
    Index,
    InvariantViolation,
    NodeId,
    SnapshotMeta,
    StorageWrite,
    Term,
)
from raftkv.sim.checks.safety_checks import check_transfer_target
from raftkv.sim.world.durable import ExpectedDiskState

TIMEOUT_NOW = Envelope(NodeId("n1"), NodeId("n2"), Term(1), TimeoutNow())
LAST = SnapshotMeta(Index(2), Term(1), 0)


def disk(term: int, *entry_terms: int) -> ExpectedDiskState:
    """Return a disk state with current term ``term``, and entries with ``entry_terms`` from index 1."""
    entries = [
        Entry(Index(index), Term(entry_term), EntryKind.NOOP, 0, b"")
        for index, entry_term in enumerate(entry_terms, start=1)
    ]
    return ExpectedDiskState([], HardState(Term(term), None), entries)


def test_leadership_transfer_check_fails_if_target_lacks_last_entry() -> None:
    check_transfer_target(TIMEOUT_NOW, LAST, disk(1, 1, 1))
    with pytest.raises(InvariantViolation, match="n2 is the target, but lacks entry 2"):
        check_transfer_target(TIMEOUT_NOW, LAST, disk(1, 1))


def test_leadership_transfer_check_allows_target_whose_log_was_overwritten_in_later_term() -> None:
    """Seed 90251 of the simulator's first driver: the leader of term 3 had replaced the entry meanwhile."""
    check_transfer_target(TIMEOUT_NOW, LAST, disk(3, 1, 3))


def test_compaction_check_allows_durable_snapshot_whose_install_is_still_queued() -> None:
    """Seed 200443: the disk was full when the log was to begin after a snapshot just received."""
    node = disk(1, *[1] * 40)
    node.record_snapshot(SnapshotMeta(Index(24), Term(1), 0))
    installed = SnapshotMeta(Index(40), Term(1), 0)
    begins_after = [StorageWrite(None, (), installed)]
    with pytest.raises(InvariantViolation, match="but needed from 24"):  # it isn't durable
        node.record_log_compaction(installed.index, queued_writes=begins_after)
    node.record_snapshot(installed)
    with pytest.raises(InvariantViolation, match="but needed from 24"):  # it wasn't installed
        node.record_log_compaction(installed.index)
    node.record_log_compaction(installed.index, queued_writes=begins_after)
