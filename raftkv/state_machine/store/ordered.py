"""An ordered map of bytes to bytes without long pauses for garbage collection or growth.

The keys are divided into *buckets*, ranges of at most ``MAX_BUCKET_KEYS`` keys, which are found by bisection
over their first keys. A bucket is a plain dict. It is sorted when it is iterated over, and stays sorted until
a key is added. Why not one dict and a sorted list of keys?

- A growing dict copies itself in one go, which takes 40 ms at 700,000 keys. A bucket is split in half a
  millisecond.
- The garbage collector doesn't track a dict that only has bytes (CPython 3.11 to 3.13). But it does track
  lists, and every full collection visits all of their elements.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice

# A dict of 341 keys just fits into a table of 512 slots, and one of 682 keys into 1,024; one more key doubles
# the table. NB: with a million keys, sorting such a bucket takes a fifth of a millisecond, and a command may
# have dozens of ranges, each in another bucket.
MAX_BUCKET_KEYS = 682

Bucket = dict[bytes, bytes]


class OrderedRows:
    """An ordered map of keys to rows, stored as three lists with one element per bucket.

    ``_first_keys[i] <= key < _first_keys[i + 1]`` holds for every key in ``_buckets[i]``. ``_is_sorted[i]`` says that
    the bucket's keys are known to be in order.
    """

    def __init__(self, max_bucket_keys: int = MAX_BUCKET_KEYS) -> None:
        self._max_keys = max_bucket_keys
        self._half_bucket_keys = max_bucket_keys // 2
        # A bucket with so few keys is merged with its neighbour if possible.
        self._merge_threshold = self._half_bucket_keys // 4
        # Buckets that grow at the same pace would all split at once, hundreds in a batch of puts. So a fairly
        # full bucket is split early if none was split while ``_split_interval`` keys were added.
        self._early_split_threshold = max_bucket_keys * 5 // 8
        self._split_interval = max_bucket_keys - self._early_split_threshold
        self._split_at_len = 0
        self._first_keys: list[bytes] = [b""]
        self._buckets: list[Bucket] = [{}]
        self._is_sorted = [True]
        self._len = 0

    def __len__(self) -> int:
        return self._len

    def find_bucket(self, key: bytes) -> Bucket:
        """The bucket for ``key``. Callers may replace rows in it, but not add or remove keys."""
        return self._buckets[bisect_right(self._first_keys, key) - 1]

    def add(self, key: bytes, row: bytes) -> None:
        """Add ``key``, which must be new."""
        at = bisect_right(self._first_keys, key) - 1
        size = len(self._buckets[at])
        if size >= self._early_split_threshold and (
            size >= self._max_keys or abs(self._len - self._split_at_len) >= self._split_interval
        ):
            self._split_bucket(at)
            at += key >= self._first_keys[at + 1]
        self._buckets[at][key] = row
        self._is_sorted[at] = False
        self._len += 1

    def extend(self, keys: Sequence[bytes], rows: Sequence[bytes]) -> None:
        """Add ``keys``, which must be in order and above all others, bucket by bucket."""
        at = 0
        while at < len(keys):
            if len(self._buckets[-1]) >= self._half_bucket_keys:
                self._first_keys.append(keys[at])
                self._buckets.append({})
                self._is_sorted.append(True)
            end = at + self._half_bucket_keys - len(self._buckets[-1])
            self._buckets[-1].update(zip(keys[at:end], rows[at:end], strict=True))
            at = end
        self._len += len(keys)

    def remove(self, key: bytes) -> bytes | None:
        """Remove ``key``. Returns its row; None if it had none."""
        at = bisect_right(self._first_keys, key) - 1
        bucket = self._buckets[at]
        if (row := bucket.pop(key, None)) is not None:
            self._len -= 1
            if len(bucket) <= self._merge_threshold and len(self._buckets) > 1:
                self._maybe_merge(at - 1 if at else at)
        return row

    def remove_all(self, keys: Sequence[bytes]) -> list[bytes | None]:
        """``remove`` for each key. Faster for many keys: each bucket is merged at most once."""
        firsts = self._first_keys
        buckets = self._buckets
        ats = [bisect_right(firsts, key) - 1 for key in keys]
        rows = [buckets[at].pop(key, None) for at, key in zip(ats, keys, strict=True)]
        self._len -= len(rows) - rows.count(None)
        for at in sorted({at for at in ats if len(buckets[at]) <= self._merge_threshold}, reverse=True):
            if len(buckets) > 1:
                self._maybe_merge(at - 1 if at else at)
        return rows

    def first_key(self) -> bytes | None:
        """The smallest key; None if there is none."""
        return next(iter(self._sorted_bucket(0)), None)

    def iter_ascending(self, start: bytes, end: bytes | None = None) -> Iterator[tuple[bytes, bytes]]:
        """The keys from ``start`` to before ``end`` (None: no end), with their rows. No key may be added or
        removed meanwhile.
        """
        return chain.from_iterable(self._iter_bucket_ranges(start, end, reverse=False))

    def iter_descending(self, end: bytes | None, start: bytes = b"") -> Iterator[tuple[bytes, bytes]]:
        """The same as ``iter_ascending``, in reverse order."""
        return chain.from_iterable(self._iter_bucket_ranges(start, end, reverse=True))

    def _iter_bucket_ranges(
        self, start: bytes, end: bytes | None, *, reverse: bool
    ) -> Iterator[Iterable[tuple[bytes, bytes]]]:
        """Yields each bucket's part of a range, in such a way that no Python code runs for each row."""
        first = bisect_right(self._first_keys, start) - 1
        last = len(self._first_keys) - 1 if end is None else bisect_right(self._first_keys, end) - 1
        for at in range(last, first - 1, -1) if reverse else range(first, last + 1):
            bucket = self._sorted_bucket(at)
            low = self._count_before(start, at) if at == first else 0
            high = self._count_before(end, at) if at == last and end is not None else len(bucket)
            if reverse:
                yield islice(reversed(bucket.items()), len(bucket) - high, len(bucket) - low)
            else:
                yield islice(bucket.items(), low, high)

    def count(self, start: bytes, end: bytes | None) -> int:
        """The number of keys from ``start`` to before ``end`` (None: no end)."""
        if end is not None and end <= start:
            return 0
        first = bisect_right(self._first_keys, start) - 1
        last = len(self._first_keys) - 1 if end is None else bisect_right(self._first_keys, end) - 1
        found = sum(map(len, self._buckets[first:last])) - self._count_before(start, first)
        return found + (len(self._buckets[last]) if end is None else self._count_before(end, last))

    def _count_before(self, key: bytes, at: int) -> int:
        bucket = self._buckets[at]
        return bisect_left(list(bucket), key) if self._is_sorted[at] else sum(map(key.__gt__, bucket))

    def copy(self) -> OrderedRows:
        """Returns an independent copy, which takes about 2 ms for 100,000 keys."""
        other = OrderedRows(self._max_keys)
        other._len = self._len
        other._first_keys, other._is_sorted = self._first_keys.copy(), self._is_sorted.copy()
        other._buckets = list(map(dict.copy, self._buckets))
        return other

    def publish_draft(self, draft: OrderedRows) -> None:
        """Take over the content of ``draft``, which must not be used afterwards."""
        self._first_keys, self._buckets, self._is_sorted = draft._first_keys, draft._buckets, draft._is_sorted
        self._len = draft._len

    def list_buckets(self) -> list[Bucket]:
        """All buckets, to free them one by one: a million rows at once take a tenth of a second."""
        return self._buckets.copy()

    def _sorted_bucket(self, at: int) -> Bucket:
        bucket = self._buckets[at]
        if not self._is_sorted[at]:
            # A tuple of the sorted keys would work, too. But the garbage collector would visit each key until
            # it has seen the tuple once, which takes 70 ms for 700 new tuples.
            bucket = self._buckets[at] = {key: bucket[key] for key in sorted(bucket)}
            self._is_sorted[at] = True
        return bucket

    def _split_bucket(self, at: int) -> None:
        bucket = self._buckets[at]
        keys = sorted(self._buckets[at])
        middle = len(keys) // 2
        halves = [{key: bucket[key] for key in half} for half in (keys[:middle], keys[middle:])]
        self._split_at_len = self._len
        self._buckets[at : at + 1] = halves
        self._is_sorted[at : at + 1] = [True, True]
        self._first_keys.insert(at + 1, keys[middle])

    def _maybe_merge(self, at: int) -> None:
        """Merge the bucket with the next one, unless the result would soon have to be split again."""
        bucket = self._buckets[at]
        following = self._buckets[at + 1]
        if bucket and following and len(bucket) + len(following) > self._half_bucket_keys:
            return
        self._buckets[at : at + 2] = [{**bucket, **following}]
        self._is_sorted[at : at + 2] = [self._is_sorted[at] and self._is_sorted[at + 1]]
        del self._first_keys[at + 1]


class CopyOnWriteRows(OrderedRows):
    """A copy-on-write copy of ``original``, to prepare changes that readers must not see yet. Until it is
    published, ``original`` may only be read.
    """

    def __init__(self, original: OrderedRows) -> None:
        super().__init__(original._max_keys)
        self._len = original._len
        self._first_keys = original._first_keys.copy()
        self._is_sorted = original._is_sorted.copy()
        self._buckets = original._buckets.copy()
        self._original = original

    def find_bucket(self, key: bytes) -> Bucket:
        at = bisect_right(self._first_keys, key) - 1
        # If a reader has sorted a bucket, the original has a new bucket, and the old bucket belongs to this
        # draft alone.
        if self._buckets[at] is self._original.find_bucket(key):
            self._buckets[at] = self._buckets[at].copy()
        return self._buckets[at]

    def add(self, key: bytes, row: bytes) -> None:
        self.find_bucket(key)
        super().add(key, row)

    def remove(self, key: bytes) -> bytes | None:
        self.find_bucket(key)
        return super().remove(key)

    def remove_all(self, keys: Sequence[bytes]) -> list[bytes | None]:
        # Copy each affected bucket, using one of its keys.
        for key in {bisect_right(self._first_keys, key): key for key in keys}.values():
            self.find_bucket(key)
        return super().remove_all(keys)
