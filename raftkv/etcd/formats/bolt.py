"""Reads and writes the files of bbolt, etcd's storage engine: named *buckets*, each a B+ tree of pages.

A page begins with a header, followed by elements of 16 bytes that point to their keys and values. It may
continue over several pages. Pages 0 and 1 say where the root is: a tree whose values are the buckets.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from struct import Struct
from typing import Any

KeyValuePair = tuple[bytes, bytes]

# The fields are: id, kind, number of elements, number of further pages.
_PAGE_HEADER = Struct("<QHHI")

# The fields are: magic, version, page size, flags, root, sequence, free list, pages, transaction.
_META = Struct("<IIIIQQQQQ")

# The fields are: whether it is a bucket, offset from the element, key size, value size.
_LEAF_ELEMENT = Struct("<IIII")

# The fields are: offset from the element, key size, page.
_BRANCH_ELEMENT = Struct("<IIQ")

# The fields are: root page, sequence. If the root is 0, the bucket's page follows inline.
_BUCKET_HEADER = Struct("<QQ")
_IS_BRANCH = 1
_IS_LEAF = 2
_IS_META = 4
_IS_FREE_LIST = 16
_MAGIC = 0xED0CDAED
_VERSION = 2
_MAX_DEPTH = 64

# This is the page size of the files that ``BoltWriter`` writes.
PAGE_BYTES = 4096
_FREE_LIST_PAGE = 2
_FIRST_PAGE = 3


class BoltReader:
    """Reads a bbolt file from its bytes or its ``mmap``. All methods raise ValueError if it is damaged."""

    def __init__(self, data: Any) -> None:
        self._data = data
        first = self._read_meta_page(0)
        sizes = [first[2]] if first else [1024 << shift for shift in range(8)]
        metas = list(filter(None, [first, *map(self._read_meta_page, sizes)]))
        if not metas:
            raise ValueError("it isn't a snapshot of etcd")
        _, _, self._page_bytes, _, root, _, _, pages, _ = max(metas, key=lambda meta: meta[-1])
        if pages * self._page_bytes > len(data):
            raise ValueError("it is incomplete")
        self._buckets = dict(self._iter_leaf_pairs(self._iter_leaves(data, root * self._page_bytes, set())))

    def _read_meta_page(self, at: int) -> tuple[int, ...] | None:
        raw = self._data[at + _PAGE_HEADER.size : at + _PAGE_HEADER.size + _META.size + 8]
        if raw[_META.size :] != _fnv1a_checksum(raw[: _META.size]):
            return None
        meta = _META.unpack_from(raw)
        return meta if meta[:2] == (_MAGIC, _VERSION) else None

    def __contains__(self, bucket: bytes) -> bool:
        return bucket in self._buckets

    def iter_bucket(self, bucket: bytes) -> Iterator[KeyValuePair]:
        """Returns a bucket's keys in order, with their values. A bucket that doesn't exist has none."""
        return self._iter_leaf_pairs(self._iter_bucket_leaves(bucket))

    def count_keys(self, bucket: bytes) -> int:
        return sum(len(elements) for _, elements in self._iter_bucket_leaves(bucket))

    def _iter_bucket_leaves(self, bucket: bytes) -> Iterator[tuple[Any, range]]:
        if (value := self._buckets.get(bucket)) is None:
            return iter(())
        if root := int.from_bytes(value[:8], "little"):
            return self._iter_leaves(self._data, root * self._page_bytes, set())
        return self._iter_leaves(value, _BUCKET_HEADER.size, set())

    def _iter_leaves(self, data: Any, at: int, seen: set[int], depth: int = 0) -> Iterator[tuple[Any, range]]:
        """Yields the offsets of the elements of each leaf below the page that begins at ``at``."""
        if at in seen or depth > _MAX_DEPTH or at + _PAGE_HEADER.size > len(data):
            raise ValueError("its pages don't form a tree")
        seen.add(at)
        _, kind, count, _ = _PAGE_HEADER.unpack_from(data, at)
        elements = range(
            at + _PAGE_HEADER.size, at + _PAGE_HEADER.size + count * _LEAF_ELEMENT.size, _LEAF_ELEMENT.size
        )
        if kind not in (_IS_LEAF, _IS_BRANCH) or elements.stop > len(data):
            raise ValueError(f"the page at byte {at} is damaged")
        if kind == _IS_LEAF:
            yield data, elements
            return
        for element in elements:
            child = _BRANCH_ELEMENT.unpack_from(data, element)[2] * self._page_bytes
            yield from self._iter_leaves(self._data, child, seen, depth + 1)

    def _iter_leaf_pairs(self, leaves: Iterable[tuple[Any, range]]) -> Iterator[KeyValuePair]:
        for data, elements in leaves:
            for element in elements:
                _, offset, key_bytes, value_bytes = _LEAF_ELEMENT.unpack_from(data, element)
                middle = element + offset + key_bytes
                yield data[element + offset : middle], data[middle : middle + value_bytes]


class BoltWriter:
    """Writes a bbolt file without holding it in memory.

    The file's beginning says where its end is, so the content is read twice: first exhaust ``lay_out_pages``, then
    take the ``iter_pages``. Each function in ``buckets`` returns its bucket's pairs, sorted by key.
    """

    def __init__(self, buckets: Mapping[bytes, Callable[[], Iterable[KeyValuePair]]]) -> None:
        self._buckets = buckets
        self._page_count = self._root_page = 0

    @property
    def size_bytes(self) -> int:
        """The size of the file. It is known after ``lay_out_pages``."""
        return self._page_count * PAGE_BYTES

    def lay_out_pages(self) -> Iterator[bytes]:
        """Yields the pages of all trees, and records the file's size and root."""
        self._page_count = _FIRST_PAGE
        roots = []
        for name, pairs in sorted(self._buckets.items()):
            root = yield from self._build_tree(pairs(), has_buckets=False)
            roots.append((name, _BUCKET_HEADER.pack(root, 0)))
        self._root_page = yield from self._build_tree(roots, has_buckets=True)

    def iter_pages(self) -> Iterator[bytes]:
        for page in (0, 1):
            meta = _META.pack(
                _MAGIC, _VERSION, PAGE_BYTES, 0, self._root_page, 0, _FREE_LIST_PAGE, self._page_count, page
            )
            yield _encode_page(page, _IS_META, 0, meta + _fnv1a_checksum(meta))
        yield _encode_page(_FREE_LIST_PAGE, _IS_FREE_LIST, 0, b"")
        yield from self.lay_out_pages()

    def _build_tree(self, pairs: Iterable[KeyValuePair], *, has_buckets: bool) -> Generator[bytes, None, int]:
        """Yields the pages of a tree, from the leaves up. Returns the id of its root."""
        kind = _IS_LEAF
        while True:
            children = []
            for group in _split_into_pages(pairs):
                children.append((group[0][0] if group else b"", self._page_count.to_bytes(8, "little")))
                page = _encode_page(
                    self._page_count,
                    kind,
                    len(group),
                    _encode_page_body(group, kind, has_buckets=has_buckets),
                )
                root, self._page_count = self._page_count, self._page_count + len(page) // PAGE_BYTES
                yield page
            if len(children) == 1:
                return root
            pairs = children
            kind = _IS_BRANCH


def _split_into_pages(pairs: Iterable[KeyValuePair]) -> Iterator[list[KeyValuePair]]:
    """Divides pairs into pages. NB: bbolt needs two elements on each branch page, even on the last."""
    group: list[KeyValuePair] = []
    size_bytes = 0
    for pair in pairs:
        group.append(pair)
        size_bytes += _LEAF_ELEMENT.size + len(pair[0]) + len(pair[1])
        if size_bytes > PAGE_BYTES and len(group) >= 4:
            yield group[:-2]
            group = group[-2:]
            size_bytes = sum(_LEAF_ELEMENT.size + len(key) + len(value) for key, value in group)
    yield group


def _encode_page_body(pairs: list[KeyValuePair], kind: int, *, has_buckets: bool) -> bytes:
    elements = []
    data = []
    offset = len(pairs) * _LEAF_ELEMENT.size
    for key, value in pairs:
        if kind == _IS_LEAF:
            elements.append(_LEAF_ELEMENT.pack(has_buckets, offset, len(key), len(value)))
            data.append(key + value)
        else:
            elements.append(_BRANCH_ELEMENT.pack(offset, len(key), int.from_bytes(value, "little")))
            data.append(key)
        offset += len(data[-1]) - _LEAF_ELEMENT.size
    return b"".join(elements + data)


def _encode_page(page: int, kind: int, count: int, content: bytes) -> bytes:
    further = (_PAGE_HEADER.size + len(content) - 1) // PAGE_BYTES
    return (_PAGE_HEADER.pack(page, kind, count, further) + content).ljust((further + 1) * PAGE_BYTES, b"\0")


def _fnv1a_checksum(data: bytes) -> bytes:
    """Returns the 64-bit FNV-1a hash of ``data``."""
    value = 0xCBF29CE484222325
    for byte in data:
        value = (value ^ byte) * 0x100000001B3 % (1 << 64)
    return value.to_bytes(8, "little")
