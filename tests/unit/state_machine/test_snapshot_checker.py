"""What is said of a snapshot's chunks without a machine."""

from __future__ import annotations

from collections.abc import Callable

import msgpack
import pytest

from raftkv.state_machine.engine.snapshot import VERSION, SnapshotChecker, UnknownSnapshotVersion
from tests.support.state_machine.snapshots import chunks_of, newer, sample


def surveyed(chunks: list[bytes]) -> SnapshotChecker:
    survey = SnapshotChecker()
    for chunk in chunks:
        survey.feed(chunk)
    survey.finish()
    return survey


def test_it_says_what_there_is() -> None:
    machine = sample()
    survey = surveyed(chunks_of(machine))
    assert (survey.revision, survey.key_count) == (machine.store.revision, 3_001)


def without_a_row(chunks: list[bytes]) -> list[bytes]:
    return [*chunks[:-1], msgpack.packb(msgpack.unpackb(chunks[-1])[:-2])]


@pytest.mark.parametrize(
    ("spoil", "error", "message"),
    [
        (without_a_row, ValueError, "only 3000 of 3001 keys were found"),
        (lambda chunks: chunks[:-1], ValueError, "keys were found"),
        (lambda chunks: chunks[:2], ValueError, "only 1 of 2 sessions"),
        (lambda chunks: [*chunks, chunks[-1]], ValueError, "more than 3001 keys"),
        (lambda chunks: [*chunks[:-2], chunks[-1], chunks[-2]], ValueError, "keys are out of order"),
        (newer, UnknownSnapshotVersion, f"version {VERSION + 1}"),
    ],
)
def test_it_refuses_what_no_machine_can_be_restored_from(
    spoil: Callable[[list[bytes]], list[bytes]], error: type[ValueError], message: str
) -> None:
    with pytest.raises(error, match=message):
        surveyed(spoil(chunks_of(sample())))
