"""Tests for ``Timeline``: history time is derived from the log, and stays monotonic across clock rewinds."""

from random import Random

import pytest

from raftkv.state_machine.commands.commands import Compact, PurgeKeyHistory, Tick, encode
from raftkv.state_machine.commands.operations import Put
from raftkv.state_machine.engine.restore import convert_for_new_cluster
from raftkv.state_machine.engine.timeline import MAX_REWINDS, ClockRewind, Timeline
from tests.support.state_machine.harness import StateMachineHarness, copy_via_snapshot, export_chunks

START = 1_800_000_000_000
YEAR = 365 * 86_400_000


class Clocks:
    """A timeline with a wall clock that is ``error_ms`` ahead. ``true_ms`` is the real elapsed time."""

    def __init__(self, error_ms: int = 0) -> None:
        self.timeline = Timeline()
        self.true_ms = 0
        self.error_ms = error_ms

    @property
    def wall_ms(self) -> int:
        return START + self.true_ms + self.error_ms

    def run(self, seconds: int) -> int:
        """Apply one batch per second, and return the last batch's history time."""
        for _ in range(seconds):
            self.true_ms += 1000
            self.timeline.advance(self.wall_ms, self.true_ms)
        return self.timeline.last_entry_history_ms

    def age(self, age_ms: int) -> tuple[int, int]:
        return self.timeline.resolve_wall_time(
            self.wall_ms - age_ms, self.wall_ms, self.true_ms, is_relative=True
        )

    def time(self, wall_ms: int) -> tuple[int, int]:
        return self.timeline.resolve_wall_time(wall_ms, self.wall_ms, self.true_ms, is_relative=False)


def test_isolated_old_timestamp_is_not_recorded_as_clock_rewind() -> None:
    timeline = Timeline()
    for stamp_ms, cluster_ms, expected_ms in [
        (START, 1, START),
        (START - 50, 2, START),
        (0, 3, START),
        (START - 60_000, 502, START + 500),
        (START + 20_000, 20_002, START + 20_000),
        (START - 60_000, 20_003, START + 20_001),
    ]:
        timeline.advance(stamp_ms, cluster_ms)
        assert (timeline.last_entry_history_ms, timeline.rewinds) == (expected_ms, ())
    assert timeline.needs_timestamped_entry(START + 20_001, 20_003)


@pytest.mark.parametrize("seconds_since", [1, 3, 4, 60])
@pytest.mark.parametrize("step_ms", [3_000, 30_000, YEAR])
def test_relative_time_resolves_exactly_across_clock_rewind(step_ms: int, seconds_since: int) -> None:
    clocks = Clocks(step_ms)
    then_ms = clocks.run(5)
    clocks.run(5)
    clocks.error_ms = 0
    now_ms = clocks.run(seconds_since)
    assert clocks.age((5 + seconds_since) * 1000) == (then_ms, then_ms)
    assert clocks.timeline.to_wall_ms(then_ms) == START + 5000 + step_ms
    assert (clocks.timeline.to_wall_ms(now_ms) == clocks.wall_ms) == (seconds_since > 3)


def test_wall_time_made_ambiguous_by_clock_rewind_resolves_to_range() -> None:
    clocks = Clocks(30_000)
    then_ms = clocks.run(40)
    clocks.run(5)
    clocks.error_ms = 0
    now_ms = clocks.run(90)
    assert clocks.time(START + 40_000) == (then_ms - 30_000, then_ms)
    assert clocks.time(START + 70_000) == (then_ms, then_ms + 30_000)
    assert clocks.time(clocks.wall_ms) == (now_ms, now_ms)


def test_past_and_current_times_still_resolve_after_clock_was_briefly_one_year_ahead() -> None:
    clocks = Clocks()
    before_ms = clocks.run(5)
    clocks.run(5)
    clocks.error_ms = YEAR
    clocks.run(5)
    clocks.error_ms = 0
    now_ms = clocks.run(20)
    assert clocks.time(clocks.wall_ms) == (now_ms, now_ms)
    assert clocks.time(START + 5000)[0] == clocks.age(30_000)[0] == before_ms


def test_idle_timeline_requests_two_timestamped_entries_to_confirm_clock_rewind() -> None:
    clocks = Clocks(30_000)
    stamped = []
    clocks.run(1)
    clocks.error_ms = 0
    for _ in range(60):
        clocks.true_ms += 1000
        if clocks.timeline.needs_timestamped_entry(clocks.wall_ms, clocks.true_ms):
            clocks.timeline.advance(clocks.wall_ms, clocks.true_ms)
            stamped.append(clocks.true_ms)
    assert stamped == [2000, 5000]
    assert clocks.timeline.rewinds == (ClockRewind(START + 35_000, 30_000, START + 31_000),)


def test_recorded_clock_rewinds_are_capped_and_survive_snapshot_restore() -> None:
    random = Random(1)
    clocks = Clocks()
    node = StateMachineHarness()
    times = []
    for _ in range(4 * MAX_REWINDS):
        clocks.error_ms += random.choice((-60_000, -5_000, 9_000))
        times.append(clocks.run(12))
        assert clocks.timeline.to_wall_ms(times[-1]) == clocks.wall_ms
    assert (times, len(clocks.timeline.rewinds)) == (sorted(times), MAX_REWINDS)
    node.machine.timeline = clocks.timeline
    for command in (Put(b"k", b"1"), Compact(1), PurgeKeyHistory(b"k")):
        node.execute(encode(command))
    assert copy_via_snapshot(node.machine).timeline == clocks.timeline
    assert (clocks.timeline.compacted_revision, clocks.timeline.purged_revision) == (1, 2)


def test_history_of_restored_cluster_starts_at_first_timestamped_entry(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    old = StateMachineHarness()
    new = StateMachineHarness()
    monkeypatch.setattr(old.machine, "wall_clock", lambda: START + YEAR)
    old.execute(encode(Put(b"k", b"1")))
    restore = new.machine.create_restorer()
    for chunk in convert_for_new_cluster(export_chunks(old.machine), 1000):
        restore.feed(chunk)
    restore.finish()
    new.machine.wall_clock = lambda: START
    timeline = new.machine.timeline
    assert (
        timeline.start_after_revision,
        timeline.covers_time(START),
        timeline.needs_timestamped_entry(START, 0),
    ) == (
        1000,
        False,
        True,
    )
    new.execute(encode(Tick()))
    assert (
        timeline.covers_time(START - 1),
        timeline.covers_time(START),
        timeline.needs_timestamped_entry(START, 0),
    ) == (
        False,
        True,
        False,
    )
