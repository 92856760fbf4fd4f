"""The summary of a log, which decides what may follow, agrees with the log's entries."""

from __future__ import annotations

from dataclasses import replace

from hypothesis import given
from hypothesis import strategies as st

from raftkv.consensus.types import Index, SnapshotMeta
from raftkv.storage.recovery import RecoveredLog
from tests.support.scale import examples
from tests.support.storage.samples import entry, position

# Mostly next to the end, of a few terms: runs, overwrites, boundaries that just fit or just don't.
STEPS = st.lists(
    st.tuples(
        st.sampled_from(["put"] * 6 + ["boundary", "reopen", "settle"]), st.integers(-4, 3), st.integers(1, 3)
    ),
    max_size=40,
)


def reopened(log: RecoveredLog) -> RecoveredLog:
    """As the next start reads it."""
    again = RecoveredLog()
    again.set_start_position(log.boundary)
    assert all(again.try_append_or_replace(each) for each in log.entries)
    again.term_tracker.finalized_index = log.term_tracker.finalized_index
    return again


@examples(400)
@given(start=st.sampled_from([position(0, 0), position(5), position(5, 3)]), steps=STEPS)
def test_the_summary_agrees_with_the_entries(start: SnapshotMeta, steps: list[tuple[str, int, int]]) -> None:
    log = RecoveredLog()
    log.set_start_position(start)
    for step, distance, term in steps:
        floor = log.term_tracker.finalized_index
        last = log.term_tracker.last_position.index
        index = max(0, last + distance)
        if step == "put":
            assert log.try_append_or_replace(entry(index, term=term)) == (floor < index <= last + 1)
        elif step == "boundary":
            was_there = log.term_tracker.term_at(Index(index)) == term
            is_allowed = index > 0 and (index > floor or (index == floor and was_there))
            assert log.try_set_boundary(replace(position(index, term), time_ms=7)) == is_allowed
        elif step == "settle":
            log.term_tracker.finalize_through(Index(index))
        else:
            log = reopened(log)
        kept = [log.boundary, *(SnapshotMeta(each.index, each.term, each.time_ms) for each in log.entries)]
        assert log.term_tracker.last_position == kept[-1]
        for each in kept:
            assert (
                each.index < log.term_tracker.finalized_index
                or log.term_tracker.term_at(each.index) == each.term
            )
        assert log.term_tracker.term_at(Index(kept[-1].index + 1)) is None
