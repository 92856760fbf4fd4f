"""The names and the format of a continuous backup's objects, and the places that are refused."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from obstore.store import MemoryStore

from raftkv.backup import BackupError
from raftkv.backup.continuous import bucket as bucket_module
from raftkv.backup.continuous.bucket import Bucket, Unusable
from raftkv.backup.continuous.catalog import Chain, Segment, Snapshot, chains_of

A, B = "a" * 16, "b" * 16


def test_a_server_that_replaces_objects_is_refused() -> None:
    class Careless(MemoryStore):
        def put(self, path: str, file: Any, **_: Any) -> Any:
            return super().put(path, file)

    with pytest.raises(BackupError, match="ignores If-None-Match"):
        Bucket("there", Careless()).claim(A)


def test_names_are_flat_and_of_one_width_and_are_sorted_here() -> None:
    chain = Chain(A, B, [Segment(9, 10, 1, 2), Segment(10, 1 << 62, 3, 1 << 46)], [Snapshot(9, 5, 12)])
    names = list(map(chain.segment_name, chain.segments))
    assert len(set(map(len, names))) == 1
    names += chain.piece_names(chain.snapshots[0])
    assert not any("/" in name for name in names)
    (listed,) = chains_of(dict.fromkeys([*reversed(names), "notes.txt", f"x/{names[0]}"], 0)).values()
    assert (listed.segments, listed.snapshots) == (chain.segments, chain.snapshots)


def test_each_change_of_an_object_is_noticed() -> None:
    store = MemoryStore()
    bucket = Bucket("there", store)
    bucket.create("one", b"content")
    data = bytes(store.get("one").bytes())
    store.put("renamed", data)
    with pytest.raises(Unusable, match="damaged"):
        bucket.read("renamed")
    for at in range(len(data)):
        for changed in (data[:at], data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]):
            store.put("one", changed)
            with pytest.raises(Unusable, match="damaged"):
                bucket.read("one")


def test_a_later_format_is_not_called_damage(monkeypatch: pytest.MonkeyPatch) -> None:
    bucket = Bucket("there", MemoryStore())
    with monkeypatch.context() as later:
        later.setattr(bucket_module, "_VERSION", b"\x02")
        bucket.create("one", b"")
    with pytest.raises(BackupError, match="a later release"):
        bucket.read("one")


def test_a_directory_is_private_and_synced(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced: list[Path] = []
    monkeypatch.setattr(bucket_module, "_sync", synced.append)
    directory = tmp_path / "backup"
    Bucket.at(str(directory), create=True).create("one", b"")
    assert (synced, directory.stat().st_mode & 0o777) == ([directory / "one", directory], 0o700)


def test_mistakes_in_the_place_are_explained(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "file").touch()
    monkeypatch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:1")
    monkeypatch.delenv("AWS_ALLOW_HTTP", raising=False)
    places = {
        f"{tmp_path}/file": "is a file",
        f"{tmp_path}/a/b": "/a isn't a directory",
        "s3://a": "ALLOW_HTTP",
    }
    for url, why in places.items():
        with pytest.raises(BackupError, match=why):
            Bucket.at(url, create=True)
