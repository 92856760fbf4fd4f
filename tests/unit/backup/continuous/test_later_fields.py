"""Tests that a continuous backup keeps the fields that a later release adds to log excerpts."""

from collections.abc import Callable
from typing import Any

import pytest
from msgspec import msgpack

from raftkv.backup.continuous import compaction
from raftkv.backup.continuous.objects import read_encoded_segments
from tests.support.backup.world import HOUR_MS, BackupWorld, copy_pending

Edit = Callable[[dict[str, Any]], object]


def copy_and_merge(edit: Edit, monkeypatch: pytest.MonkeyPatch) -> tuple[list[bytes], list[bytes]]:
    """Back up a cluster whose second excerpt is edited. Return the excerpts with entries: sent and stored."""
    world = BackupWorld()
    copier = world.create_copier()
    read_log = world.home.read_log
    sent: list[bytes] = []

    def read_edited_log(after: int) -> bytes:
        excerpt = msgpack.decode(read_log(after))
        if excerpt["entries"]:
            if len(sent) == 1:
                edit(excerpt)
            sent.append(msgpack.encode(excerpt))
        return msgpack.encode(excerpt)

    monkeypatch.setattr(world.home, "read_log", read_edited_log)
    for value in range(3):
        world.write(value)
        copy_pending(copier)
    assert not compaction.merge_segments(world.bucket, world.load_chain(), world.now_ms + HOUR_MS)
    assert world.value_at(None) == 2
    chain = world.load_chain()
    stored = read_encoded_segments(world.bucket, chain, chain.segments)
    return sent, [data for data in stored if msgpack.decode(data)["entries"]]


@pytest.mark.parametrize(
    "edit",
    [lambda excerpt: excerpt.update(later=[1]), lambda excerpt: excerpt["previous"].update(later=None)],
    ids=["top level", "nested"],
)
def test_later_fields_survive_copying_and_merging(edit: Edit, monkeypatch: pytest.MonkeyPatch) -> None:
    sent, stored = copy_and_merge(edit, monkeypatch)
    assert b"later" in sent[1]
    assert stored == sent


@pytest.mark.parametrize(
    "edit", [lambda excerpt: None, lambda excerpt: excerpt.pop("has_more")], ids=["current", "earlier"]
)
def test_segments_without_later_fields_are_merged(edit: Edit, monkeypatch: pytest.MonkeyPatch) -> None:
    sent, stored = copy_and_merge(edit, monkeypatch)
    assert (len(sent), len(stored)) == (3, 1)
