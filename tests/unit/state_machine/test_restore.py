"""How a machine's chunks become a new cluster's."""

from __future__ import annotations

import pytest

from raftkv.state_machine.commands.commands import BatchId
from raftkv.state_machine.commands.features import FEATURE_LEVEL
from raftkv.state_machine.commands.results import PutResult
from raftkv.state_machine.engine.restore import choose_unused_revision, convert_for_new_cluster
from raftkv.state_machine.store.row import MAX_REVISION
from tests.support.state_machine.dump import seen
from tests.support.state_machine.encoded import encode_put
from tests.support.state_machine.snapshots import (
    advanced,
    chunks_of,
    filled,
    key_chunks,
    newer,
    restored,
    sample,
)


def test_a_new_cluster_has_the_keys_and_none_of_the_sessions() -> None:
    machine = sample()
    founded = restored(convert_for_new_cluster(iter(chunks_of(machine)), machine.store.revision + 1_000))
    assert seen(founded)[1] == seen(machine)[1]
    assert founded.store.revision == machine.store.revision + 1_000
    assert len(founded.applied_batches) == 0
    first = BatchId("n1", 1, 1, 1)  # of the new n1's first life: the old one had nine
    applied = founded.apply(0, founded.encode_batch(first, [encode_put(b"k", b"v")]))
    assert applied is not None
    assert applied.results == [PutResult(machine.store.revision + 1_001, 1)]


def test_the_rows_are_as_they_were() -> None:
    machine = filled(3_000)
    assert list(convert_for_new_cluster([b"", *chunks_of(machine)], 0))[1:] == key_chunks(machine)


def test_what_the_old_cluster_granted_and_wrote_is_never_taken_for_something_else() -> None:
    """Clients of the old cluster remember revisions and leases from after the backup."""
    old = advanced()
    begins_at = old.store.revision + 1_000
    founded = restored(convert_for_new_cluster(chunks_of(old), begins_at))
    assert founded.store.restored_revision == founded.store.revision == begins_at
    history = founded.store.history
    assert history is not None
    assert (history.compacted_revision, len(history)) == (begins_at, 0)
    lease = next(iter(dict(old.leases.iter_snapshot())))
    assert dict(founded.leases.iter_snapshot()) == dict(old.leases.iter_snapshot()), (
        "keys go on with their leases"
    )
    assert founded.store.list_leased_keys(lease) == [b"leased"]
    assert founded.leases.next_id == old.leases.next_id + 1_000
    assert founded.idempotency_keys.export_results() == old.idempotency_keys.export_results(), (
        "a retry is still done once"
    )
    assert restored(chunks_of(founded)).store.restored_revision == begins_at, "snapshots keep it"


def test_it_can_be_restored_again() -> None:
    once = restored(convert_for_new_cluster(chunks_of(advanced()), 5_000))
    once.apply(0, once.encode_batch(BatchId("n1", 1, 1, 1), [encode_put(b"k", b"v")]))
    twice = restored(convert_for_new_cluster(chunks_of(once), once.store.revision + 1_000))
    assert twice.store.restored_revision == once.store.revision + 1_000


def test_a_machine_of_the_first_level_begins_at_the_newest() -> None:
    founded = restored(convert_for_new_cluster(chunks_of(filled(10)), filled(10).store.revision + 5))
    assert founded.feature_level == FEATURE_LEVEL
    assert founded.store.restored_revision == founded.store.revision == filled(10).store.revision + 5


def test_a_revision_has_its_bound() -> None:
    chunks = chunks_of(filled(10))
    revision = filled(10).store.revision
    assert restored(convert_for_new_cluster(chunks, MAX_REVISION)).store.revision == MAX_REVISION
    assert restored(convert_for_new_cluster(chunks, revision - 1)).store.revision == revision, (
        "it is never lowered"
    )
    with pytest.raises(ValueError, match="can't be raised"):
        list(convert_for_new_cluster(chunks, MAX_REVISION + 1))
    with pytest.raises(ValueError, match="version"):
        list(convert_for_new_cluster(newer(chunks), 0))
    with pytest.raises(ValueError, match="can't be decoded"):
        list(convert_for_new_cluster([], 0))


def test_an_unused_revision() -> None:
    in_2027_s = 1_800_000_000
    first = choose_unused_revision(7, in_2027_s)
    assert (
        choose_unused_revision(7, in_2027_s + 60)
        == choose_unused_revision(first, in_2027_s + 60)
        == first + 60_000_000
    )
    assert choose_unused_revision(first, 0.0) == first + 1_000_000_000, "the clock is wrong"
    assert restored(convert_for_new_cluster(chunks_of(filled(10)), first)).store.restored_revision == first
