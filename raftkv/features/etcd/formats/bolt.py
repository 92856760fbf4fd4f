"""Reader and writer for the file format of bbolt, etcd's storage engine.

A file contains named *buckets*, each a B+ tree of pages. Pages 0 and 1 are meta pages. They point to the root
tree, whose values are the buckets.

A page starts with a header, followed by 16-byte *elements* that point to their keys and values. Large content
continues in overflow pages. For example, this leaf page holds a=xy and b=z::

    byte  0  header: 2 elements
    byte 16  element: key offset 32 (byte 16 + 32 = 48), key size 1, value size 2
    byte 32  element: key offset 19 (byte 32 + 19 = 51), key size 1, value size 1
    byte 48  axybz
"""

from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from struct import Struct
from typing import Any, NamedTuple

KeyValuePair = tuple[bytes, bytes]

# Page id, page type, element count, overflow page count.
_PAGE_HEADER = Struct("<QHHI")

# The fields of ``_MetaPage``.
_META_PAGE_FORMAT = Struct("<IIIIQQQQQ")
_CHECKSUM_BYTES = 8
_PAGE_ID_BYTES = 8

# Powers of two from 1 KiB to 128 KiB.
_POSSIBLE_PAGE_SIZES = [1024 << shift for shift in range(8)]

# Bucket flag, key offset (relative to the element), key size, value size.
_LEAF_ELEMENT = Struct("<IIII")

# Key offset (relative to the element), key size, child page.
_BRANCH_ELEMENT = Struct("<IIQ")

# Root page, sequence. If the root page is 0, the bucket's only page follows inline.
_BUCKET_HEADER = Struct("<QQ")
# Page types.
_TYPE_BRANCH = 1
_TYPE_LEAF = 2
_TYPE_META = 4
_TYPE_FREE_LIST = 16

_MAGIC = 0xED0CDAED
_VERSION = 2
_MAX_DEPTH = 64
_MIN_BRANCH_ELEMENTS = 2

# The page size that ``BoltWriter`` uses.
PAGE_BYTES = 4096
# Page ids in a written file: the free list follows the two meta pages, and then come the trees.
_FREE_LIST_PAGE = 2
_FIRST_TREE_PAGE = 3


class _MetaPage(NamedTuple):
    magic: int
    version: int
    page_bytes: int
    flags: int
    root_page: int
    sequence: int
    free_list_page: int
    page_count: int
    transaction_id: int


class _LeafPage(NamedTuple):
    # The buffer that contains the page: the whole file, or the value of an inline bucket.
    data: Any
    element_offsets: range


class BoltReader:
    """Reads a bbolt file from bytes or an ``mmap``.

    Methods raise ValueError if they detect corruption. The message doesn't name the file ("it is
    incomplete"), so the caller should add the name.
    """

    def __init__(self, data: Any) -> None:
        self._data = data
        first_meta = self._read_meta_page(0)
        # The second meta page's offset is the page size, which must be guessed if the first is invalid.
        second_meta_offsets = [first_meta.page_bytes] if first_meta else _POSSIBLE_PAGE_SIZES
        candidates = [first_meta, *map(self._read_meta_page, second_meta_offsets)]
        valid_meta_pages = [meta for meta in candidates if meta is not None]
        if not valid_meta_pages:
            raise ValueError("it isn't a snapshot of etcd")
        current_meta = max(valid_meta_pages, key=lambda meta: meta.transaction_id)
        self._page_bytes = current_meta.page_bytes
        if current_meta.page_count * self._page_bytes > len(data):
            raise ValueError("it is incomplete")
        root_offset = current_meta.root_page * self._page_bytes
        self._buckets = dict(self._iter_leaf_pairs(self._iter_leaves(data, root_offset, seen=set())))

    def _read_meta_page(self, offset: int) -> _MetaPage | None:
        """Return the meta page at ``offset``, or None if there is no valid one."""
        start = offset + _PAGE_HEADER.size
        raw = self._data[start : start + _META_PAGE_FORMAT.size + _CHECKSUM_BYTES]
        if raw[_META_PAGE_FORMAT.size :] != _fnv1a_checksum(raw[: _META_PAGE_FORMAT.size]):
            return None
        meta = _MetaPage(*_META_PAGE_FORMAT.unpack_from(raw))
        return meta if meta.magic == _MAGIC and meta.version == _VERSION else None

    def __contains__(self, bucket: bytes) -> bool:
        return bucket in self._buckets

    def iter_bucket(self, bucket: bytes) -> Iterator[KeyValuePair]:
        """Iterate over a bucket's (key, value) pairs in key order. A missing bucket counts as empty."""
        return self._iter_leaf_pairs(self._iter_bucket_leaves(bucket))

    def count_keys(self, bucket: bytes) -> int:
        return sum(len(leaf.element_offsets) for leaf in self._iter_bucket_leaves(bucket))

    def _iter_bucket_leaves(self, bucket: bytes) -> Iterator[_LeafPage]:
        if (bucket_value := self._buckets.get(bucket)) is None:
            return iter(())
        if root_page := int.from_bytes(bucket_value[:_PAGE_ID_BYTES], "little"):
            return self._iter_leaves(self._data, root_page * self._page_bytes, seen=set())
        # An inline bucket: its only page is part of the value.
        return self._iter_leaves(bucket_value, _BUCKET_HEADER.size, seen=set())

    def _iter_leaves(self, data: Any, offset: int, seen: set[int], depth: int = 0) -> Iterator[_LeafPage]:
        """Yield each leaf of the subtree whose root page is at ``offset``.

        ``data`` is the file, or the value of an inline bucket. ``seen`` has page offsets, to detect cycles.
        """
        if offset in seen or depth > _MAX_DEPTH or offset + _PAGE_HEADER.size > len(data):
            raise ValueError("its pages don't form a tree")
        seen.add(offset)
        _, page_type, element_count, _ = _PAGE_HEADER.unpack_from(data, offset)
        # Branch elements have the same size as leaf elements.
        elements_start = offset + _PAGE_HEADER.size
        elements_end = elements_start + element_count * _LEAF_ELEMENT.size
        element_offsets = range(elements_start, elements_end, _LEAF_ELEMENT.size)
        if page_type not in (_TYPE_LEAF, _TYPE_BRANCH) or elements_end > len(data):
            raise ValueError(f"the page at byte {offset} is corrupt")
        if page_type == _TYPE_LEAF:
            yield _LeafPage(data, element_offsets)
            return
        for element_offset in element_offsets:
            _, _, child_page = _BRANCH_ELEMENT.unpack_from(data, element_offset)
            child_offset = child_page * self._page_bytes
            yield from self._iter_leaves(self._data, child_offset, seen, depth + 1)

    def _iter_leaf_pairs(self, leaves: Iterable[_LeafPage]) -> Iterator[KeyValuePair]:
        for data, element_offsets in leaves:
            for element_offset in element_offsets:
                _, key_offset, key_size, value_size = _LEAF_ELEMENT.unpack_from(data, element_offset)
                key_start = element_offset + key_offset
                value_start = key_start + key_size
                yield data[key_start:value_start], data[value_start : value_start + value_size]


class BoltWriter:
    """Writes a bbolt file without holding it in memory.

    The meta pages at the start of the file contain its size, so writing takes two passes: first exhaust
    ``lay_out_pages`` and discard its output, then write the output of ``iter_pages``. Each pass calls the
    functions in ``pair_factories_by_bucket``, which must return a bucket's (key, value) pairs, sorted by key.
    """

    def __init__(
        self, pair_factories_by_bucket: Mapping[bytes, Callable[[], Iterable[KeyValuePair]]]
    ) -> None:
        self._pair_factories_by_bucket = pair_factories_by_bucket
        self._page_count = self._root_page = 0

    @property
    def size_bytes(self) -> int:
        """The file size. Valid once ``lay_out_pages`` is exhausted."""
        return self._page_count * PAGE_BYTES

    def lay_out_pages(self) -> Iterator[bytes]:
        """Yield the pages of all trees, and record the file's size and root page."""
        self._page_count = _FIRST_TREE_PAGE
        bucket_headers = []
        for name, get_pairs in sorted(self._pair_factories_by_bucket.items()):
            root_page = yield from self._generate_tree_pages(get_pairs(), is_root_tree=False)
            bucket_headers.append((name, _BUCKET_HEADER.pack(root_page, 0)))
        self._root_page = yield from self._generate_tree_pages(bucket_headers, is_root_tree=True)

    def iter_pages(self) -> Iterator[bytes]:
        """Yield all pages of the file. ``lay_out_pages`` must have been exhausted before."""
        for page_id in (0, 1):
            meta_page = _MetaPage(
                magic=_MAGIC,
                version=_VERSION,
                page_bytes=PAGE_BYTES,
                flags=0,
                root_page=self._root_page,
                sequence=0,
                free_list_page=_FREE_LIST_PAGE,
                page_count=self._page_count,
                transaction_id=page_id,
            )
            packed_meta = _META_PAGE_FORMAT.pack(*meta_page)
            yield _encode_page(
                page_id, _TYPE_META, element_count=0, content=packed_meta + _fnv1a_checksum(packed_meta)
            )
        yield _encode_page(_FREE_LIST_PAGE, _TYPE_FREE_LIST, element_count=0, content=b"")
        yield from self.lay_out_pages()

    def _generate_tree_pages(
        self, pairs: Iterable[KeyValuePair], *, is_root_tree: bool
    ) -> Generator[bytes, None, int]:
        """Yield the pages of a tree from the leaves up, and return the id of its root page.

        With ``is_root_tree``, the values are flagged as buckets.
        """
        page_type = _TYPE_LEAF
        while True:
            # Each iteration builds one level. The level above gets a (first key, page id) pair for each page.
            parent_pairs = []
            for page_pairs in _split_into_pages(pairs):
                page_id = self._page_count
                first_key = page_pairs[0][0] if page_pairs else b""
                parent_pairs.append((first_key, page_id.to_bytes(_PAGE_ID_BYTES, "little")))
                body = _encode_page_body(page_pairs, page_type, is_root_tree=is_root_tree)
                page = _encode_page(page_id, page_type, len(page_pairs), body)
                self._page_count += len(page) // PAGE_BYTES
                yield page
            if len(parent_pairs) == 1:
                return page_id
            pairs = parent_pairs
            page_type = _TYPE_BRANCH


def _split_into_pages(pairs: Iterable[KeyValuePair]) -> Iterator[list[KeyValuePair]]:
    """Group pairs into pages.

    NB: bbolt requires at least two elements on every branch page, including the last, so two pairs are always
    carried over to the next page.
    """
    page_pairs: list[KeyValuePair] = []
    size_bytes = 0
    for pair in pairs:
        page_pairs.append(pair)
        size_bytes += _LEAF_ELEMENT.size + len(pair[0]) + len(pair[1])
        if size_bytes > PAGE_BYTES and len(page_pairs) >= 2 * _MIN_BRANCH_ELEMENTS:
            yield page_pairs[:-_MIN_BRANCH_ELEMENTS]
            page_pairs = page_pairs[-_MIN_BRANCH_ELEMENTS:]
            size_bytes = sum(_LEAF_ELEMENT.size + len(key) + len(value) for key, value in page_pairs)
    yield page_pairs


def _encode_page_body(pairs: list[KeyValuePair], page_type: int, *, is_root_tree: bool) -> bytes:
    elements = []
    payloads = []
    key_offset = len(pairs) * _LEAF_ELEMENT.size
    for key, value in pairs:
        if page_type == _TYPE_LEAF:
            elements.append(_LEAF_ELEMENT.pack(is_root_tree, key_offset, len(key), len(value)))
            payloads.append(key + value)
        else:
            elements.append(_BRANCH_ELEMENT.pack(key_offset, len(key), int.from_bytes(value, "little")))
            payloads.append(key)
        # A key's offset is relative to its element, and the next element starts one element size later.
        key_offset += len(payloads[-1]) - _LEAF_ELEMENT.size
    return b"".join(elements + payloads)


def _encode_page(page_id: int, page_type: int, element_count: int, content: bytes) -> bytes:
    """Prefix ``content`` with a page header, and pad the result to whole pages."""
    overflow_page_count = (_PAGE_HEADER.size + len(content) - 1) // PAGE_BYTES
    header = _PAGE_HEADER.pack(page_id, page_type, element_count, overflow_page_count)
    return (header + content).ljust((1 + overflow_page_count) * PAGE_BYTES, b"\0")


def _fnv1a_checksum(data: bytes) -> bytes:
    """Return the 64-bit FNV-1a hash of ``data``."""
    value = 0xCBF29CE484222325
    for byte in data:
        value = (value ^ byte) * 0x100000001B3 % (1 << 64)
    return value.to_bytes(8, "little")
