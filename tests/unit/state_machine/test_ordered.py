"""Tests for ``OrderedRows``: equivalence to a sorted dict, bucket splits and merges, and lazy sorting."""

import gc
import random
from itertools import pairwise, takewhile

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from raftkv.state_machine.store.ordered import MAX_BUCKET_KEYS, OrderedRows
from raftkv.state_machine.store.slices import batched
from tests.support.scale import examples

KEYS = st.binary(max_size=2).map(lambda key: bytes(byte % 8 for byte in key))
SPECIAL = b"special"


class OrderedRowsAgainstDict(RuleBasedStateMachine):
    def __init__(self) -> None:
        super().__init__()
        self.rows = OrderedRows(max_bucket_keys=8, needs_stamp=SPECIAL.__eq__)
        self.known: dict[bytes, bytes] = {}
        # For each key, the stamps that it had before it last became special.
        self.outdated_stamps: dict[bytes, list[object]] = {}

    @initialize(keys=st.sets(KEYS))
    def begin(self, keys: set[bytes]) -> None:
        for batch in batched(sorted(keys), 7):
            self.rows.extend(batch, [b"appended"] * len(batch))
        self.known = dict.fromkeys(keys, b"appended")

    @rule(key=KEYS, row=st.binary(max_size=2))
    def put(self, key: bytes, row: bytes) -> None:
        if key in self.known:
            self.rows.find_bucket(key)[key] = row
        else:
            self.rows.add(key, row)
        self.known[key] = row

    @rule(key=KEYS)
    def put_special(self, key: bytes) -> None:
        if (part := self.rows.find_stamped_range(key, key + b"\0")) is not None:
            self.outdated_stamps.setdefault(key, []).append(part.stamp)
        self.put(key, SPECIAL)
        self.rows.stamp(key)

    @rule(start=KEYS, end=st.none() | KEYS)
    def find_special(self, start: bytes, end: bytes | None) -> None:
        found = []
        position: bytes | None = start
        while position is not None and (part := self.rows.find_stamped_range(position, end)):
            keys = [key for key, row in self.rows.iter_ascending(part.start, part.end) if row == SPECIAL]
            assert not any(part.stamp in self.outdated_stamps.get(key, ()) for key in keys)
            found += keys
            position = part.end
        special = sorted(key for key, row in self.known.items() if row == SPECIAL)
        assert found == [key for key in special if start <= key and (end is None or key < end)]

    @rule(data=st.data())
    def remove(self, data: st.DataObject) -> None:
        if self.known:
            key = data.draw(st.sampled_from(sorted(self.known)))
            self.rows.remove(key)
            del self.known[key]

    @rule(data=st.data())
    def remove_many(self, data: st.DataObject) -> None:
        for _ in range(7):
            self.remove(data)

    @rule(start=KEYS, end=KEYS, others=st.lists(KEYS))
    def remove_all(self, start: bytes, end: bytes, others: list[bytes]) -> None:
        keys = [*others, *(key for key in self.known if start <= key < end)]
        assert self.rows.remove_many(keys) == [self.known.pop(key, None) for key in keys]

    @rule(start=KEYS, end=st.none() | KEYS, reverse=st.booleans())
    def read(self, start: bytes, end: bytes | None, reverse: bool) -> None:
        actual = self.rows.iter_descending(end, start) if reverse else self.rows.iter_ascending(start, end)
        expected = [pair for pair in self.known.items() if start <= pair[0] and (not end or pair[0] < end)]
        assert list(actual) == ([] if end == b"" else sorted(expected, reverse=reverse))

    @invariant()
    def agree(self) -> None:
        assert len(self.rows) == len(self.known)
        assert all(self.rows.find_bucket(key).get(key) == row for key, row in self.known.items())

    @invariant()
    def buckets_are_neither_large_nor_many(self) -> None:
        sizes = sizes_of(self.rows)
        assert all(size <= 8 for size in sizes)
        assert sum(sizes) == len(self.known)
        assert all(sizes) or len(sizes) == 1


OrderedRowsAgainstDict.TestCase.settings = examples(60, stateful_step_count=40)
TestOrderedRows = OrderedRowsAgainstDict.TestCase


def sizes_of(rows: OrderedRows) -> list[int]:
    return [len(bucket) for bucket in rows.list_buckets()]


@pytest.mark.mostly_slow
@pytest.mark.parametrize("order", ["ascending", "descending", "random", "appended"])
def test_bucket_size_and_count_stay_bounded_for_sorted_reversed_random_and_bulk_inserts(order: str) -> None:
    keys = [b"%06d" % number for number in range(20 * MAX_BUCKET_KEYS)]
    if order == "descending":
        keys.reverse()
    elif order == "random":
        random.Random(1).shuffle(keys)
    rows = OrderedRows()
    if order == "appended":
        rows.extend(keys, [b""] * len(keys))
    else:
        for key in keys:
            rows.add(key, b"")
    assert max(sizes_of(rows)) <= MAX_BUCKET_KEYS // (2 if order == "appended" else 1), (
        "room for keys to come"
    )
    assert len(sizes_of(rows)) <= 54
    for key in keys[10:]:
        rows.remove(key)
    assert len(sizes_of(rows)) <= 2, "what is nearly empty is put together"


@pytest.mark.slow
def test_buckets_growing_at_same_rate_split_at_staggered_times() -> None:
    """Regression test: hundreds of buckets split within one batch of puts, which took 170 ms."""
    rows = OrderedRows()
    bucket_counts = [1]
    for number in range(200 * MAX_BUCKET_KEYS):
        rows.add(b"%03d/%06d" % (number % 100, number), b"")
        if number % 2_500 == 0:
            bucket_counts.append(len(sizes_of(rows)))
    assert max(after - before for before, after in pairwise(bucket_counts)) <= 12


def test_buckets_merge_only_if_merged_bucket_has_spare_capacity() -> None:
    rows = OrderedRows(max_bucket_keys=16)
    for number in range(17):
        rows.add(b"%02d" % number, b"")
    for key in (b"001", b"0000"):  # not in order
        rows.add(key, b"")
    for number in range(10):
        rows.remove(b"%02d" % number)
    assert sizes_of(rows) == [2, 7]
    rows.remove(b"10")
    rows.remove(b"0000")
    assert sizes_of(rows) == [7]


def test_merged_bucket_iterates_in_key_order() -> None:
    rows = OrderedRows(max_bucket_keys=16)
    for number in range(17):
        rows.add(b"%02d" % number, b"")
    for key in (b"001", b"0000"):
        rows.add(key, b"")
    for number in (8, 9, 10, *range(8)):
        rows.remove(b"%02d" % number)
    assert sizes_of(rows) == [8]
    assert [key for key, _ in rows.iter_ascending(b"")] == [
        b"0000",
        b"001",
        *(b"%d" % n for n in range(11, 17)),
    ]


def test_garbage_collector_visits_only_key_and_row_for_each_key() -> None:
    """``run_periodic_gc`` estimates the duration of a collection from this."""
    rng = random.Random(1)
    rows = OrderedRows()
    for number in rng.sample(range(100_000), 5 * MAX_BUCKET_KEYS):
        rows.add(b"%06d" % number, b"row")
    assert len(list(rows.iter_ascending(b""))) == len(rows)
    visited = gc.get_referents(*rows.list_buckets())
    assert len(visited) == 2 * len(rows)
    assert not any(map(gc.is_tracked, visited))


def test_short_scan_sorts_only_bucket_that_it_reads() -> None:
    """This keeps a short page of a large store cheap."""
    rows = OrderedRows()
    for number in reversed(range(10 * MAX_BUCKET_KEYS)):
        rows.add(b"%06d" % number, b"")
    before = sorted_buckets(rows)
    page = list(takewhile(lambda pair: pair[0] < b"000010", rows.iter_ascending(b"000005")))
    assert len(page) == 5
    assert sorted_buckets(rows) == before + 1


def sorted_buckets(rows: OrderedRows) -> int:
    return sum(list(bucket) == sorted(bucket) for bucket in rows.list_buckets())
