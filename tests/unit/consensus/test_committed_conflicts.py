"""Tests that a follower notices a leader that lacks committed entries, and replaces uncommitted ones."""

from dataclasses import replace

import pytest

from raftkv.consensus.messages import AppendEntries, AppendEntriesReply, InstallSnapshot, Message
from raftkv.consensus.types import (
    CommittedEntryConflict,
    DurableCommit,
    Entry,
    EntryKind,
    Index,
    Membership,
    SnapshotMeta,
    Term,
)
from tests.support.consensus.single_node import NodeHarness

LOG = (1, 1, 2, 2, 2)
COMMIT_INDEX = Index(4)


def make_follower(compacted_index: int) -> NodeHarness:
    harness = NodeHarness(term=2, log=LOG)
    harness.receive("n2", AppendEntries(Index(5), Term(2), (), COMMIT_INDEX), term=2)
    harness.node.log.compact(Index(compacted_index))
    return harness


def append_after(index: int, previous_term: int, term: int) -> AppendEntries:
    entry = Entry(Index(index + 1), Term(term), 0, EntryKind.BATCH, b"of the other leader")
    return AppendEntries(Index(index), Term(previous_term), (entry,), Index(0))


def install(index: int, term: int) -> InstallSnapshot:
    return InstallSnapshot(
        SnapshotMeta(Index(index), Term(term), 0), Membership.from_voters("n1", "n2", "n3")
    )


@pytest.mark.parametrize(
    ("compacted_index", "message"),
    [
        pytest.param(0, append_after(3, 2, term=3), id="another term"),
        pytest.param(0, append_after(3, 2, term=2), id="a repeated term"),
        pytest.param(0, append_after(4, 2, term=2), id="a repeated term, not known to be committed"),
        pytest.param(0, append_after(4, 3, term=3), id="the previous entry"),
        pytest.param(4, append_after(2, 1, term=3), id="a compacted entry"),
        pytest.param(4, append_after(3, 2, term=3), id="the boundary"),
        pytest.param(4, append_after(4, 3, term=3), id="the boundary as the previous entry"),
        pytest.param(0, install(4, 3), id="a snapshot"),
        pytest.param(4, install(3, 3), id="a snapshot of compacted entries"),
    ],
)
def test_conflict_with_a_committed_entry_is_fatal(compacted_index: int, message: Message) -> None:
    harness = make_follower(compacted_index)
    with pytest.raises(CommittedEntryConflict):
        harness.receive("n3", message, term=3)
    assert (harness.node.log.last_index, harness.node.log.last_term) == (5, 2)


@pytest.mark.parametrize(
    ("compacted_index", "message"),
    [
        pytest.param(4, append_after(4, 2, term=3), id="an uncommitted entry"),
        pytest.param(4, append_after(1, 1, term=1), id="a compacted entry"),
        pytest.param(4, install(2, 1), id="an old snapshot"),
        pytest.param(4, install(5, 3), id="a snapshot of an uncommitted entry"),
    ],
)
def test_ordinary_leader_is_followed(compacted_index: int, message: Message) -> None:
    (reply,) = make_follower(compacted_index).receive("n3", message, term=3)
    assert isinstance(reply.message, AppendEntriesReply)


def read_stored_commit() -> DurableCommit:
    commit = make_follower(compacted_index=0).node.durable_commit
    assert commit is not None
    assert (commit.entry.index, commit.entry.term, commit.current_term) == (COMMIT_INDEX, 2, 2)
    return commit


@pytest.mark.parametrize("message", [append_after(3, 2, term=3), append_after(4, 3, term=3), install(4, 3)])
def test_conflict_with_a_stored_commit_is_fatal_after_a_restart(message: Message) -> None:
    harness = NodeHarness(term=2, log=LOG, stored_commit=read_stored_commit())
    with pytest.raises(CommittedEntryConflict):
        harness.receive("n3", message, term=3)
    assert (harness.node.log.last_index, harness.node.log.last_term) == (5, 2)


@pytest.mark.parametrize("message", [append_after(4, 2, term=3), install(5, 3)])
def test_entry_after_the_stored_commit_is_replaced(message: Message) -> None:
    harness = NodeHarness(term=2, log=LOG, stored_commit=read_stored_commit())
    assert harness.applied == []
    harness.receive("n3", message, term=3)
    assert (harness.node.log.last_index, harness.node.log.last_term) == (5, 3)


@pytest.mark.parametrize(
    ("entry_changes", "current_term"),
    [
        pytest.param({"index": 6}, 2, id="a lost entry"),
        pytest.param({"term": 1}, 2, id="another term"),
        pytest.param({"time_ms": 999}, 2, id="a repeated term"),
        pytest.param({}, 3, id="a later term of the node"),
    ],
)
def test_stored_commit_of_another_log_is_ignored(entry_changes: dict[str, int], current_term: int) -> None:
    commit = DurableCommit(replace(read_stored_commit().entry, **entry_changes), Term(current_term))
    harness = NodeHarness(term=2, log=LOG, stored_commit=commit)
    harness.receive("n3", append_after(3, 2, term=3), term=3)
    assert (harness.node.log.last_index, harness.node.log.last_term) == (4, 3)


def test_commit_is_offered_for_storing_only_once_its_entry_is_durable() -> None:
    harness = NodeHarness(term=2, log=LOG, instant_disk=False)
    harness.receive(
        "n2", AppendEntries(Index(5), Term(2), append_after(5, 2, term=2).entries, Index(6)), term=2
    )
    assert (harness.node.commit_index, harness.node.durable_commit.entry.index) == (6, 5)
    harness.complete_write()
    assert harness.node.durable_commit.entry.index == 6


def test_commit_is_offered_for_storing_only_once_the_term_is_durable() -> None:
    harness = NodeHarness(term=2, log=LOG, instant_disk=False)
    harness.receive("n3", AppendEntries(Index(5), Term(2), (), Index(5)), term=3)
    assert harness.node.durable_commit is None
    harness.complete_write()
    assert harness.node.durable_commit == DurableCommit(harness.node.log.snapshot_meta_at(Index(5)), Term(3))
