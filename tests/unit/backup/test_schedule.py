"""Tests for scheduled backups: file names, due times, retries and rotation."""

from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from raftkv.backup import BackupError, schedule
from raftkv.backup.schedule import (
    next_backup_path,
    rotate_backups,
    run_backup_schedule,
    seconds_until_next_backup,
)
from raftkv.consensus.types import Index, SnapshotMeta
from raftkv.storage.segment import OwningNode
from raftkv.storage.snapshot import SnapshotEncoder
from tests.support.api.node import BACKUP_META, OWNER
from tests.support.backup.files import write_tar_backup

NOON = datetime(2026, 3, 1, 12, tzinfo=UTC)
HOUR_S = 3600.0


class Stopped(Exception):
    """Ends ``run_backup_schedule``, which otherwise never returns."""


class FakeClock:
    """A clock whose ``sleep`` only advances the time, and raises ``Stopped`` at ``end``."""

    def __init__(self, end: datetime) -> None:
        self.now = NOON
        self.end = end

    def sleep(self, duration_s: float) -> None:
        self.now += timedelta(seconds=duration_s)
        if self.now >= self.end:
            raise Stopped


def repeat_until_stopped(save: Callable[[Path], None], directory: Path, keep: int) -> list[str]:
    """Back up every hour. Returns the messages and the warnings."""
    messages: list[str] = []
    with pytest.raises(Stopped):
        run_backup_schedule(
            save,
            directory,
            HOUR_S,
            keep,
            exit_if_signaled=lambda: None,
            inform=messages.append,
            warn=messages.append,
        )
    return messages


def snapshot(cluster: str, index: int = 7) -> bytes:
    """Return an empty snapshot of the cluster whose id is the digit ``cluster``, repeated."""
    owner = OwningNode(cluster_id=cluster * 16, node_id=OWNER.node_id)
    encoder = SnapshotEncoder(owner, SnapshotMeta(Index(index), BACKUP_META.term, 0))
    return encoder.encode_header(b"") + encoder.encode_trailer()


def add_backup(directory: Path, data: bytes | dict[str, bytes]) -> Path:
    """Write the next backup in ``directory``: a single snapshot, or one per group."""
    path = next_backup_path(directory, NOON)
    path.write_bytes(data if isinstance(data, bytes) else write_tar_backup(directory, **data).read_bytes())
    return path


def test_backup_names_keep_increasing_if_clock_is_set_back(tmp_path: Path) -> None:
    first = next_backup_path(tmp_path, NOON)
    assert first.name == "raftkv-20260301T120000Z.snap"
    first.touch()
    assert next_backup_path(tmp_path, NOON - timedelta(days=3)).name == "raftkv-20260301T120001Z.snap"


def test_next_backup_is_due_one_interval_after_newest(tmp_path: Path) -> None:
    assert seconds_until_next_backup(tmp_path, NOON, HOUR_S) == 0
    next_backup_path(tmp_path, NOON).touch()
    for passed_s, due_s in ((0, 3600), (600, 3000), (3600, 0), (10_000, 0), (-86_400, 3600)):
        assert seconds_until_next_backup(tmp_path, NOON + timedelta(seconds=passed_s), HOUR_S) == due_s


def test_rotation_deletes_oldest_backups_and_ignores_other_files(tmp_path: Path) -> None:
    others = {"raftkv-monday.snap", "raftkv-20200101T000000Z.snap.tmp", "a.snap", ".lock"}
    for name in others:
        (tmp_path / name).write_bytes(snapshot("a"))
    paths = [add_backup(tmp_path, snapshot("a")) for _ in range(5)]
    for keep, left in ((None, paths), (6, paths), (2, paths[-2:]), (1, paths[-1:])):
        rotate_backups(tmp_path, paths[-1], keep, pytest.fail)
        assert {path.name for path in tmp_path.iterdir()} == others | {path.name for path in left}


def test_rotation_keeps_newer_backup_written_by_concurrent_command(tmp_path: Path) -> None:
    first = add_backup(tmp_path, snapshot("a"))
    second = add_backup(tmp_path, snapshot("a"))
    rotate_backups(tmp_path, first, 1, pytest.fail)
    assert sorted(tmp_path.glob("raftkv-*")) == [first, second]
    rotate_backups(tmp_path, second, 1, pytest.fail)
    assert sorted(tmp_path.glob("raftkv-*")) == [second]


A = snapshot("a")
B = snapshot("b")
C = snapshot("c")


@pytest.mark.parametrize(
    ("old", "new", "warning"),
    [
        pytest.param(A, snapshot("a", 8), "", id="later"),
        pytest.param(A, {"g1": A, "g2": B}, "", id="sharded since"),
        pytest.param({"g1": A, "g2": B}, {"g2": B, "g1": A}, "", id="another group was asked"),
        pytest.param({"g1": A, "g2": B}, {"g1": A, "g3": C}, "", id="groups added and removed"),
        pytest.param(A, snapshot("b", 8), "of another cluster", id="created anew or restored"),
        pytest.param(A, {"g1": B, "g2": C}, "of another cluster", id="sharded anew"),
        pytest.param({"g1": A, "g2": B}, C, "of another cluster", id="a group created anew"),
        pytest.param({"g1": A, "g2": B}, {"g1": A, "g2": C}, "of another cluster", id="a group restored"),
        pytest.param({"g1": A, "g2": B}, {"g1": C, "g2": B}, "of another cluster", id="the home restored"),
        pytest.param(A, snapshot("a", 6), "ahead of the new backup", id="a node that lags"),
        pytest.param(A[:20] + b"\xff" + A[21:], A, "unreadable", id="damaged"),
        pytest.param(b"", A, "unreadable", id="empty"),
    ],
)
def test_rotation_deletes_superseded_backup_but_warns_and_keeps_foreign_newer_or_corrupt_one(
    old: bytes | dict[str, bytes],
    new: bytes | dict[str, bytes],
    warning: str,
    tmp_path: Path,
) -> None:
    first = add_backup(tmp_path, old)
    for _ in range(3):
        last = add_backup(tmp_path, new)
        warnings: list[str] = []
        rotate_backups(tmp_path, last, 1, warnings.append)
        output = "\n".join(warnings)
        assert sorted(tmp_path.glob("raftkv-*")) == [first] * bool(warning) + [last]
        assert (warning in output and first.name in output) if warning else not output


def test_failed_backup_is_reported_and_retried_with_backoff(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = FakeClock(NOON + timedelta(hours=4.5))
    monkeypatch.setattr(schedule, "sleep_interruptibly", clock.sleep)
    monkeypatch.setattr(schedule, "_utc_now", lambda: clock.now)
    (tmp_path / "raftkv-20260101T000000Z.snap.tmp").touch()  # left by a killed process
    tries: list[str] = []

    def save(path: Path) -> None:
        tries.append(f"{clock.now:%H:%M}")
        if len(tries) in (2, 3, 4):
            raise BackupError("no quorum")
        path.write_bytes(A)

    messages = repeat_until_stopped(save, tmp_path, keep=2)
    assert tries == ["12:00", "13:00", "13:01", "13:03", "13:07", "14:07", "15:07", "16:07"]
    assert [line.partition("Next")[2] for line in messages] == [
        " attempt in 0:01:00",
        " attempt in 0:02:00",
        " attempt in 0:04:00",
    ]
    kept = [path.name for path in sorted(tmp_path.glob("raftkv-*"))]
    assert kept == ["raftkv-20260301T150700Z.snap", "raftkv-20260301T160700Z.snap"]


def test_schedule_warns_and_keeps_interval_if_listing_omits_new_backup(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = FakeClock(NOON + timedelta(hours=1.5))
    monkeypatch.setattr(schedule, "sleep_interruptibly", clock.sleep)
    monkeypatch.setattr(schedule, "_utc_now", lambda: clock.now)
    monkeypatch.setattr(schedule, "list_backups", lambda _: [])

    def save(path: Path) -> None:
        assert not path.exists()
        path.write_bytes(A)

    warnings = repeat_until_stopped(save, tmp_path, keep=1)
    assert ["lacks raftkv-20260301T1" in warning for warning in warnings] == [True, True]


def test_future_dated_backup_does_not_delay_retry(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    clock = FakeClock(NOON + timedelta(hours=1.5))
    monkeypatch.setattr(schedule, "sleep_interruptibly", clock.sleep)
    monkeypatch.setattr(schedule, "_utc_now", lambda: clock.now)
    next_backup_path(tmp_path, NOON + timedelta(days=365)).write_bytes(A)
    tries: list[str] = []

    def save(path: Path) -> None:
        tries.append(f"{clock.now:%H:%M}")
        if len(tries) == 1:
            raise BackupError("no quorum")
        path.write_bytes(snapshot("a", 8))

    repeat_until_stopped(save, tmp_path, keep=1)
    assert tries == ["13:00", "13:01"]
    assert [path.read_bytes() for path in tmp_path.glob("raftkv-*")] == [snapshot("a", 8)]
