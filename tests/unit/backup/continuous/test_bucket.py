"""What a continuous backup relies on in an object store: with a directory, and with a real S3 server."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest
from obstore.store import MemoryStore

from raftkv.backup.continuous import bucket as bucket_module
from raftkv.backup.continuous.bucket import Bucket, Unusable
from raftkv.backup.continuous.catalog import Chain, Segment, Snapshot, chains_of
from raftkv.cli.output import Failure
from tests.support.s3 import BUCKET, s3_server

A, B = "a" * 16, "b" * 16


@pytest.fixture(scope="module")
def s3(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    with s3_server(tmp_path_factory.mktemp("s3")):
        yield


@pytest.fixture(params=["directory", "s3"])
def bucket(request: pytest.FixtureRequest, tmp_path: Path) -> Bucket:
    if request.param == "directory":
        return Bucket.at(str(tmp_path / "backup"), create=True)
    request.getfixturevalue("s3")
    return Bucket.at(f"{BUCKET}/{uuid4()}")


def test_an_object_is_never_replaced(bucket: Bucket) -> None:
    bucket.create("one", b"first")
    bucket.create("one", b"first")  # as after a lost response
    with pytest.raises(Failure, match="exists already, with other content"):
        bucket.create("one", b"second")
    assert bucket.read("one") == b"first"


def test_one_of_several_clusters_gets_a_path(bucket: Bucket) -> None:
    ids = [f"{number:016}" for number in range(8)]
    with ThreadPoolExecutor(len(ids)) as pool:
        first = list(pool.map(bucket.claim, ids))
    assert sum(first) == 1
    assert list(map(bucket.claim, ids)) == first


def test_a_server_that_replaces_objects_is_refused() -> None:
    class Careless(MemoryStore):
        def put(self, path: str, file: Any, **_: Any) -> Any:
            return super().put(path, file)

    with pytest.raises(Failure, match="ignores If-None-Match"):
        Bucket("there", Careless()).claim(A)


def test_a_listing_has_neither_folders_nor_neighbors(bucket: Bucket) -> None:
    for url in (f"{bucket.url}/within", f"{bucket.url}2"):
        Bucket.at(url, create=True).create("other", b"")
    for name in ("one", "two"):
        bucket.create(name, b"")
    bucket.delete(["gone", "two"])
    assert list(bucket.sizes()) == ["one"]
    with pytest.raises(Unusable, match="the object two is missing"):
        bucket.read("two")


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
    with pytest.raises(Failure, match="a later release"):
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
        with pytest.raises(Failure, match=why):
            Bucket.at(url, create=True)


@pytest.mark.usefixtures("s3")
def test_errors_of_the_server_are_one_line_without_the_secret(monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(Failure, match=r"^s3://nowhere/x: .*NoSuchBucket.*\Z"):
        Bucket.at("s3://nowhere/x").sizes()
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "wrong-secret")
    with pytest.raises(Failure, match="SignatureDoesNotMatch") as raised:
        Bucket.at(f"{BUCKET}/x").create("one", b"")
    assert "wrong-secret" not in str(raised.value)
