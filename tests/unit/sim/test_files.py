"""Tests for the simulated file system: power loss, I/O errors, locks and corruption."""

from pathlib import Path
from random import Random

import pytest

from raftkv.sim.world.files import PowerCut, SimAppendFile, SimFileSystem, TornWriteMode
from raftkv.storage.files import LockHeldError
from tests.support.scale import scaled

DIRECTORY = Path("/data")
NAME = DIRECTORY / "wal-1.log"


def create_synced_file(files: SimFileSystem, data: bytes = b"durable") -> SimAppendFile:
    file = files.create(NAME)
    file.append(data)
    file.sync()
    files.sync_directory(DIRECTORY)
    return file


@pytest.mark.parametrize("tear", list(TornWriteMode))
@pytest.mark.parametrize("seed", range(scaled(20)))
def test_synced_data_survives_power_loss(tear: TornWriteMode, seed: int) -> None:
    files = SimFileSystem(Random(seed))
    file = create_synced_file(files)
    file.append(b"x" * 2000)
    files.lose_power(tear)
    assert files.read(NAME).startswith(b"durable")


def test_power_loss_drops_keeps_or_tears_unsynced_bytes() -> None:
    tails = set()
    for seed in range(40):
        for tear in TornWriteMode:
            files = SimFileSystem(Random(seed))
            create_synced_file(files).append(b"x" * 2000)
            files.lose_power(tear)
            tails.add(files.read(NAME)[7:])
    assert {b"", b"x" * 2000} < tails
    assert any(b"\0" in tail and b"x" in tail for tail in tails)


def test_power_loss_may_drop_file_whose_directory_was_not_synced() -> None:
    survived = set()
    for seed in range(20):
        files = SimFileSystem(Random(seed))
        files.create(NAME).sync()
        files.lose_power(TornWriteMode.KEPT)
        survived.add(bool(files.list_directory(DIRECTORY)))
    assert survived == {False, True}


def test_process_death_keeps_unsynced_data_but_invalidates_file_handles() -> None:
    files = SimFileSystem(Random(0))
    file = create_synced_file(files)
    file.append(b"!")
    files.on_process_death()
    assert files.read(NAME) == b"durable!"
    with pytest.raises(AssertionError):
        file.append(b"?")


def test_data_of_failed_fsync_stays_readable_but_is_lost_on_power_loss() -> None:
    files = SimFileSystem(Random(0))
    file = create_synced_file(files)
    file.append(b"!")
    files.syncs_to_fail = 1
    with pytest.raises(OSError, match="Input/output"):
        file.sync()
    file.sync()  # succeeds without writing anything
    assert files.read(NAME) == b"durable!"
    files.lose_power(TornWriteMode.KEPT)
    assert files.read(NAME) == b"durable"


def test_append_beyond_free_space_raises_and_writes_no_more_than_fits() -> None:
    files = SimFileSystem(Random(1))
    file = create_synced_file(files)
    files.fill_disk(50)
    with pytest.raises(OSError, match="No space"):
        file.append(b"x" * 100)
    assert 7 <= len(files.read(NAME)) <= 57


def test_injected_read_error_fails_only_next_read() -> None:
    files = SimFileSystem(Random(1))
    create_synced_file(files)
    files.reads_to_fail = 1
    with pytest.raises(OSError, match="Input/output"):
        files.read(NAME)
    assert files.read(NAME) == b"durable"


def test_power_cut_fires_after_given_number_of_calls_and_clears_countdown() -> None:
    files = SimFileSystem(Random(0))
    file = create_synced_file(files)
    files.calls_until_power_cut = 1
    file.append(b"1")
    with pytest.raises(PowerCut):
        file.append(b"2")
    assert files.calls_until_power_cut == -1


def test_file_lock_is_held_until_release_or_process_death() -> None:
    files = SimFileSystem(Random(0))
    lock = files.lock(NAME)
    with pytest.raises(LockHeldError):
        files.lock(NAME)
    lock.release()
    files.lock(NAME)
    files.on_process_death()
    files.lock(NAME)


def test_put_durable_file_replaces_contents_and_survives_power_loss() -> None:
    files = SimFileSystem(Random(0))
    create_synced_file(files).append(b"not synced")
    files.put_durable_file(NAME, b"another")
    files.lose_power(TornWriteMode.LOST)
    assert files.read(NAME) == b"another"
    file = files.open(NAME)
    assert (file.read(3), file.read(9), file.read(1)) == (b"ano", b"ther", b"")
    with pytest.raises(FileNotFoundError):
        files.open(DIRECTORY / "none")


def test_flip_random_bit_changes_exactly_one_bit_of_synced_data() -> None:
    files = SimFileSystem(Random(0))
    create_synced_file(files).append(b"not synced")
    files.flip_random_bit()
    data = files.read(NAME)
    differing = [a ^ b for a, b in zip(data, b"durablenot synced", strict=True) if a != b]
    assert len(differing) == 1
    assert differing[0].bit_count() == 1
    assert data.endswith(b"not synced")
