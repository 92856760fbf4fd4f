"""A sorted map from bytes to bytes that avoids long pauses for resizing.

The keys are partitioned into *buckets*: key ranges with at most ``MAX_BUCKET_KEYS`` keys, located by binary
search over their first keys. A bucket is a plain dict. It is sorted lazily on iteration, and stays sorted
until a key is added. A single dict would be resized in one step, which takes 40 ms at 700,000 keys. Splitting
a bucket takes half a millisecond.

A bucket that holds rows of a special kind has a *stamp*, which is replaced whenever it gains one. So a search
for such rows can skip the other buckets, and tell whether its earlier result for a bucket is still complete.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain, islice
from typing import NamedTuple

# A dict's hash table fits 341 keys into 512 slots, or 682 keys into 1,024; one more key doubles the table.
# Keep buckets small: in a store of a million keys, sorting one takes 0.2 ms, and a command may have dozens of
# ranges, each in a different bucket.
MAX_BUCKET_KEYS = 682

Bucket = dict[bytes, bytes]


class StampedRange(NamedTuple):
    """The part ``[start, end)`` of a bucket that has ``stamp``. An ``end`` of None is unbounded."""

    start: bytes
    end: bytes | None
    stamp: object


class OrderedRows:
    """A sorted map from keys to values (*rows*), stored as four parallel lists with one element per bucket.

    ``_first_keys[i] <= key < _first_keys[i + 1]`` holds for every key in ``_buckets[i]``. ``_is_sorted[i]``
    is True if that bucket's keys are known to be in order. ``_stamps[i]`` is None only if the bucket has no
    row for which ``needs_stamp`` is true, provided that the owner calls ``stamp`` after writing such a row.
    """

    def __init__(
        self, max_bucket_keys: int = MAX_BUCKET_KEYS, needs_stamp: Callable[[bytes], bool] = bool
    ) -> None:
        self._max_bucket_keys = max_bucket_keys
        self._needs_stamp = needs_stamp
        self._half_bucket_keys = max_bucket_keys // 2
        # A bucket that shrinks to this size is merged with its neighbor if possible.
        self._merge_threshold = self._half_bucket_keys // 4
        # Buckets that grow at the same rate would all split at the same time, hundreds in one batch of puts.
        # To spread the splits out, a bucket splits early, at 5/8 full, unless there was a recent split.
        self._early_split_threshold = max_bucket_keys * 5 // 8
        self._keys_between_early_splits = max_bucket_keys - self._early_split_threshold
        self._len_at_last_split = 0
        self._first_keys: list[bytes] = [b""]
        self._buckets: list[Bucket] = [{}]
        self._is_sorted = [True]
        self._stamps: list[object | None] = [None]
        self._len = 0

    def __len__(self) -> int:
        return self._len

    def find_bucket(self, key: bytes) -> Bucket:
        """Return the bucket for ``key``. Callers may replace its rows, but must not add or remove keys."""
        return self._buckets[bisect_right(self._first_keys, key) - 1]

    def add(self, key: bytes, row: bytes) -> None:
        """Add ``key``, which must be new."""
        index = bisect_right(self._first_keys, key) - 1
        bucket_size = len(self._buckets[index])
        if bucket_size >= self._early_split_threshold and (
            bucket_size >= self._max_bucket_keys
            or abs(self._len - self._len_at_last_split) >= self._keys_between_early_splits
        ):
            self._split_bucket(index)
            if key >= self._first_keys[index + 1]:
                index += 1
        self._buckets[index][key] = row
        self._is_sorted[index] = False
        self._len += 1

    def extend(self, keys: Sequence[bytes], rows: Sequence[bytes]) -> None:
        """Append rows in bulk. ``keys`` must be sorted, and greater than all existing keys."""
        start = 0
        while start < len(keys):
            # Fill buckets only halfway, as a split would, which leaves space for later keys.
            if len(self._buckets[-1]) >= self._half_bucket_keys:
                self._first_keys.append(keys[start])
                self._buckets.append({})
                self._is_sorted.append(True)
                self._stamps.append(None)
            end = start + self._half_bucket_keys - len(self._buckets[-1])
            self._buckets[-1].update(zip(keys[start:end], rows[start:end], strict=True))
            start = end
        self._len += len(keys)

    def remove(self, key: bytes) -> bytes | None:
        """Remove ``key``, and return its row, or None if it didn't exist."""
        index = bisect_right(self._first_keys, key) - 1
        bucket = self._buckets[index]
        if (row := bucket.pop(key, None)) is not None:
            self._len -= 1
            if len(bucket) <= self._merge_threshold and len(self._buckets) > 1:
                # Merge with the previous bucket, or with the next if this is the first.
                self._maybe_merge_with_next(index - 1 if index else index)
        return row

    def remove_many(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """Remove ``keys`` in bulk, and return their rows, with None for each missing key.

        This is faster than calling ``remove`` repeatedly, because each bucket is merged at most once.
        """
        first_keys = self._first_keys
        buckets = self._buckets
        indexes = [bisect_right(first_keys, key) - 1 for key in keys]
        # ``find_bucket`` gives a draft its own copy.
        touched = {index: self.find_bucket(first_keys[index]) for index in set(indexes)}
        rows = [touched[index].pop(key, None) for index, key in zip(indexes, keys, strict=True)]
        self._len -= len(rows) - rows.count(None)
        underfull = [index for index, bucket in touched.items() if len(bucket) <= self._merge_threshold]
        # Go backwards, because a merge shifts the indexes of all later buckets.
        for index in sorted(underfull, reverse=True):
            if len(buckets) > 1:
                self._maybe_merge_with_next(index - 1 if index else index)
        return rows

    def stamp(self, key: bytes) -> None:
        """Give the key's bucket a new stamp."""
        self._stamps[bisect_right(self._first_keys, key) - 1] = object()

    def find_stamped_range(self, start: bytes, end: bytes | None) -> StampedRange | None:
        """Return the first part of ``[start, end)`` that lies in a bucket with a stamp, if there is one."""
        if end is not None and end <= start:
            return None
        first_keys = self._first_keys
        stamps = self._stamps
        stop = len(first_keys) if end is None else bisect_left(first_keys, end)
        for index in range(bisect_right(first_keys, start) - 1, stop):
            if stamps[index] is not None:
                part_end = first_keys[index + 1] if index + 1 < stop else end
                return StampedRange(max(start, first_keys[index]), part_end, stamps[index])
        return None

    def first_key(self) -> bytes | None:
        """Return the smallest key, or None if the map is empty."""
        return next(iter(self._ensure_bucket_sorted(0)), None)

    def iter_ascending(self, start: bytes, end: bytes | None = None) -> Iterator[tuple[bytes, bytes]]:
        """Iterate over the (key, row) pairs with ``start <= key < end``. An ``end`` of None is unbounded.

        Keys must not be added or removed during the iteration.
        """
        return chain.from_iterable(self._iter_range_by_bucket(start, end, reverse=False))

    def iter_descending(self, end: bytes | None, start: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        """Iterate like ``iter_ascending``, but in descending key order."""
        return chain.from_iterable(self._iter_range_by_bucket(start, end, reverse=True))

    def _iter_range_by_bucket(
        self, start: bytes, end: bytes | None, *, reverse: bool
    ) -> Iterator[Iterable[tuple[bytes, bytes]]]:
        """Yield each bucket's part of a range as a built-in iterator, so that no Python code runs per row."""
        first_bucket = bisect_right(self._first_keys, start) - 1
        last_bucket = len(self._first_keys) - 1 if end is None else bisect_right(self._first_keys, end) - 1
        indexes = (
            range(last_bucket, first_bucket - 1, -1) if reverse else range(first_bucket, last_bucket + 1)
        )
        for index in indexes:
            bucket = self._ensure_bucket_sorted(index)
            start_offset = self._count_keys_below(start, index) if index == first_bucket else 0
            end_offset = (
                self._count_keys_below(end, index)
                if index == last_bucket and end is not None
                else len(bucket)
            )
            if reverse:
                yield islice(reversed(bucket.items()), len(bucket) - end_offset, len(bucket) - start_offset)
            else:
                yield islice(bucket.items(), start_offset, end_offset)

    def count(self, start: bytes, end: bytes | None) -> int:
        """Count the keys with ``start <= key < end``. An ``end`` of None is unbounded."""
        if end is not None and end <= start:
            return 0
        first_bucket = bisect_right(self._first_keys, start) - 1
        last_bucket = len(self._first_keys) - 1 if end is None else bisect_right(self._first_keys, end) - 1
        count_before_last_bucket = sum(map(len, self._buckets[first_bucket:last_bucket]))
        count_before_start = self._count_keys_below(start, first_bucket)
        count_in_last_bucket = (
            len(self._buckets[last_bucket]) if end is None else self._count_keys_below(end, last_bucket)
        )
        return count_before_last_bucket - count_before_start + count_in_last_bucket

    def _count_keys_below(self, key: bytes, bucket_index: int) -> int:
        """Count a bucket's keys below ``key``, without sorting the bucket."""
        bucket = self._buckets[bucket_index]
        if self._is_sorted[bucket_index]:
            return bisect_left(list(bucket), key)
        # A faster form of ``sum(key > other for other in bucket)``.
        return sum(map(key.__gt__, bucket))

    def copy(self) -> OrderedRows:
        """Return an independent copy. This takes about 2 ms per 100,000 keys."""
        clone = OrderedRows(self._max_bucket_keys, self._needs_stamp)
        clone._len = self._len
        clone._first_keys = self._first_keys.copy()
        clone._is_sorted = self._is_sorted.copy()
        clone._stamps = self._stamps.copy()
        clone._buckets = list(map(dict.copy, self._buckets))
        return clone

    def publish_draft(self, draft: OrderedRows) -> None:
        """Adopt the contents of ``draft`` (see ``CopyOnWriteRows``), which must not be used afterwards."""
        self._first_keys = draft._first_keys
        self._buckets = draft._buckets
        self._is_sorted = draft._is_sorted
        self._stamps = draft._stamps
        self._len = draft._len

    def list_buckets(self) -> list[Bucket]:
        """Return all buckets, so that they can be freed gradually. Freeing a million rows takes 100 ms."""
        return self._buckets.copy()

    def _ensure_bucket_sorted(self, index: int) -> Bucket:
        bucket = self._buckets[index]
        if not self._is_sorted[index]:
            # Rebuild the dict instead of caching a tuple of sorted keys. The garbage collector would visit
            # every key of such a tuple, too, which takes 70 ms for 700 new tuples.
            bucket = self._buckets[index] = {key: bucket[key] for key in sorted(bucket)}
            self._is_sorted[index] = True
        return bucket

    def _split_bucket(self, index: int) -> None:
        bucket = self._buckets[index]
        keys = sorted(self._buckets[index])
        middle = len(keys) // 2
        halves = [{key: bucket[key] for key in half} for half in (keys[:middle], keys[middle:])]
        self._len_at_last_split = self._len
        self._buckets[index : index + 1] = halves
        self._is_sorted[index : index + 1] = [True, True]
        stamp = self._stamps[index]
        self._stamps[index : index + 1] = [
            stamp if stamp is not None and any(map(self._needs_stamp, half.values())) else None
            for half in halves
        ]
        self._first_keys.insert(index + 1, keys[middle])

    def _maybe_merge_with_next(self, index: int) -> None:
        """Merge the bucket with the next one, unless the result would soon have to be split again."""
        bucket = self._buckets[index]
        next_bucket = self._buckets[index + 1]
        if bucket and next_bucket and len(bucket) + len(next_bucket) > self._half_bucket_keys:
            return
        self._buckets[index : index + 2] = [{**bucket, **next_bucket}]
        self._is_sorted[index : index + 2] = [self._is_sorted[index] and self._is_sorted[index + 1]]
        has_stamp = any(self._stamps[index : index + 2])
        self._stamps[index : index + 2] = [object() if has_stamp else None]
        del self._first_keys[index + 1]


class CopyOnWriteRows(OrderedRows):
    """A *draft*: a copy-on-write copy of ``original``, for staging changes that readers must not see yet.

    ``original`` must not be modified until the draft is passed to its ``publish_draft``.
    """

    def __init__(self, original: OrderedRows) -> None:
        super().__init__(original._max_bucket_keys, original._needs_stamp)
        self._len = original._len
        self._first_keys = original._first_keys.copy()
        self._is_sorted = original._is_sorted.copy()
        self._stamps = original._stamps.copy()
        self._buckets = original._buckets.copy()
        self._original = original

    def find_bucket(self, key: bytes) -> Bucket:
        """Return the bucket for ``key``, after copying it if it is still shared with the original."""
        index = bisect_right(self._first_keys, key) - 1
        # When a reader sorts a bucket, the original replaces it with a new dict. The old dict then belongs to
        # this draft alone, and needs no copy.
        if self._buckets[index] is self._original.find_bucket(key):
            self._buckets[index] = self._buckets[index].copy()
        return self._buckets[index]

    def _unshare_bucket(self, key: bytes) -> None:
        """Give this draft its own copy of the key's bucket, so that the base class may modify it."""
        self.find_bucket(key)

    def add(self, key: bytes, row: bytes) -> None:
        self._unshare_bucket(key)
        super().add(key, row)

    def remove(self, key: bytes) -> bytes | None:
        self._unshare_bucket(key)
        return super().remove(key)
