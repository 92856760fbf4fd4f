"""Tests for ``SnapshotChecker``, which validates snapshot chunks without building a state machine."""

from collections.abc import Callable

import msgpack
import pytest

from raftkv.state_machine.engine.snapshot import VERSION, SnapshotChecker, UnknownSnapshotVersion
from tests.support.state_machine.snapshots import (
    bump_format_version,
    export_chunks,
    make_machine_with_sessions,
)


def check_chunks(chunks: list[bytes]) -> SnapshotChecker:
    checker = SnapshotChecker()
    for chunk in chunks:
        checker.feed(chunk)
    checker.finish()
    return checker


def test_snapshot_checker_reports_revision_and_key_count() -> None:
    machine = make_machine_with_sessions()
    checker = check_chunks(export_chunks(machine))
    assert (checker.revision, checker.key_count) == (machine.store.revision, 3_001)


def without_a_row(chunks: list[bytes]) -> list[bytes]:
    return [*chunks[:-1], msgpack.packb(msgpack.unpackb(chunks[-1])[:-2])]


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("spoil", "error", "message"),
    [
        (without_a_row, ValueError, "only 3000 of 3001 keys were found"),
        (lambda chunks: chunks[:-1], ValueError, "keys were found"),
        (lambda chunks: chunks[:2], ValueError, "only 1 of 2 sessions"),
        (lambda chunks: [*chunks, chunks[-1]], ValueError, "more than 3001 keys"),
        (lambda chunks: [*chunks[:-2], chunks[-1], chunks[-2]], ValueError, "keys are out of order"),
        (bump_format_version, UnknownSnapshotVersion, f"version {VERSION + 1}"),
    ],
)
def test_snapshot_checker_rejects_missing_extra_or_reordered_data_and_newer_version(
    spoil: Callable[[list[bytes]], list[bytes]], error: type[ValueError], message: str
) -> None:
    with pytest.raises(error, match=message):
        check_chunks(spoil(export_chunks(make_machine_with_sessions())))
