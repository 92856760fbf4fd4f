"""Tests for point-in-time recovery: a restore is exact, or its error suggests a restorable time."""

import random
from collections.abc import Iterator

import pytest

from raftkv.backup import BackupError
from raftkv.backup.continuous import compaction, objects, replay
from raftkv.backup.continuous import copier as copier_module
from raftkv.backup.continuous.copier import BackupDivergedError
from raftkv.backup.continuous.replay import format_timestamp, list_restore_windows
from raftkv.consensus.log import Log
from raftkv.consensus.types import Entry, EntryKind, Index, Term
from raftkv.errors import NoQuorum
from raftkv.server.snapshots import backup as backup_module
from tests.support.backup.world import (
    HOUR_MS,
    START_MS,
    BackupWorld,
    copy_pending,
    expect_restore_error,
    parse_suggested_time_ms,
    write_segments,
)
from tests.support.state_machine.dump import get_visible_state, random_command
from tools.harness.encoded import encode_grant, encode_put, encode_tick


@pytest.fixture
def world() -> BackupWorld:
    return BackupWorld()


def test_extracted_backup_has_no_replaced_values(world: BackupWorld) -> None:
    world.home.execute(encode_put(b"k", b"secret in the snapshot"))
    copier = world.create_copier()
    for value in (b"secret in the log", b"current"):
        world.home.execute(encode_put(b"k", value))
    copy_pending(copier)
    with replay.open_backup_at(world.bucket, None, None) as (file, _):
        file.seek(0)
        content = file.read()
    assert (b"secret" in content, b"current" in content) == (False, True)


def prune_and_merge(world: BackupWorld, retain_ms: int) -> None:
    now_ms = world.now_ms
    world.bucket.delete(
        compaction.find_expired_objects(
            world.load_chain(), now_ms - retain_ms, now_ms, is_cluster_active=True
        )
    )
    assert not compaction.merge_segments(world.bucket, world.load_chain(), now_ms)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=pytest.mark.deep)])
def test_restore_to_every_retained_time_matches_recorded_state(
    world: BackupWorld, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Two copiers write to one path, fall behind and restart, while segments are merged and expire."""
    monkeypatch.setattr(backup_module, "EXCERPT_ENTRIES", 4)
    monkeypatch.setattr(objects, "CHUNK_BYTES", 700)
    monkeypatch.setattr(compaction, "_MAX_MERGED_BYTES", 2000)
    rng = random.Random(seed)
    states = {}
    copiers = [world.create_copier(every_s=3000) for _ in range(2)]
    for _ in range(200):
        world.now_ms += rng.choice([0, 5, 1000, 200_000])
        states[world.now_ms - 1] = get_visible_state(world.home)
        world.home.execute(random_command(rng))
        states[world.now_ms - 1] = get_visible_state(world.home)
        if rng.random() < 0.4:
            copy_pending(rng.choice(copiers))
        if rng.random() < 0.03:
            copiers[0] = world.create_copier(every_s=3000)
        if rng.random() < 0.05:
            prune_and_merge(world, HOUR_MS)
    copy_pending(*copiers)
    prune_and_merge(world, HOUR_MS)
    kept = [moment for moment in states if moment >= world.now_ms - HOUR_MS]
    assert 20 < len(kept) < len(states)
    for moment in kept:
        assert get_visible_state(world.restore_machines(moment)[""]) == states[moment]
    assert get_visible_state(world.restore_machines(None)[""]) == get_visible_state(world.home)
    advice = "The backup begins at"
    assert f"has nothing that old. {advice}" in expect_restore_error(world, START_MS + 10)
    assert not world.warnings


def test_restore_window_ends_before_missing_segment(world: BackupWorld) -> None:
    write_segments(world, 5)
    ((first_ms, last_ms),) = list_restore_windows(world.bucket, None)
    assert (world.value_at(first_ms), world.value_at(last_ms)) == (None, 4)
    chain = world.load_chain()
    with_writes = [segment for segment in chain.segments if segment.last_index > segment.after_index]
    world.bucket.delete([chain.segment_name(with_writes[-2])])
    ((_, last_ms),) = list_restore_windows(world.bucket, None)
    assert world.value_at(last_ms) == 2


def test_restore_has_leased_key_only_before_lease_expired(world: BackupWorld) -> None:
    copier = world.create_copier()
    world.home.execute(encode_grant(1000, 7))
    world.home.execute(encode_put(b"k", b"1", lease=7))
    world.now_ms += 2000
    world.home.execute(encode_tick())
    copy_pending(copier)
    assert [world.value_at(world.now_ms - 1000), world.value_at(None)] == [1, None]


def test_restore_to_same_time_is_identical_after_later_writes_and_segment_merges(world: BackupWorld) -> None:
    def chunks() -> list[bytes]:
        return list(filter(None, world.restore_machines(moment)[""].export()))

    moment = write_segments(world, 3)[1]
    before = chunks()
    write_segments(world, 3, apart_ms=HOUR_MS, every_s=1)
    prune_and_merge(world, 100 * HOUR_MS)
    assert chunks() == before


def test_idle_cluster_produces_few_objects_and_bounded_lag(world: BackupWorld) -> None:
    world.write(1)
    copier = world.create_copier(every_s=10)
    for _ in range(60):
        world.now_ms += 1000
        copier.copy_new_entries()
    assert (len(world.load_chain().segments), len(world.load_chain().snapshots)) == (13, 1)
    assert (copier.restorable_until_s or 0) >= world.now_ms / 1000 - copier_module.IDLE_SEGMENT_INTERVAL_S
    assert world.value_at(world.now_ms - 6000) == 1
    message = expect_restore_error(world, world.now_ms + 1)
    assert "ends before it" in message
    assert world.value_at(parse_suggested_time_ms(message)) == 1


def test_backup_is_not_restorable_until_snapshot_is_stored(
    world: BackupWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object) -> None:
        raise BackupError("no space")

    with monkeypatch.context() as broken:
        broken.setattr(copier_module, "write_snapshot", fail)
        copier = world.create_copier(copies=False)
        with pytest.raises(BackupError, match="no space"):
            copy_pending(copier)
    world.write(1)
    copy_pending(copier)
    assert copier.restorable_until_s is None
    world.write(2, after_ms=20_000)
    copy_pending(copier)
    world.write(3)
    copy_pending(copier)
    assert (copier.restorable_until_s is not None, world.value_at(None)) == (True, 3)


def test_failed_first_snapshot_is_retried(world: BackupWorld, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail() -> Iterator[None]:
        raise NoQuorum("no leader")

    copier = world.create_copier(copies=False)
    with monkeypatch.context() as broken:
        broken.setattr(world.home, "open_snapshot", fail)
        with pytest.raises(NoQuorum):
            copier.copy_new_entries()
    world.write(1)
    copy_pending(copier)
    assert world.value_at(None) == 1


def test_log_growth_triggers_early_snapshot(world: BackupWorld, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(copier_module, "EARLY_SNAPSHOT_LOG_BYTES", 0)
    write_segments(world, 12)
    assert 1 < len(world.load_chain().snapshots) < 6


def test_log_backup_that_falls_behind_compaction_warns_and_resumes_after_gap(world: BackupWorld) -> None:
    write_segments(world, 2)
    lost = world.write(2)
    world.write(3)
    world.home.log.compact(world.home.log.last_index)
    world.create_copier()
    assert "no longer has the entries after 3" in world.warnings[0]
    message = expect_restore_error(world, lost)
    assert world.value_at(parse_suggested_time_ms(message)) == 1
    assert (
        f"continues at {format_timestamp(world.load_chain().list_restore_windows()[1].since_ms)}" in message
    )
    assert world.value_at(world.load_chain().list_restore_windows()[1].since_ms) == world.value_at(None) == 3


@pytest.mark.parametrize("how", ["missing", "corrupt"])
def test_restore_past_bad_segment_fails_and_suggests_last_restorable_time(
    world: BackupWorld, how: str
) -> None:
    times = write_segments(world, 5)
    chain = world.load_chain()
    name = chain.segment_name(chain.segments[3])  # contains the write of value 2
    world.store.delete(name) if how == "missing" else world.store.put(name, b"x" * 99)
    for moment in (None, times[2], times[4]):
        message = expect_restore_error(world, moment)
        assert parse_suggested_time_ms(message) == chain.segments[2].until_ms
        assert ("are missing" if how == "missing" else f"{name} is corrupt") in message
    assert world.value_at(parse_suggested_time_ms(message)) == 1


def test_corrupt_last_segment_fails_restore_until_log_backup_restarts(world: BackupWorld) -> None:
    write_segments(world, 3)
    chain = world.load_chain()
    world.store.put(chain.segment_name(chain.segments[-1]), b"")
    assert world.value_at(parse_suggested_time_ms(expect_restore_error(world, None))) == 1
    world.create_copier()
    assert world.value_at(None) == 2


def test_restarting_log_backup_makes_latest_state_restorable_after_missing_segment(
    world: BackupWorld,
) -> None:
    write_segments(world, 3)
    chain = world.load_chain()
    world.store.delete(chain.segment_name(chain.segments[2]))
    assert world.load_chain().plan_restore(chain.segments[-1].last_index) is None
    world.create_copier()
    assert world.value_at(None) == 2


@pytest.mark.parametrize("how", ["missing", "corrupt"])
def test_restore_falls_back_to_older_snapshot_if_newest_is_unreadable(
    world: BackupWorld, how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(objects, "CHUNK_BYTES", 300)
    write_segments(world, 4, apart_ms=HOUR_MS, every_s=1)
    prune_and_merge(world, 1)
    chain = world.load_chain()
    older, newest = (chain.chunk_names(snapshot)[0] for snapshot in chain.snapshots)
    world.store.delete(newest) if how == "missing" else world.store.put(newest, b"x")
    assert world.value_at(None) == 3
    world.store.delete(older)
    assert f"{older} is missing. No earlier moment can be restored" in expect_restore_error(world, None)


def test_restore_succeeds_if_segments_are_merged_concurrently(
    world: BackupWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    def merge_first(*arguments: object) -> Iterator[bytes]:
        prune_and_merge(world, 100 * HOUR_MS)
        return objects.read_snapshot(*arguments)  # type: ignore[arg-type]

    write_segments(world, 5)
    world.now_ms += HOUR_MS
    monkeypatch.setattr(replay, "read_snapshot", merge_first)
    assert (world.value_at(None), len(world.load_chain().segments)) == (4, 1)


def test_merge_reports_corrupt_segment_and_keeps_earlier_segments(world: BackupWorld) -> None:
    times = write_segments(world, 5)
    chain = world.load_chain()
    world.store.put(name := chain.segment_name(chain.segments[3]), b"x")
    assert [
        unreadable.name
        for unreadable in compaction.merge_segments(world.bucket, chain, world.now_ms + HOUR_MS)
    ] == [name]
    assert (chain.plan_restore(chain.segments[-1].last_index), world.value_at(times[1])) == (None, 1)


def test_sole_snapshot_and_its_log_expire_only_if_cluster_is_inactive(world: BackupWorld) -> None:
    write_segments(world, 3)
    chain = world.load_chain()
    later_ms = world.now_ms + 100 * HOUR_MS
    chain.snapshot_ids_by_chunk |= {"abandoned": (9, START_MS), "on its way": (9, later_ms)}
    first = chain.segment_name(chain.segments[0])  # it is empty
    assert compaction.find_expired_objects(chain, later_ms, later_ms, is_cluster_active=True) == [
        "abandoned",
        first,
    ]
    assert compaction.find_expired_objects(chain, START_MS, START_MS, is_cluster_active=False) == []
    removed = compaction.find_expired_objects(chain, later_ms, later_ms, is_cluster_active=False)
    assert sorted(removed) == sorted(["abandoned", *world.bucket.list_object_sizes()])


@pytest.mark.parametrize("skew_ms", [-1000 * HOUR_MS, 1000 * HOUR_MS])
def test_restores_to_times_before_and_after_temporary_clock_skew_are_correct(
    world: BackupWorld, skew_ms: int
) -> None:
    before = write_segments(world, 3)
    world.home.skew_ms = skew_ms
    write_segments(world, 2)
    world.home.skew_ms = 0
    world.now_ms += 1000
    world.write(9)
    after = write_segments(world, 3)
    assert [world.value_at(time_ms) for time_ms in before + after] == [0, 1, 2] * 2


def test_log_backup_rejects_diverged_log_with_same_cluster_id(world: BackupWorld) -> None:
    write_segments(world, 1)
    world.home.log = Log([Entry(Index(at), Term(2), EntryKind.NOOP, 0, b"") for at in (1, 2, 3)])
    with pytest.raises(BackupDivergedError):
        world.create_copier()
    assert world.value_at(None) == 0


def test_restore_rejects_entries_from_later_release(world: BackupWorld) -> None:
    copier = world.create_copier()
    world.home.feature_level += 100
    world.write(1)
    copy_pending(copier)
    assert "later release" in expect_restore_error(world, None)
