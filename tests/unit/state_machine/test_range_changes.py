"""Tests for the cache through which a listing's pages share the changes since its revision."""

import tracemalloc

import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftkv.state_machine.commands.commands import PurgeKeyHistory, TrimHistory, encode
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.store import history, range_reader
from raftkv.state_machine.store.history import CompactedError
from raftkv.state_machine.store.range_changes import MAX_CACHED_RANGES
from raftkv.state_machine.store.range_reader import RangeReader
from raftkv.state_machine.store.row import pack_row
from raftkv.state_machine.store.store import Store
from tests.support.scale import examples
from tests.support.state_machine.harness import StateMachineHarness, export_chunks
from tools.harness.encoded import encode_compact, encode_put

KEYS = st.text("abc", min_size=1, max_size=2).map(str.encode)
# Each dict is one revision. A value of None deletes the key.
COMMITS = st.lists(st.dictionaries(KEYS, st.none() | st.binary(max_size=2), min_size=1), max_size=3)
# (revision, start, end)
RANGES = st.tuples(st.integers(0, 4), st.just(b"") | KEYS, st.none() | KEYS)


def open_reader(store: Store, revision: int, start: bytes = b"", end: bytes | None = None) -> RangeReader:
    """Return a reader that uses the cache, and has caught up."""
    reader = RangeReader(store, revision, start, end, use_cache=True)
    while not reader.catch_up():
        pass
    return reader


def is_cached(store: Store, revision: int, start: bytes = b"", end: bytes | None = None) -> bool:
    """Return whether a new reader finds changes that are already processed."""
    return RangeReader(store, revision, start, end, use_cache=True).changed_key_count > 0


def put_keys(store: Store, count: int, value: bytes | None = b"") -> None:
    store.apply_writes([(b"k%d" % number, value, None) for number in range(count)])


def read_values(reader: RangeReader) -> dict[bytes, bytes]:
    return {key: item.value for key, item in reader.read_page(10_000).items}


@pytest.fixture
def harness() -> StateMachineHarness:
    """A state machine whose key has three versions, with the first two revisions in the cache."""
    harness = StateMachineHarness()
    for value in (b"1", b"2", b"3"):
        harness.execute(encode_put(b"k", value))
    for revision in (1, 2):
        open_reader(harness.machine.store, revision)
    assert len(harness.machine.store.history.range_cache) == 2
    return harness


@pytest.mark.slow
@given(
    steps=st.lists(st.tuples(COMMITS, RANGES), min_size=2, max_size=8),
    reverse=st.booleans(),
    max_bytes=st.sampled_from([0, 5_000, 1 << 20]),
)
@examples(200)
def test_interleaved_readers_each_see_only_their_revision_and_range(
    *,
    steps: list[tuple[list[dict[bytes, bytes | None]], tuple[int, bytes, bytes | None]]],
    reverse: bool,
    max_bytes: int,
) -> None:
    store = Store()
    store.max_range_cache_bytes = max_bytes
    rows_by_revision: list[list[tuple[bytes, bytes]]] = [[]]
    readers = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(range_reader, "MAX_CHANGES_PER_CATCH_UP", 2)
        for commits, (wanted_revision, start, end) in steps:
            for values in commits:
                new = store.revision + 1
                store.commit(
                    {key: None if v is None else pack_row(v, new, new, 1, None) for key, v in values.items()}
                )
                rows_by_revision.append(list(store.iter_rows(b"", None)))
            revision = min(wanted_revision, store.revision)
            reader = RangeReader(store, revision, start, end, use_cache=True)
            # The reader is interrupted, perhaps within a revision, and others continue its work.
            reader.catch_up()
            rows = [(k, row) for k, row in rows_by_revision[revision] if start <= k and (not end or k < end)]
            readers.append((reader, sorted(rows, reverse=reverse)))
        for reader, rows in readers:
            while not reader.catch_up():
                pass
            assert reader.read_rows(100, None, reverse=reverse) == (rows, None)
            assert reader.count() == len(rows)


def test_reads_at_current_revision_and_without_use_cache_are_not_cached() -> None:
    store = Store()
    put_keys(store, 2)
    open_reader(store, store.revision)
    RangeReader(store, 1, b"", None).catch_up()
    assert len(store.history.range_cache) == 0


def test_cache_is_not_part_of_replicated_state(harness: StateMachineHarness) -> None:
    chunks = export_chunks(harness.machine)
    harness.machine.store.history.range_cache.clear()
    assert export_chunks(harness.machine) == chunks


# -- limits ------------------------------------------------------------------------------------------------


def test_least_recently_used_listing_is_evicted_at_size_limit() -> None:
    store = Store()
    put_keys(store, 100)
    for revision in (1, 2, 1):
        open_reader(store, revision)
    store.max_range_cache_bytes = store.history.range_cache.size_bytes
    open_reader(store, 3)
    assert store.history.range_cache.size_bytes <= store.max_range_cache_bytes
    assert is_cached(store, 1)
    assert is_cached(store, 3)
    assert not is_cached(store, 2)


def test_listing_that_outgrows_size_limit_leaves_cache_and_stays_correct() -> None:
    store = Store()
    store.max_range_cache_bytes = 10_000
    put_keys(store, 500, b"old")
    put_keys(store, 10, b"new")
    reader = open_reader(store, 500)
    assert len(store.history.range_cache) == 1
    put_keys(store, 500, b"new")
    assert reader.catch_up()
    assert len(store.history.range_cache) == 0
    assert list(read_values(reader).values()) == [b"old"] * 500


def test_readers_that_never_read_are_bounded_in_number_and_by_size_of_their_bounds() -> None:
    store = Store()
    put_keys(store, 2 * MAX_CACHED_RANGES)
    for revision in range(store.revision):
        RangeReader(store, revision, b"k", b"l", use_cache=True)
    assert len(store.history.range_cache) == MAX_CACHED_RANGES
    store.max_range_cache_bytes = 100_000
    for revision in range(10):
        RangeReader(store, revision, b"a" * 20_000, b"z" * 20_000, use_cache=True)
    assert len(store.history.range_cache) == 2


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["create", "update", "delete"])
def test_size_estimate_is_between_one_and_three_times_actual_memory(kind: str) -> None:
    store = Store()
    if kind != "create":
        put_keys(store, 10_000, bytes(200))
    revision = store.revision
    put_keys(store, 10_000, None if kind == "delete" else bytes(200))
    tracemalloc.start()
    try:
        open_reader(store, revision)
        actual_bytes, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert actual_bytes <= store.history.range_cache.size_bytes <= 3 * actual_bytes


# -- invalidation ------------------------------------------------------------------------------------------


@pytest.mark.parametrize("command", [encode_compact(2), encode(TrimHistory(2))], ids=["compact", "trim"])
def test_compaction_drops_only_listings_of_compacted_revisions(
    harness: StateMachineHarness, command: bytes
) -> None:
    store = harness.machine.store
    harness.execute(command)
    assert len(store.history.range_cache) == 1
    assert is_cached(store, 2)
    with pytest.raises(CompactedError):
        open_reader(store, 1)
    assert len(store.history.range_cache) == 1


def test_history_size_limit_drops_listing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(history, "MAX_CHANGES", 1)
    store = Store()
    put_keys(store, 2)
    open_reader(store, 1)
    put_keys(store, 3, bytes(history.BLOCK_BYTES))
    assert store.history.compacted_revision > 1
    assert len(store.history.range_cache) == 0


def test_purge_drops_all_listings(harness: StateMachineHarness) -> None:
    harness.execute(encode(PurgeKeyHistory(b"k")))
    assert len(harness.machine.store.history.range_cache) == 0
    with pytest.raises(CompactedError):
        open_reader(harness.machine.store, 2)


def test_installed_snapshot_drops_all_listings_and_keeps_size_limit(harness: StateMachineHarness) -> None:
    store = harness.machine.store
    store.max_range_cache_bytes = 12_345
    other = KvMachine()
    put_keys(other.store, 3, b"other")
    restorer = harness.machine.create_restorer()
    for chunk in export_chunks(other):
        restorer.feed(chunk)
    restorer.finish()
    assert len(store.history.range_cache) == 0
    assert store.max_range_cache_bytes == 12_345
    assert read_values(open_reader(store, 1)) == {b"k0": b"other"}


def test_import_that_adds_to_processed_revision_drops_listings(harness: StateMachineHarness) -> None:
    store = harness.machine.store
    row = pack_row(b"late", 3, 3, 1, None)
    store.import_rows([(b"late", row)])
    store.history.import_changes([(3, b"late", None, row)])
    assert read_values(open_reader(store, 2)) == {b"k": b"2"}
