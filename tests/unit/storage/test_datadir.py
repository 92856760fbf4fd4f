"""The data directory: made, locked, and refused in one line."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from raftkv.errors import StartError
from raftkv.sim.world.files import SimLock
from raftkv.storage.datadir import lock_data_dir
from raftkv.storage.disk import OsFiles
from tests.support.storage.faulty_files import FaultyFiles


def refusal(path: Path, files: OsFiles | FaultyFiles | None = None) -> StartError:
    with pytest.raises(StartError) as refused:
        lock_data_dir(files or OsFiles(), path)
    assert refused.value.exit_code == 73
    assert "\n" not in str(refused.value)
    return refused.value


def test_it_is_made_with_its_parents_and_private(tmp_path: Path) -> None:
    path = tmp_path / "a" / "b"
    lock_data_dir(OsFiles(), path).release()
    assert path.stat().st_mode & 0o777 == 0o700
    assert [p.name for p in path.iterdir()] == ["LOCK"]


def test_a_second_lock_is_refused_until_the_first_is_released(tmp_path: Path) -> None:
    first = lock_data_dir(OsFiles(), tmp_path)
    assert f"in use by process {os.getpid()};" in str(refusal(tmp_path))
    first.release()
    lock_data_dir(OsFiles(), tmp_path).release()


def test_a_file_in_its_place_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "data"
    path.write_text("")
    assert "Not a directory" in str(refusal(path))
    assert "Not a directory" in str(refusal(path / "below"))


class Forbidden(FaultyFiles):
    def lock(self, path: Path) -> SimLock:
        raise PermissionError(13, "Permission denied", str(path))


def test_another_user_s_directory_is_refused(tmp_path: Path) -> None:
    message = str(refusal(tmp_path, Forbidden()))
    assert f"{tmp_path / 'LOCK'}: permission denied for user {os.geteuid()}" in message


@pytest.mark.skipif(os.geteuid() == 0, reason="root may do anything")
def test_a_directory_without_permissions_is_refused(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir(mode=0o500)
    assert "permission denied" in str(refusal(tmp_path / "data"))
