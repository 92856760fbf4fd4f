"""Tests for exporting a state machine snapshot during writes, and for restoring it."""

import random
import sys
from collections.abc import Iterable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.state_machine.commands.commands import BatchId
from raftkv.state_machine.commands.operations import Condition, ConditionKind
from raftkv.state_machine.commands.results import PutResult
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.engine.snapshot import StateExporter
from raftkv.state_machine.store import row as row_module
from raftkv.state_machine.store import store_snapshot
from raftkv.state_machine.store.history import BLOCK_BYTES
from raftkv.state_machine.store.store import MAX_OPEN_SNAPSHOTS
from tests.support.state_machine.dump import get_visible_state
from tests.support.state_machine.snapshots import (
    export_chunks,
    export_key_chunks,
    make_machine_with_keys,
    restore_from_chunks,
)
from tools.harness.encoded import encode_delete, encode_put

KEYS = st.sampled_from([bytes([letter]) for letter in b"abcdefgh"] + [b"", b"a\0", b"\xff"])
CONDITIONS = st.none() | st.builds(
    Condition, st.sampled_from(ConditionKind), st.lists(st.integers(0, 20), max_size=3).map(tuple)
)
COMMANDS = st.one_of(
    st.builds(encode_put, KEYS, st.binary(max_size=4), st.none() | st.text(max_size=3), CONDITIONS),
    st.builds(encode_put, KEYS, st.binary(max_size=4)),
    st.builds(encode_delete, KEYS, CONDITIONS),
    st.builds(encode_delete, KEYS),
)
BATCHES = st.tuples(
    st.builds(
        BatchId, st.sampled_from(["n2", "n1"]), st.integers(1, 2), st.integers(-1, 60), st.integers(-1, 9)
    ),
    st.lists(COMMANDS, max_size=4),
)
Batch = tuple[BatchId, list[bytes]]


def apply(machine: KvMachine, batches: Iterable[Batch]) -> list[Any]:
    return [machine.apply(0, machine.encode_batch(batch, commands)) for batch, commands in batches]


@pytest.mark.slow
@given(
    before=st.lists(BATCHES, max_size=12),
    during=st.lists(BATCHES | st.none(), max_size=12),
    after=st.lists(BATCHES, max_size=6),
)
def test_machine_restored_from_export_during_writes_behaves_like_original(
    before: list[Batch], during: list[Batch | None], after: list[Batch]
) -> None:
    machine = KvMachine()
    idle = KvMachine()
    assert apply(machine, before) == apply(idle, before)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(store_snapshot, "MAX_CHUNK_ROWS", 2)
        patch.setattr(store_snapshot, "MAX_VISITED_ROWS", 3)
        export = machine.export()
        chunks = []
        meanwhile = []
        for batch in during:
            if batch is None:
                chunks += [next(export, b"")]
            else:
                meanwhile += [(batch, apply(machine, [batch]))]
        chunks += export
        chunks = [chunk for chunk in chunks if chunk]
        assert chunks == export_chunks(idle), "the same as if nothing had been written meanwhile"
    other = restore_from_chunks(chunks)
    assert get_visible_state(other) == get_visible_state(idle)
    for batch, results in meanwhile:
        assert apply(other, [batch]) == results
    assert apply(other, after) == apply(machine, after)
    assert export_chunks(other) == export_chunks(machine)


@pytest.mark.slow
def test_large_export_is_unaffected_by_concurrent_puts_and_deletes() -> None:
    """Keys are updated, created and deleted on both sides of the export's position, over several chunks."""
    rng = random.Random(2)
    machine = make_machine_with_keys(6_000)
    before = export_chunks(machine)
    state = get_visible_state(machine)
    assert len(before) > 8
    names = [name for name, _ in state[1]]
    chunks = []
    for chunk in machine.export():
        chunks.append(chunk)
        for name in rng.sample(names, 400):
            machine.store.put(name, b"changed", None)
            machine.store.delete(name[:-1] + b"x")
        for name in rng.sample(names, 200):
            machine.store.delete(name)
            machine.store.put(name[:-1] + b"x", b"new", None)
    assert get_visible_state(machine)[1] != state[1]
    assert [chunk for chunk in chunks if chunk] == before
    assert get_visible_state(restore_from_chunks(before)) == state
    assert get_visible_state(restore_from_chunks(chunks)) == state, "empty chunks change nothing"


def test_export_includes_last_keys_even_if_deleted_before_being_read() -> None:
    machine = make_machine_with_keys(3_000)
    before = export_chunks(machine)
    names = [name for name, _ in get_visible_state(machine)[1]]
    export = machine.export()
    chunks = [next(export), next(export)]
    for name in names[-5:]:
        machine.store.delete(name)
    assert [*chunks, *export] == before


@pytest.mark.parametrize(
    "old",
    [
        store_snapshot.MAX_VISITED_ROWS - 1,
        store_snapshot.MAX_VISITED_ROWS,
        store_snapshot.MAX_VISITED_ROWS + 1,
    ],
)
def test_export_visits_bounded_number_of_keys_per_chunk_despite_many_new_keys(
    old: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A key that belongs to the export lies at the boundary between two steps."""
    machine = KvMachine()
    for name in (b"%06d" % (old - 1), b"z"):
        machine.store.put(name, b"", None)
    before = export_chunks(machine)
    export = machine.export()
    for number in range(5 * store_snapshot.MAX_VISITED_ROWS):
        if number != old - 1:
            machine.store.put(b"%06d" % number, b"", None)
    visited: list[bytes] = []

    def mod_revision_of(row: bytes) -> int:
        visited.append(row)
        return row_module.unpack_mod_revision(row)

    monkeypatch.setattr(store_snapshot, "unpack_mod_revision", mod_revision_of)
    chunks = [next(export) for _ in before[:-1]]
    for _ in range(5):
        assert next(export) == b""
        assert len(visited) == store_snapshot.MAX_VISITED_ROWS
        visited.clear()
    assert [*chunks, *export] == before


def test_export_chunk_boundaries_do_not_depend_on_concurrent_writes() -> None:
    """The first chunk's range gains more new keys than one step visits."""
    machine = KvMachine()
    for number in range(900):
        machine.store.put(b"%c%06d" % (b"a" if number < 300 else b"z", number), bytes(100), None)
    before = export_chunks(machine)
    assert len(export_key_chunks(machine)) == 2
    export = machine.export()
    for number in range(2 * store_snapshot.MAX_VISITED_ROWS):
        machine.store.put(b"m%06d" % number, b"", None)
    assert [chunk for chunk in export if chunk] == before


def test_key_chunks_are_limited_to_about_64_kib_and_by_key_count() -> None:
    *full, last = export_key_chunks(make_machine_with_keys(6_000))
    assert full
    assert all(64 << 10 <= len(chunk) <= 70 << 10 for chunk in full)
    assert len(last) <= 70 << 10
    small = KvMachine()
    for number in range(2_500):
        small.store.put(b"%d" % number, b"", None)
    assert len(export_key_chunks(small)) == 3


def test_store_snapshot_retains_old_values_only_of_changed_keys_not_yet_read() -> None:
    machine = make_machine_with_keys(3_000)
    names = [name for name, _ in get_visible_state(machine)[1]]
    snapshot = machine.store.open_snapshot()
    assert snapshot.read_chunk()
    for _ in range(3):
        for name in [names[0], names[-1], names[-2]]:
            machine.store.put(name, b"again", None)
        machine.store.delete(names[-3])
        machine.store.put(b"~new", b"", None)
        machine.store.put(b"~new", b"again", None)
        machine.store.delete(b"~new")
        machine.store.put(names[-3], b"anew", None)
    assert sorted(key for key, _ in snapshot._retained_rows) == names[-3:]
    assert snapshot.retained_bytes == sum(len(key) + len(row) for key, row in snapshot._retained_rows)
    while not snapshot.is_exhausted:
        snapshot.read_chunk()
    assert not snapshot._retained_rows
    assert snapshot.retained_bytes == 0


def test_export_beyond_open_snapshot_limit_raises_until_another_closes_or_finishes() -> None:
    machine = make_machine_with_keys(2_000)
    export, *others = [machine.export() for _ in range(MAX_OPEN_SNAPSHOTS)]
    next(export)
    with pytest.raises(RuntimeError, match="open snapshots"):
        machine.export()
    export.close()
    export.close()
    assert list(export) == []
    second = machine.export()
    export.close()
    with pytest.raises(RuntimeError):
        machine.export()
    assert len(list(second)) > 2
    third = machine.export()  # an exhausted export closes automatically
    assert len({tuple(filter(None, exporter)) for exporter in [*others, third]}) == 1


def test_concurrent_exports_each_reflect_state_at_their_start() -> None:
    rng = random.Random(3)
    machine = make_machine_with_keys(3_000)
    names = [name for name, _ in get_visible_state(machine)[1]]
    open_exports: list[tuple[StateExporter, list[bytes], list[bytes]]] = []
    for _ in range(MAX_OPEN_SNAPSHOTS - 1):
        open_exports.append((machine.export(), [], export_chunks(machine)))
        for export, read, _ in open_exports:
            read.append(next(export))
        for name in rng.sample(names, 300):
            machine.store.put(name, rng.randbytes(8), None)
        for name in rng.sample(names, 100):
            machine.store.delete(name)
    for export, read, chunks in open_exports:
        assert [chunk for chunk in (*read, *export) if chunk] == chunks


def test_closed_or_exhausted_export_retains_no_old_values() -> None:
    machine = make_machine_with_keys(2_000)
    last = get_visible_state(machine)[1][-1][0]
    for end in (StateExporter.close, list):
        export = machine.export()
        next(export)
        end(export)
        machine.store.put(last, b"changed", None)
        assert not export._store_snapshot._retained_rows


def test_export_does_not_retain_trimmed_changes_that_it_has_written() -> None:
    machine = KvMachine()
    history = machine.store.history
    for version in range(8):
        machine.store.put(b"key", bytes([version]) * BLOCK_BYTES, None)
    rows = [new_row for _, _, _, new_row in history.changes_since(0)]
    expected = export_chunks(machine)
    export = machine.export()
    history.compact(machine.store.revision)
    history.free_compacted()

    # The header, and five blocks of one change each.
    chunks = [next(export) for _ in range(6)]
    # The other two references are the list's and the argument.
    is_retained = [sys.getrefcount(rows[index]) > 2 for index in range(len(rows))]
    assert is_retained == [False] * 3 + [True] * 5, "the fifth change has the fourth row as its old row"
    assert [chunk for chunk in (*chunks, *export) if chunk] == expected


@pytest.mark.slow
def test_restore_replaces_state_only_at_finish_and_leaves_open_export_intact() -> None:
    source = make_machine_with_keys(3_000)
    machine = make_machine_with_keys(2_000, seed=5)
    store = machine.store
    state = get_visible_state(machine)
    open_export = machine.export()
    expected = export_chunks(make_machine_with_keys(2_000, seed=5))
    restore = machine.create_restorer()
    chunks = [next(open_export)]
    for chunk in export_chunks(source):
        assert get_visible_state(machine) == state
        restore.feed(chunk)
    assert restore.finish() is machine
    assert machine.store is store, "whoever reads the store goes on reading it"
    assert get_visible_state(machine) == get_visible_state(source)
    assert apply(machine, [(BatchId("n1", 1, 1, 1), [encode_put(b"k", b"")])]) == apply(
        source, [(BatchId("n1", 1, 1, 1), [encode_put(b"k", b"")])]
    )
    chunks += open_export
    assert chunks == expected, "an export goes on to its end"
    assert export_chunks(machine) == export_chunks(source)


def test_batch_deduplication_survives_snapshot_restore() -> None:
    machine = KvMachine()
    batches = [
        (BatchId("n1", 2, seq, low), [encode_put(b"k", b"%d" % seq)])
        for seq, low in [(1, 1), (4, 1), (7, 3), (2**63, 3)]
    ]
    apply(machine, batches)
    other = restore_from_chunks(export_chunks(machine))
    for dropped in (*batches, (BatchId("n1", 1, 9, 1), []), (BatchId("n1", 2, 2, 1), [])):
        (applied,) = apply(other, [dropped])
        assert applied is not None
        assert applied.results is None
    (applied,) = apply(other, [(BatchId("n1", 2, 3, 1), [encode_put(b"k", b"")])])
    assert applied is not None
    assert applied.results == [PutResult(5, 5)]


@pytest.mark.slow
def test_store_replaced_by_restore_is_freed_incrementally() -> None:
    machine = make_machine_with_keys(20_000)
    restore = machine.create_restorer()
    for chunk in export_chunks(KvMachine()):
        restore.feed(chunk)
    restore.finish()
    before = len(machine._buckets_to_free)
    sizes = []
    for seq in range(1, before):
        apply(machine, [(BatchId("n1", 1, seq, seq), [])])
        sizes.append(len(machine._buckets_to_free))
    assert sizes[0] < before
    assert sizes[-1] == 0
    assert all(earlier - later <= 8 for earlier, later in zip([before, *sizes], sizes, strict=False))
