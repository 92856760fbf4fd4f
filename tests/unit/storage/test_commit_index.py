"""Tests for the ``COMMIT_INDEX`` file: its format, corruption, and power cuts while it is written."""

from contextlib import suppress

import pytest

from raftkv.base.exit_codes import EXIT_CONFIG
from raftkv.consensus.types import DurableCommit, NodeId, Term
from raftkv.errors import FatalNodeError
from raftkv.sim.world.files import PowerCut
from raftkv.storage import segment
from raftkv.storage.commit_index import COMMIT_INDEX_NAME, read_commit_index, write_commit_index
from raftkv.storage.segment import CorruptionError, OwningNode
from tests.support.storage.faulty_files import FaultyFileSystem, TornWriteMode
from tests.support.storage.samples import CLUSTER, DIRECTORY, NODE, make_snapshot_meta

PATH = DIRECTORY / COMMIT_INDEX_NAME
OWNER = OwningNode(CLUSTER, NODE)
COMMIT = DurableCommit(make_snapshot_meta(7, term=2), Term(3))
LATER_COMMIT = DurableCommit(make_snapshot_meta(9, term=4), Term(4))

# ``COMMIT`` in the stable format. Never change these bytes.
STORED = bytes.fromhex(
    "726166746b764349 03000000 0123456789abcdef"
    "0700000000000000 0200000000000000 4600000000000000 0300000000000000 02 6e31"
).ljust(508, b"\0") + bytes.fromhex("b43c02b4")


def make_files(content: bytes = STORED) -> FaultyFileSystem:
    files = FaultyFileSystem()
    files.put_durable_file(PATH, content)
    return files


def test_format_is_stable() -> None:
    assert read_commit_index(make_files(), DIRECTORY, OWNER) == COMMIT
    files = FaultyFileSystem()
    write_commit_index(files, DIRECTORY, OWNER, COMMIT)
    assert files.read(PATH) == STORED


@pytest.mark.parametrize("owner", [OwningNode("f" * 16, NODE), OwningNode(CLUSTER, NodeId("n2"))])
def test_file_of_another_owner_is_ignored_and_replaced(owner: OwningNode) -> None:
    files = make_files()
    assert read_commit_index(files, DIRECTORY, owner) is None
    write_commit_index(files, DIRECTORY, owner, LATER_COMMIT)
    assert read_commit_index(files, DIRECTORY, owner) == LATER_COMMIT


def test_every_corrupt_byte_and_truncation_is_detected_and_can_be_overwritten() -> None:
    for offset, byte in enumerate(STORED):
        for content in (STORED[:offset], STORED[:offset] + bytes([byte ^ 1]) + STORED[offset + 1 :]):
            files = make_files(content)
            with pytest.raises(CorruptionError):
                read_commit_index(files, DIRECTORY, OWNER)
            write_commit_index(files, DIRECTORY, OWNER, COMMIT)
            assert files.read(PATH) == STORED


def test_newer_format_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    files = FaultyFileSystem()
    with monkeypatch.context() as patch:
        patch.setattr(segment, "FORMAT_VERSION", segment.FORMAT_VERSION + 1)
        write_commit_index(files, DIRECTORY, OWNER, COMMIT)
    with pytest.raises(FatalNodeError) as raised:
        read_commit_index(files, DIRECTORY, OWNER)
    assert raised.value.exit_code == EXIT_CONFIG


@pytest.mark.mostly_slow
@pytest.mark.parametrize("mode", TornWriteMode)
@pytest.mark.parametrize("previous", [None, COMMIT])
def test_power_cut_leaves_the_previous_or_the_new_commit(
    previous: DurableCommit | None, mode: TornWriteMode
) -> None:
    outcomes = set()
    for calls in range(8):
        for seed in range(10):
            files = FaultyFileSystem(seed)
            if previous:
                files.put_durable_file(PATH, STORED)
            files.calls_until_power_cut = calls
            allowed = {previous, LATER_COMMIT}
            with suppress(PowerCut):
                write_commit_index(files, DIRECTORY, OWNER, LATER_COMMIT)
                allowed = {LATER_COMMIT}
            files.lose_power(mode)
            outcome = read_commit_index(files, DIRECTORY, OWNER)
            assert outcome in allowed
            outcomes.add(outcome)
            write_commit_index(files, DIRECTORY, OWNER, LATER_COMMIT)
            assert read_commit_index(files, DIRECTORY, OWNER) == LATER_COMMIT
    assert outcomes == {previous, LATER_COMMIT}
