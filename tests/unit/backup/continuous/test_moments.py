"""Each moment of a continuous backup is restored exactly, or the error names one that can be."""

from __future__ import annotations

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
from tests.support.backup.world import HOUR_MS, START_MS, World, advised_ms, copy, refusal, written
from tests.support.state_machine.dump import random_command, seen
from tests.support.state_machine.encoded import encode_grant, encode_put, encode_tick


@pytest.fixture
def world() -> World:
    return World()


def keep_up(world: World, retain_ms: int) -> None:
    now_ms = world.now_ms
    world.bucket.delete(
        compaction.find_expired_objects(world.chain(), now_ms - retain_ms, now_ms, is_cluster_active=True)
    )
    assert not compaction.merge_segments(world.bucket, world.chain(), now_ms)


@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=pytest.mark.deep)])
def test_every_kept_moment_matches_a_model(world: World, seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Two copiers write to one path, fall behind and restart, while segments are merged and expire."""
    monkeypatch.setattr(backup_module, "EXCERPT_ENTRIES", 4)
    monkeypatch.setattr(objects, "CHUNK_BYTES", 700)
    monkeypatch.setattr(compaction, "_MAX_MERGED_BYTES", 2000)
    rng = random.Random(seed)
    states = {}
    copiers = [world.copier(every_s=3000) for _ in range(2)]
    for _ in range(200):
        world.now_ms += rng.choice([0, 5, 1000, 200_000])
        states[world.now_ms - 1] = seen(world.home)
        world.home.execute(random_command(rng))
        states[world.now_ms - 1] = seen(world.home)
        if rng.random() < 0.4:
            copy(rng.choice(copiers))
        if rng.random() < 0.03:
            copiers[0] = world.copier(every_s=3000)
        if rng.random() < 0.05:
            keep_up(world, HOUR_MS)
    copy(*copiers)
    keep_up(world, HOUR_MS)
    kept = [moment for moment in states if moment >= world.now_ms - HOUR_MS]
    assert 20 < len(kept) < len(states)
    for moment in kept:
        assert seen(world.restored(moment)[""]) == states[moment]
    assert seen(world.restored(None)[""]) == seen(world.home)
    advice = "The backup begins at"
    assert f"has nothing that old. {advice}" in refusal(world, START_MS + 10)
    assert not world.warnings


def test_the_listed_periods_end_at_a_missing_object(world: World) -> None:
    written(world, 5)
    ((first_ms, last_ms),) = list_restore_windows(world.bucket, None)
    assert (world.value_at(first_ms), world.value_at(last_ms)) == (None, 4)
    chain = world.chain()
    with_writes = [each for each in chain.segments if each.last_index > each.after_index]
    world.bucket.delete([chain.segment_name(with_writes[-2])])
    ((_, last_ms),) = list_restore_windows(world.bucket, None)
    assert world.value_at(last_ms) == 2


def test_leases_expire_as_they_did(world: World) -> None:
    copier = world.copier()
    world.home.execute(encode_grant(1000, 7))
    world.home.execute(encode_put(b"k", b"1", lease=7))
    world.now_ms += 2000
    world.home.execute(encode_tick())
    copy(copier)
    assert [world.value_at(world.now_ms - 1000), world.value_at(None)] == [1, None]


def test_a_moment_is_the_same_file_whatever_follows(world: World) -> None:
    def chunks() -> list[bytes]:
        return list(filter(None, world.restored(moment)[""].export()))

    moment = written(world, 3)[1]
    before = chunks()
    written(world, 3, apart_ms=HOUR_MS, every_s=1)
    keep_up(world, 100 * HOUR_MS)
    assert chunks() == before


def test_an_idle_cluster_costs_few_objects_and_has_no_lag(world: World) -> None:
    world.write(1)
    copier = world.copier(every_s=10)
    for _ in range(60):
        world.now_ms += 1000
        copier.copy_new_entries()
    assert (len(world.chain().segments), len(world.chain().snapshots)) == (13, 1)
    assert (copier.restorable_until_s or 0) >= world.now_ms / 1000 - copier_module.IDLE_SEGMENT_INTERVAL_S
    assert world.value_at(world.now_ms - 6000) == 1
    message = refusal(world, world.now_ms + 1)
    assert "ends before it" in message
    assert world.value_at(advised_ms(message)) == 1


def test_there_is_lag_until_a_snapshot_is_stored(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> None:
        raise BackupError("no space")

    with monkeypatch.context() as broken:
        broken.setattr(copier_module, "write_snapshot", fail)
        copier = world.copier(copies=False)
        with pytest.raises(BackupError, match="no space"):
            copy(copier)
    world.write(1)
    copy(copier)
    assert copier.restorable_until_s is None
    world.write(2, after_ms=20_000)
    copy(copier)
    world.write(3)
    copy(copier)
    assert (copier.restorable_until_s is not None, world.value_at(None)) == (True, 3)


def test_a_failed_first_snapshot_is_repeated(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse() -> Iterator[None]:
        raise NoQuorum("no leader")

    copier = world.copier(copies=False)
    with monkeypatch.context() as broken:
        broken.setattr(world.home, "open_snapshot", refuse)
        with pytest.raises(NoQuorum):
            copier.copy_new_entries()
    world.write(1)
    copy(copier)
    assert world.value_at(None) == 1


def test_much_log_brings_a_snapshot_early(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(copier_module, "EARLY_SNAPSHOT_LOG_BYTES", 0)
    written(world, 12)
    assert 1 < len(world.chain().snapshots) < 6


def test_a_copier_that_is_too_far_behind_leaves_a_gap_and_says_so(world: World) -> None:
    written(world, 2)
    lost = world.write(2)
    world.write(3)
    world.home.log.compact(world.home.log.last_index)
    world.copier()
    assert "no longer has the entries after 3" in world.warnings[0]
    message = refusal(world, lost)
    assert world.value_at(advised_ms(message)) == 1
    assert f"continues at {format_timestamp(world.chain().list_restore_windows()[1].since_ms)}" in message
    assert world.value_at(world.chain().list_restore_windows()[1].since_ms) == world.value_at(None) == 3


@pytest.mark.parametrize("how", ["missing", "corrupt"])
def test_a_bad_segment_names_the_last_moment(world: World, how: str) -> None:
    times = written(world, 5)
    chain = world.chain()
    name = chain.segment_name(chain.segments[3])  # of the value 2
    world.store.delete(name) if how == "missing" else world.store.put(name, b"x" * 99)
    for moment in (None, times[2], times[4]):
        message = refusal(world, moment)
        assert advised_ms(message) == chain.segments[2].until_ms
        assert ("are missing" if how == "missing" else f"{name} is corrupt") in message
    assert world.value_at(advised_ms(message)) == 1


def test_a_damaged_end_is_reported_and_copied_again(world: World) -> None:
    written(world, 3)
    chain = world.chain()
    world.store.put(chain.segment_name(chain.segments[-1]), b"")
    assert world.value_at(advised_ms(refusal(world, None))) == 1
    world.copier()
    assert world.value_at(None) == 2


def test_a_copier_begins_anew_after_a_missing_object(world: World) -> None:
    written(world, 3)
    chain = world.chain()
    world.store.delete(chain.segment_name(chain.segments[2]))
    assert world.chain().plan_restore(chain.segments[-1].last_index) is None
    world.copier()
    assert world.value_at(None) == 2


@pytest.mark.parametrize("how", ["missing", "corrupt"])
def test_an_older_snapshot_replaces_a_bad_one(
    world: World, how: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(objects, "CHUNK_BYTES", 300)
    written(world, 4, apart_ms=HOUR_MS, every_s=1)
    keep_up(world, 1)
    chain = world.chain()
    older, newest = (chain.chunk_names(each)[0] for each in chain.snapshots)
    world.store.delete(newest) if how == "missing" else world.store.put(newest, b"x")
    assert world.value_at(None) == 3
    world.store.delete(older)
    assert f"{older} is missing. No earlier moment can be restored" in refusal(world, None)


def test_segments_may_be_merged_during_a_restore(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    def merge_first(*arguments: object) -> Iterator[bytes]:
        keep_up(world, 100 * HOUR_MS)
        return objects.read_snapshot(*arguments)  # type: ignore[arg-type]

    written(world, 5)
    world.now_ms += HOUR_MS
    monkeypatch.setattr(replay, "read_snapshot", merge_first)
    assert (world.value_at(None), len(world.chain().segments)) == (4, 1)


def test_upkeep_reports_damage_and_keeps_the_rest(world: World) -> None:
    times = written(world, 5)
    chain = world.chain()
    world.store.put(name := chain.segment_name(chain.segments[3]), b"x")
    assert [each.name for each in compaction.merge_segments(world.bucket, chain, world.now_ms + HOUR_MS)] == [
        name
    ]
    assert (chain.plan_restore(chain.segments[-1].last_index), world.value_at(times[1])) == (None, 1)


def test_what_expires_without_a_later_snapshot(world: World) -> None:
    written(world, 3)
    chain = world.chain()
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
def test_a_wrong_clock_spoils_no_other_moments(world: World, skew_ms: int) -> None:
    before = written(world, 3)
    world.home.skew_ms = skew_ms
    written(world, 2)
    world.home.skew_ms = 0
    world.now_ms += 1000
    world.write(9)
    after = written(world, 3)
    assert [world.value_at(each) for each in before + after] == [0, 1, 2] * 2


def test_another_log_with_the_same_id_is_refused(world: World) -> None:
    written(world, 1)
    world.home.log = Log([Entry(Index(at), Term(2), EntryKind.NOOP, 0, b"") for at in (1, 2, 3)])
    with pytest.raises(BackupDivergedError):
        world.copier()
    assert world.value_at(None) == 0


def test_entries_of_a_later_release_are_not_applied(world: World) -> None:
    copier = world.copier()
    world.home.feature_level += 100
    world.write(1)
    copy(copier)
    assert "later release" in refusal(world, None)
