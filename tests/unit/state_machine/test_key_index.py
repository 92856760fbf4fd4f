"""Tests for the history's key indexes, with which readers skip the changes of other keys."""

import sys
import tracemalloc
from random import Random

import pytest

from raftkv.state_machine.store import history, range_reader, watch
from raftkv.state_machine.store.history import BLOCK_BYTES
from raftkv.state_machine.store.range_reader import RangeReader
from raftkv.state_machine.store.row import pack_row
from raftkv.state_machine.store.store import Store
from raftkv.state_machine.store.watch import WatchHub

OTHER_CHANGES = 20_000


def commit_keys(store: Store, keys: list[bytes]) -> None:
    revision = store.revision + 1
    store.commit(dict.fromkeys(keys, pack_row(b"v", revision, revision, 1, None)))


def put_other_keys(store: Store, count: int) -> None:
    """Write keys on both sides of the prefix ``quiet``, ten per revision."""
    for first in range(0, count, 10):
        keys = [b"%c%d" % (b"az"[number % 2], number) for number in range(first, first + 10)]
        commit_keys(store, keys)


def count_pulls(store: Store, expected_revisions: list[int]) -> int:
    watcher = WatchHub(store, lambda work: None).watch_key(b"quiet", 0, lambda: None)
    pulls = [watcher.pull()]
    while pulls[-1].has_more:
        pulls.append(watcher.pull())
    assert [change[0] for pull in pulls for change in pull.changes] == expected_revisions
    return len(pulls)


def count_indexed_keys(store: Store) -> int:
    return sum(len(keys) for index in store.history._block_key_indexes for keys in index.values())


@pytest.fixture
def store() -> Store:
    """A store in which the key ``quiet`` was written at revision 1001, amid many other changes."""
    store = Store()
    put_other_keys(store, OTHER_CHANGES // 2)
    commit_keys(store, [b"quiet"])
    put_other_keys(store, OTHER_CHANGES // 2)
    return store


def test_later_watchers_skip_other_keys(store: Store) -> None:
    assert count_pulls(store, [1001]) >= OTHER_CHANGES // watch._CHANGES_SCANNED_PER_PULL
    assert count_pulls(store, [1001]) == 1


def test_pull_indexes_and_skips_bounded_number_of_chunks(
    store: Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    WatchHub(store, lambda work: None).watch_key(b"quiet", 0, lambda: None).pull()
    assert 0 < count_indexed_keys(store) <= watch._CHANGES_SCANNED_PER_PULL + 2 * history._CHUNK_CHANGES
    count_pulls(store, [1001])
    monkeypatch.setattr(watch, "_CHANGES_SCANNED_PER_PULL", 10)
    watcher = WatchHub(store, lambda work: None).watch_key(b"quiet", 0, lambda: None)
    watcher.pull()
    assert 0 < watcher.position * 10 <= 10 * history._CHUNK_CHANGES


def test_pull_indexes_bounded_part_of_large_revision() -> None:
    store = Store()
    commit_keys(store, [b"k%d" % number for number in range(OTHER_CHANGES)])
    WatchHub(store, lambda work: None).watch_key(b"quiet", 0, lambda: None).pull()
    assert count_indexed_keys(store) <= 2 * watch._CHANGES_SCANNED_PER_PULL + history._CHUNK_CHANGES


def test_writes_and_watchers_that_keep_up_build_no_index() -> None:
    store = Store()
    watcher = WatchHub(store, lambda work: None).watch_prefix(b"a", b"b", None, lambda: None)
    for _ in range(100):
        put_other_keys(store, 10)
        assert len(watcher.pull().changes) == 5
    assert count_indexed_keys(store) == 0


def test_listing_skips_other_keys_but_state_machine_does_not(store: Store) -> None:
    def count_steps(*, use_cache: bool) -> int:
        reader = RangeReader(store, 1, b"q", b"r", use_cache=use_cache)
        step_count = 1
        while not reader.catch_up():
            step_count += 1
        assert (reader.count(), reader.read_page(10).items) == (0, [])
        return step_count

    state_machine_steps = count_steps(use_cache=False)
    count_pulls(store, [1001])
    assert count_steps(use_cache=False) == state_machine_steps == 10
    assert count_steps(use_cache=True) == 2


@pytest.mark.mostly_slow
@pytest.mark.parametrize("seed", range(20))
def test_interleaved_listings_that_skip_other_keys_see_their_revision(
    monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """The listings share their progress, and are interrupted within revisions, by writes and compactions."""
    rng = Random(seed)
    monkeypatch.setattr(history, "BLOCK_BYTES", 3_000)
    monkeypatch.setattr(history, "_CHUNK_CHANGES", 3)
    monkeypatch.setattr(range_reader, "MAX_CHANGES_PER_CATCH_UP", rng.choice((4, 8, 40)))
    keys = [b"%c%d" % (folder, number) for folder in b"abc" for number in range(10)]
    store = Store()
    rows_by_revision: list[list[tuple[bytes, bytes]]] = [[]]
    listings: list[tuple[RangeReader, int, list[tuple[bytes, bytes]]]] = []
    for _ in range(300):
        revision = store.revision + 1
        row = pack_row(b"v", revision, revision, 1, None)
        changed_keys = rng.sample(keys, rng.choice((1, 1, 1, 2, 25)))
        store.commit({key: None if store.get(key) and rng.random() < 0.3 else row for key in changed_keys})
        rows_by_revision.append(list(store.iter_rows(b"", None)))
        if rng.random() < 0.03:
            store.history.compact(revision - rng.randrange(100))
        oldest = store.history.compacted_revision
        listings = [listing for listing in listings if listing[1] >= oldest]

        start = rng.choice(keys)
        end = rng.choice((start + b"\0", start[:1] + b"z"))
        revision = rng.choice((oldest, rng.randint(oldest, revision)))
        rows = [pair for pair in rows_by_revision[revision] if start <= pair[0] < end]
        listings.append((RangeReader(store, revision, start, end, use_cache=True), revision, rows))
        for reader, _, rows in rng.choices(listings, k=3):
            if any(reader.catch_up() for _ in range(rng.choice((1, 100)))):
                assert (reader.read_rows(100, None, reverse=False), reader.count()) == (
                    (rows, None),
                    len(rows),
                )


@pytest.mark.mostly_slow
@pytest.mark.parametrize("retained_revisions", [0, 500, 1999])
def test_index_retains_no_compacted_keys(retained_revisions: int) -> None:
    store = Store()
    key = bytes(bytearray(b"secret"))
    reference_count = sys.getrefcount(key)
    store.history.extend([(1, key, None, b"row")])
    store.revision = 1
    put_other_keys(store, OTHER_CHANGES)
    count_pulls(store, [])
    store.history.compact(store.revision - retained_revisions)
    while store.history._blocks_to_free:
        store.history.free_compacted()
    assert sys.getrefcount(key) == reference_count


def test_memory_budget_counts_index_whether_or_not_it_is_built(store: Store) -> None:
    size_bytes = store.history.size_bytes

    def find_trim_revisions() -> list[int]:
        limits = range(size_bytes - 2 * BLOCK_BYTES, size_bytes + BLOCK_BYTES, 10_000)
        return [store.history.find_compactable_revision(1 << 30, 0, limit) for limit in limits]

    trim_revisions = find_trim_revisions()
    tracemalloc.start()
    count_pulls(store, [1001])
    index_bytes, _ = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    assert (store.history.size_bytes, find_trim_revisions()) == (size_bytes, trim_revisions)
    assert store.history.find_compactable_revision(1 << 30, 0, size_bytes + index_bytes) > 0
    assert store.history.find_compactable_revision(1 << 30, 0, size_bytes + 2 * index_bytes) == 0
