"""Tests for continuous backup maintenance: lost objects, scrubbing, retention and full buckets."""

import errno
import os
import time
from math import inf
from typing import Any

import pytest
from obstore.exceptions import PermissionDeniedError
from obstore.store import MemoryStore

from raftkv.backup.continuous import objects
from raftkv.backup.continuous.bucket import BackupBucket
from raftkv.backup.continuous.maintenance import MAINTENANCE_INTERVAL_S, BackupMaintenance
from raftkv.backup.continuous.metrics import BackupMetrics
from raftkv.backup.continuous.retention import RetentionPeriodTracker
from raftkv.backup.continuous.warning_throttle import WarningThrottle
from raftkv.backup.errors import DestinationFull
from tests.support.backup.world import (
    HOME_ID,
    HOUR_MS,
    BackupWorld,
    copy_pending,
    expect_restore_error,
    write_segments,
)

DAY_S = 86_400


class SmallStore(MemoryStore):
    max_objects = inf
    archived = frozenset[str]()

    def get(self, path: str, **options: Any) -> Any:
        if path in self.archived:
            raise PermissionDeniedError("403 Forbidden: <Error><Code>InvalidObjectState</Code></Error>")
        return super().get(path, **options)

    def put(self, path: str, file: Any, **options: Any) -> Any:
        if len(self.list_with_delimiter()["objects"]) >= self.max_objects:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return super().put(path, file, **options)


class MaintainedBackup(BackupWorld):
    """A backup with a copier and maintenance. ``ahead_ms`` is the backup host's clock skew."""

    def __init__(self) -> None:
        super().__init__()
        self.store = self.small = SmallStore()
        self.bucket = BackupBucket("there", self.store)
        self.metrics = BackupMetrics()
        self.ahead_ms = 0
        self.messages: list[str] = []

    def start(self, retain_s: float | None = 1e6, *, copies: bool = True) -> None:
        retention = RetentionPeriodTracker(self.bucket, self.messages.append, self.warnings.append)
        retention.initialize(retain_s)
        self.running = self.create_copier(copies=copies)
        self.maintenance = BackupMaintenance(
            self.bucket,
            lambda: {HOME_ID: self.running},
            self.metrics,
            retention=retention,
            warn=self.warnings.append,
            clock=lambda: self.now_ms / 1000,
        )

    def keep(self, rounds: int = 1) -> None:
        for _ in range(rounds):
            self.now_ms += int(MAINTENANCE_INTERVAL_S * 1000)
            self.maintenance.refresh_listing_if_due()
            self.maintenance.prune_and_merge()
            self.maintenance.scrub_objects()

    def count(self, name: str) -> float:
        return self.metrics.registry.get_sample_value(f"raftkv_backup_{name}_total") or 0

    def spoil(self, name: str, how: str) -> None:
        if how == "archived":
            self.small.archived |= {name}
        elif how == "missing":
            self.store.delete(name)
        else:
            self.store.put(name, b"x")


@pytest.fixture
def world(monkeypatch: pytest.MonkeyPatch) -> MaintainedBackup:
    world = MaintainedBackup()
    monkeypatch.setattr(time, "time", lambda: (world.now_ms + world.ahead_ms) / 1000)
    monkeypatch.setattr(objects, "CHUNK_BYTES", 300)
    return world


@pytest.mark.mostly_slow
@pytest.mark.parametrize("how", ["missing", "corrupt", "archived"])
@pytest.mark.parametrize("what", ["segment", "first piece", "last piece"])
def test_lost_object_shortens_restore_window_until_new_snapshot_is_taken(
    world: MaintainedBackup, what: str, how: str
) -> None:
    times = write_segments(world, 5)
    world.start()
    world.keep()
    chain = world.load_chain()
    first, *_, last = chain.chunk_names(chain.snapshots[0])
    name = {"segment": chain.segment_name(chain.segments[3]), "first piece": first, "last piece": last}[what]
    world.spoil(name, how)
    world.keep(4)
    assert sum(f"{name} is {how}" in warning for warning in world.warnings) == 1
    assert world.count("losses")
    if what == "segment":
        assert times[1] <= (world.running.restorable_until_s or 0) * 1000 < times[2]
    else:
        assert world.running.restorable_until_s is None

    copy_pending(world.running)
    written_ms = world.write(9)
    copy_pending(world.running)
    world.warnings.clear()
    world.keep(4)
    assert (world.running.restorable_until_s or 0) >= written_ms / 1000
    assert (world.value_at(None), world.warnings) == (9, [])


@pytest.mark.mostly_slow
@pytest.mark.parametrize("suffixes", [(".snap", ".part"), (".log",), (".snap", ".part", ".log")])
def test_archived_objects_expire_like_others_and_restore_once_retrieved(
    world: MaintainedBackup, suffixes: tuple[str, ...]
) -> None:
    times = write_segments(world, 6, apart_ms=24 * HOUR_MS, every_s=1)
    unexpired_snapshots = world.load_chain().snapshots[1:]
    old_names = world.bucket.list_object_sizes().keys()
    world.small.archived = frozenset(name for name in old_names if name.endswith(suffixes))
    world.start(retain_s=3.5 * DAY_S)
    for _ in range(5):
        world.keep()
        copy_pending(world.running)
    assert any("is archived" in warning for warning in world.warnings)
    assert not any("corrupt" in warning or "missing" in warning for warning in world.warnings)
    assert world.count("losses")
    assert world.value_at(None) == 5
    assert "is archived (retrieve it" in expect_restore_error(world, times[2])

    world.small.archived = frozenset()
    assert world.value_at(times[2] - HOUR_MS) == 1
    assert world.load_chain().snapshots[: len(unexpired_snapshots)] == unexpired_snapshots
    assert [world.value_at(time_ms) for time_ms in times[2:]] == [2, 3, 4, 5]
    assert world.load_chain().list_restore_windows()[0].since_ms > times[0], "what has expired is deleted"


def test_segments_around_archived_one_are_merged(world: MaintainedBackup) -> None:
    times = write_segments(world, 9)
    chain = world.load_chain()
    world.spoil(chain.segment_name(chain.segments[4]), "archived")
    world.now_ms += HOUR_MS
    world.start()
    world.keep(2)
    assert (
        len([segment for segment in world.load_chain().segments if segment.until_ms < times[0] + HOUR_MS])
        == 3
    )
    assert not any("corrupt" in warning for warning in world.warnings)
    world.small.archived = frozenset()
    assert [world.value_at(time_ms) for time_ms in times] == list(range(9))


def test_emptied_bucket_is_counted_as_loss_and_gets_new_snapshot(world: MaintainedBackup) -> None:
    write_segments(world, 2)
    world.start()
    world.bucket.delete(list(world.bucket.list_object_sizes()))
    world.keep()
    assert (world.running.restorable_until_s, world.count("losses")) == (None, 1)
    copy_pending(world.running)
    assert world.value_at(None) == 1


def test_lost_old_segment_is_reported_but_backup_stays_restorable(world: MaintainedBackup) -> None:
    write_segments(world, 4, apart_ms=HOUR_MS, every_s=1)
    world.start()
    world.keep()
    chain = world.load_chain()
    world.store.delete(
        name := chain.segment_name(next(segment for segment in chain.segments if segment.last_index == 3))
    )
    world.keep()
    assert [name in warning for warning in world.warnings] == [True]
    assert world.running.is_restorable


def test_objects_pruned_by_second_process_are_not_reported_lost(world: MaintainedBackup) -> None:
    write_segments(world, 4, apart_ms=HOUR_MS, every_s=1)
    write_segments(world, 4)
    world.now_ms += HOUR_MS
    world.start(retain_s=7200)
    first = world.maintenance
    before = world.bucket.list_object_sizes()
    first.refresh_listing_if_due()
    world.start(retain_s=7200)
    world.keep()
    first.scrub_objects()
    first.refresh_listing_if_due(force=True)
    assert before.keys() - world.bucket.list_object_sizes().keys()
    assert not world.warnings


def test_scrubbing_is_rate_limited(world: MaintainedBackup, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("raftkv.backup.continuous.maintenance._MAX_SCRUB_BYTES_PER_S", 20)
    write_segments(world, 10)
    world.start()
    world.keep(2)
    assert (
        0
        < world.count("read_back_bytes")
        < 2 * MAINTENANCE_INTERVAL_S * 20 + max(world.bucket.list_object_sizes().values())
    )


@pytest.mark.parametrize("wrong", ["follower", "cluster"])
def test_single_fast_clock_does_not_expire_backups_early(world: MaintainedBackup, wrong: str) -> None:
    times = write_segments(world, 6, apart_ms=HOUR_MS, every_s=1)
    if wrong == "cluster":
        world.now_ms += 1
        world.home.skew_ms = 1000 * HOUR_MS
    world.start(retain_s=3.5 * 3600)
    world.ahead_ms = 1000 * HOUR_MS * (wrong == "follower")
    world.keep()
    assert [world.value_at(time_ms) for time_ms in times[2:]] == [2, 3, 4, 5]
    assert world.load_chain().list_restore_windows()[0].since_ms > times[0], "what has expired is deleted"


def test_jump_of_all_clocks_expires_old_backups_but_keeps_newest_state(world: MaintainedBackup) -> None:
    times = write_segments(world, 6, apart_ms=HOUR_MS, every_s=1)
    world.home.skew_ms = 1000 * HOUR_MS
    world.ahead_ms = 1000 * HOUR_MS
    world.start(retain_s=10 * 3600)
    world.keep()
    assert world.load_chain().list_restore_windows()[0].since_ms > times[2]
    assert len(world.load_chain().snapshots) == 2
    assert world.value_at(None) == 5


@pytest.mark.parametrize("is_newest_damaged", [False, True])
def test_pruning_full_bucket_keeps_newest_readable_snapshot(
    world: MaintainedBackup, is_newest_damaged: bool
) -> None:
    write_segments(world, 4, apart_ms=HOUR_MS, every_s=1)
    world.now_ms += 10_000
    world.start(retain_s=10 * 3600)
    world.bucket.try_claim_ownership(HOME_ID)
    chain = world.load_chain()
    if is_newest_damaged:
        world.spoil(chain.chunk_names(chain.snapshots[-1])[0], "corrupt")
    world.small.max_objects = len(world.bucket.list_object_sizes())
    world.write(9)
    with pytest.raises(DestinationFull, match="there is full"):
        world.running.copy_new_entries()
    assert world.bucket.try_claim_ownership(HOME_ID), "the command can start"

    world.maintenance.is_bucket_full = True
    world.maintenance.refresh_listing_if_due()
    world.maintenance.prune_and_merge()
    assert world.load_chain().snapshots == chain.snapshots, "nothing has expired yet"
    world.now_ms += 20 * HOUR_MS
    world.maintenance.is_bucket_full = True
    world.keep()
    assert world.load_chain().snapshots == [chain.snapshots[-2 if is_newest_damaged else -1]]
    assert world.value_at(None) == 3
    copy_pending(world.running)
    assert world.value_at(None) == 9


def test_full_bucket_without_intact_snapshot_is_pruned_to_fit_new_snapshot(world: MaintainedBackup) -> None:
    write_segments(world, 20)
    world.start(retain_s=1)
    world.small.max_objects = len(world.bucket.list_object_sizes())
    world.spoil(next(iter(world.load_chain().snapshot_ids_by_chunk)), "missing")
    world.maintenance.is_bucket_full = True
    world.keep()
    copy_pending(world.running)
    assert world.value_at(None) == 19


def test_full_bucket_keeps_log_segments_while_snapshot_is_in_progress(
    world: MaintainedBackup, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_segments(world, 5)
    world.start(retain_s=1)
    world.spoil(next(iter(world.load_chain().snapshot_ids_by_chunk)), "missing")
    before = world.load_chain().segments
    monkeypatch.setattr(type(world.running), "is_taking_snapshot", True)
    world.maintenance.is_bucket_full = True
    world.keep()
    assert world.load_chain().segments == before


def test_unrelated_file_in_bucket_causes_no_warning(world: MaintainedBackup) -> None:
    world.start()
    world.store.put("notes.txt", b"x")
    world.keep(2)
    assert not world.warnings


def test_failed_snapshot_leaves_no_chunks(world: MaintainedBackup) -> None:
    world.small.max_objects = 1
    with pytest.raises(DestinationFull):
        world.create_copier()
    assert not world.load_chain().snapshot_ids_by_chunk


def test_warning_throttle_suppresses_only_recent_repeats_of_same_cause() -> None:
    shown = list[str]()
    now_s = 0.0
    throttle = WarningThrottle(shown.append, lambda: now_s)
    for text in ("a-1.log: refused", "a-2.log: refused", "another cluster"):
        throttle.warn("g1", text)
    throttle.warn("g2", "a-3.log: refused")
    throttle.reset_topic("g1")
    throttle.warn("g1", "a-4.log: refused")
    now_s += 60
    throttle.warn("g1", "a-5.log: refused")
    assert [message[:3] for message in shown] == ["a-1", "ano", "a-3", "a-4", "a-5"]


@pytest.mark.parametrize(("retain_s", "days"), [(None, 7), (9 * DAY_S, 9)])
def test_restart_uses_stored_retention(world: MaintainedBackup, retain_s: int | None, days: int) -> None:
    world.start(retain_s)
    times = write_segments(world, 14, apart_ms=24 * HOUR_MS, every_s=1)
    world.start(None)
    world.keep()
    assert f"{days} days (stored with the backup)" in world.messages[-1]
    assert times[0] < world.load_chain().list_restore_windows()[0].since_ms < times[-days]


@pytest.mark.parametrize("is_full", [False, True])
def test_existing_backup_without_stored_retention_warns_and_keeps_oldest_state(
    world: MaintainedBackup, is_full: bool
) -> None:
    times = write_segments(world, 5, apart_ms=1000 * HOUR_MS, every_s=1)
    for _ in range(2):
        world.start(None)
        world.maintenance.is_bucket_full = is_full
        world.keep()
        assert "no stored retention" in world.warnings.pop()
    assert world.value_at(times[0]) == 0


def test_running_backup_process_adopts_retention_period_stored_by_another_process(
    world: MaintainedBackup,
) -> None:
    times = write_segments(world, 5, apart_ms=HOUR_MS, every_s=1)
    world.start(180)
    first = world.maintenance
    world.start(DAY_S)
    assert "1 day (--retain, previously 3 minutes)" in world.messages[-1]
    first.refresh_listing_if_due()
    first.prune_and_merge()
    assert world.value_at(times[0]) == 0
    assert [name for name in world.bucket.list_object_sizes() if "retention" in name] == [
        "retention-2-86400000.raftkv"
    ]


def test_shorter_retention_frees_full_bucket_and_is_then_stored(world: MaintainedBackup) -> None:
    world.start(DAY_S)
    write_segments(world, 5, apart_ms=HOUR_MS, every_s=1)
    world.small.max_objects = len(world.bucket.list_object_sizes())
    world.start(60, copies=False)
    assert "isn't stored yet" in world.warnings[-1]
    world.keep()
    world.start(None)
    assert "1 minute (stored" in world.messages[-1]


def test_retention_is_stored_again_in_emptied_bucket(world: MaintainedBackup) -> None:
    world.start(DAY_S)
    world.bucket.delete(list(world.bucket.list_object_sizes()))
    world.keep()
    world.start(None)
    assert "1 day (stored" in world.messages[-1]
