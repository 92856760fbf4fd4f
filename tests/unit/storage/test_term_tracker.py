"""Tests for the term tracker of ``RecoveredLog``, which decides which writes may follow."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.consensus.types import Index, SnapshotMeta
from raftkv.storage.recovery import RecoveredLog
from tests.support.scale import examples
from tests.support.storage.samples import make_entry, make_snapshot_meta

# Indexes near the log's end, with few terms, produce runs, overwrites, and barely valid or invalid
# boundaries.
STEPS = st.lists(
    st.tuples(
        st.sampled_from(["put"] * 6 + ["boundary", "reopen", "settle"]), st.integers(-4, 3), st.integers(1, 3)
    ),
    max_size=40,
)


def reopened(log: RecoveredLog) -> RecoveredLog:
    """Return the log as the next startup would recover it."""
    recovered = RecoveredLog()
    recovered.set_start_position(log.boundary)
    assert all(recovered.try_append_or_replace(stored) for stored in log.entries)
    recovered.term_tracker.finalized_index = log.term_tracker.finalized_index
    return recovered


@pytest.mark.slow
@examples(400)
@given(
    start=st.sampled_from([make_snapshot_meta(0, 0), make_snapshot_meta(5), make_snapshot_meta(5, 3)]),
    steps=STEPS,
)
def test_term_tracker_matches_log_entries_after_random_operations(
    start: SnapshotMeta, steps: list[tuple[str, int, int]]
) -> None:
    log = RecoveredLog()
    log.set_start_position(start)
    for step, distance, term in steps:
        floor = log.term_tracker.finalized_index
        last = log.term_tracker.last_position.index
        index = max(0, last + distance)
        if step == "put":
            assert log.try_append_or_replace(make_entry(index, term=term)) == (floor < index <= last + 1)
        elif step == "boundary":
            was_there = log.term_tracker.term_at(Index(index)) == term
            is_allowed = index > 0 and (index > floor or (index == floor and was_there))
            assert log.try_set_boundary(replace(make_snapshot_meta(index, term), time_ms=7)) == is_allowed
        elif step == "settle":
            log.term_tracker.finalize_through(Index(index))
        else:
            log = reopened(log)
        positions = [
            log.boundary,
            *(SnapshotMeta(stored.index, stored.term, stored.time_ms) for stored in log.entries),
        ]
        assert log.term_tracker.last_position == positions[-1]
        for meta in positions:
            assert (
                meta.index < log.term_tracker.finalized_index
                or log.term_tracker.term_at(meta.index) == meta.term
            )
        assert log.term_tracker.term_at(Index(positions[-1].index + 1)) is None


def test_compaction_keeps_later_terms_and_accepts_snapshot_of_last_final_entry() -> None:
    log = RecoveredLog()
    assert all(log.try_append_or_replace(make_entry(index, term=index)) for index in range(1, 5))
    log.term_tracker.finalize_through(Index(2))
    assert [log.term_tracker.term_at(Index(index)) for index in range(2, 5)] == [2, 3, 4]
    assert log.try_set_boundary(make_snapshot_meta(2, term=2))
