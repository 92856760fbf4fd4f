"""Tests for converting a snapshot into the initial state of a new cluster."""

import pytest

from raftkv.state_machine.commands.commands import BatchId
from raftkv.state_machine.commands.feature_levels import FEATURE_LEVEL, OLDEST_LEVEL
from raftkv.state_machine.commands.results import PutResult
from raftkv.state_machine.engine.restore import choose_unused_revision, convert_for_new_cluster
from raftkv.state_machine.store.row import MAX_REVISION
from tests.support.state_machine.dump import get_visible_state
from tests.support.state_machine.harness import StateMachineHarness
from tests.support.state_machine.snapshots import (
    bump_format_version,
    export_chunks,
    export_key_chunks,
    make_machine_with_history,
    make_machine_with_keys,
    make_machine_with_sessions,
    restore_from_chunks,
)
from tools.harness.encoded import encode_put


def test_restored_cluster_keeps_keys_and_drops_node_sessions() -> None:
    machine = make_machine_with_sessions()
    new = restore_from_chunks(
        convert_for_new_cluster(iter(export_chunks(machine)), machine.store.revision + 1_000)
    )
    assert get_visible_state(new)[1] == get_visible_state(machine)[1]
    assert new.store.revision == machine.store.revision + 1_000
    assert len(new.applied_batches) == 0
    first = BatchId("n1", 1, 1, 1)  # the new n1's first incarnation; the old n1 reached its ninth
    applied = new.apply(0, new.encode_batch(first, [encode_put(b"k", b"v")]))
    assert applied is not None
    assert applied.results == [PutResult(machine.store.revision + 1_001, 1)]


def test_conversion_for_new_cluster_leaves_key_chunks_unchanged() -> None:
    machine = make_machine_with_keys(3_000)
    assert list(convert_for_new_cluster([b"", *export_chunks(machine)], 0))[1:] == export_key_chunks(machine)


def test_restore_advances_revision_and_lease_ids_but_keeps_leases_and_cached_results() -> None:
    """Clients of the old cluster remember revisions and leases from after the backup."""
    old = make_machine_with_history()
    start_revision = old.store.revision + 1_000
    new = restore_from_chunks(convert_for_new_cluster(export_chunks(old), start_revision))
    assert new.store.restored_revision == new.store.revision == start_revision
    history = new.store.history
    assert history is not None
    assert (history.compacted_revision, len(history)) == (start_revision, 0)
    lease = next(iter(dict(old.leases.iter_snapshot())))
    assert dict(new.leases.iter_snapshot()) == dict(old.leases.iter_snapshot()), (
        "keys go on with their leases"
    )
    assert new.store.list_leased_keys(lease) == [b"leased"]
    assert new.leases.next_id == old.leases.next_id + 1_000
    assert new.idempotency_keys.export_results() == old.idempotency_keys.export_results(), (
        "a retry is still done once"
    )
    assert restore_from_chunks(export_chunks(new)).store.restored_revision == start_revision, (
        "snapshots keep it"
    )


def test_second_restore_updates_restored_revision() -> None:
    once = restore_from_chunks(convert_for_new_cluster(export_chunks(make_machine_with_history()), 5_000))
    once.apply(0, once.encode_batch(BatchId("n1", 1, 1, 1), [encode_put(b"k", b"v")]))
    twice = restore_from_chunks(convert_for_new_cluster(export_chunks(once), once.store.revision + 1_000))
    assert twice.store.restored_revision == once.store.revision + 1_000


@pytest.mark.parametrize("level", [OLDEST_LEVEL, FEATURE_LEVEL])
def test_restore_keeps_feature_level_so_that_members_of_both_releases_start_alike(level: int) -> None:
    chunks = export_chunks(StateMachineHarness(level).machine)
    assert restore_from_chunks(convert_for_new_cluster(chunks, 5)).feature_level == level


def test_restored_cluster_starts_at_requested_revision() -> None:
    new = restore_from_chunks(
        convert_for_new_cluster(
            export_chunks(make_machine_with_keys(10)), make_machine_with_keys(10).store.revision + 5
        )
    )
    assert new.store.restored_revision == new.store.revision == make_machine_with_keys(10).store.revision + 5


def test_restore_never_lowers_revision_and_rejects_overflow_or_invalid_snapshot() -> None:
    chunks = export_chunks(make_machine_with_keys(10))
    revision = make_machine_with_keys(10).store.revision
    assert restore_from_chunks(convert_for_new_cluster(chunks, MAX_REVISION)).store.revision == MAX_REVISION
    assert restore_from_chunks(convert_for_new_cluster(chunks, revision - 1)).store.revision == revision, (
        "it is never lowered"
    )
    with pytest.raises(ValueError, match="can't be raised"):
        list(convert_for_new_cluster(chunks, MAX_REVISION + 1))
    with pytest.raises(ValueError, match="version"):
        list(convert_for_new_cluster(bump_format_version(chunks), 0))
    with pytest.raises(ValueError, match="can't be decoded"):
        list(convert_for_new_cluster([], 0))


def test_revision_chosen_for_restore_follows_wall_clock_and_advances_even_if_clock_is_behind() -> None:
    in_2027_s = 1_800_000_000
    first = choose_unused_revision(7, in_2027_s)
    assert (
        choose_unused_revision(7, in_2027_s + 60)
        == choose_unused_revision(first, in_2027_s + 60)
        == first + 60_000_000
    )
    assert choose_unused_revision(first, 0.0) == first + 1_000_000_000, "the clock is wrong"
    assert (
        restore_from_chunks(
            convert_for_new_cluster(export_chunks(make_machine_with_keys(10)), first)
        ).store.restored_revision
        == first
    )
