"""A key's state as one bytes object, in memory and in snapshots.

The garbage collector doesn't visit bytes. A million tuples would cost a quarter of a second in each full
collection, and 100 bytes more per key. The layout is used in snapshots: never change it without a new
feature level.

=====  ====================  =======================================================
bytes  field
=====  ====================  =======================================================
8      create_revision       little-endian, like all numbers
8      mod_revision
8      version
4      length of the type    0: none; else 1 + the content type's length; and two flags
8      lease                 signed; only if bit 31 is set
4      sub-revision          only if bit 30 is set: see ``pack_row``
..     content type          UTF-8
..     value                 the rest
=====  ====================  =======================================================

Rows have two key spaces (decision 10). Those before ``FIRST_KEY`` are *reserved* for accounts, locks,
elections, services and shards. Clients' keys fill all the rest. The APIs translate with ``to_stored_key`` and
``to_client_key``, and everything below them uses stored keys.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import lru_cache
from struct import Struct
from typing import NamedTuple

# The stored form of the smallest key that clients can use, a single NUL byte.
FIRST_KEY = b"\x00\xff"
# The prefix of users, roles and tokens.
ACCOUNTS_PREFIX = b"\x00auth/"
# This revision is never reached. Snapshots with larger revisions are rejected.
MAX_REVISION = (1 << 63) - 1

_HEADER = Struct("<QQQI")
_HEADER_BYTES = _HEADER.size
_LEASE = Struct("<q")
_HAS_LEASE = 1 << 31
# The position of the header's last byte, and the bit ``_HAS_LEASE`` within that byte.
_FLAGS_OFFSET = _HEADER_BYTES - 1
_LEASED_FLAG = _HAS_LEASE >> 24
_SUB_REVISION = Struct("<I")
_HAS_SUB_REVISION = 1 << 30

# Calling the class of a named tuple would take twice as long.
new_tuple = tuple.__new__
pack_header = _HEADER.pack
_unpack_lease: Callable[[bytes, int], tuple[int]] = _LEASE.unpack_from
unpack_header: Callable[[bytes], tuple[int, int, int, int]] = _HEADER.unpack_from


def to_stored_key(key: bytes) -> bytes:
    """Where a client's key is stored: never at a reserved key. Only a key that begins with NUL changes.

    Order and prefixes are preserved, so it translates the bounds of ranges, too. b"" is the first key.
    """
    return key if key and key[0] else FIRST_KEY + key[1:]


def to_client_key(key: bytes) -> bytes:
    """The reverse of ``to_stored_key``. Raises ValueError for a reserved key, so that no response shows one.

    Loops over many keys save the call with ``key if key[0] else to_client_key(key)``.
    """
    if key < FIRST_KEY:
        raise ValueError("a reserved key can't be shown to a client")
    return key if key[0] else b"\0" + key[len(FIRST_KEY) :]


def format_stored_key(key: bytes) -> str:
    """Returns a stored key as text, for a message."""
    return (key if key < FIRST_KEY else to_client_key(key)).decode("utf-8", "backslashreplace")


class Item(NamedTuple):
    """A key's current state. 0 < create_revision <= mod_revision; version counts puts from 1."""

    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    content_type: str | None
    # The lease that the key is attached to, or 0 if there is none.
    lease: int = 0


def pack_row(  # noqa: PLR0917 - the columns of a row, in order
    value: bytes,
    create_revision: int,
    mod_revision: int,
    version: int,
    content_type: str | None,
    lease: int = 0,
    sub_revision: int = 0,
) -> bytes:
    """Encodes a row.

    ``sub_revision`` is the number of earlier changes in the row's revision. Only etcd's checksum needs it
    (``database/etcd/versions.py``).
    """
    if content_type is None and not lease and not sub_revision:
        return pack_header(create_revision, mod_revision, version, 0) + value
    optional = b"" if content_type is None else content_type.encode()
    size = 0 if content_type is None else len(optional) + 1
    if sub_revision:
        optional = _SUB_REVISION.pack(sub_revision) + optional
        size = size | _HAS_SUB_REVISION
    if lease:
        optional = _LEASE.pack(lease) + optional
        size = size | _HAS_LEASE
    return pack_header(create_revision, mod_revision, version, size) + optional + value


def unpack_mod_revision(row: bytes) -> int:
    return unpack_header(row)[1]


def unpack_item(row: bytes) -> Item:
    create_revision, mod_revision, version, size = unpack_header(row)
    if not size:
        return new_tuple(Item, (row[_HEADER_BYTES:], create_revision, mod_revision, version, None, 0))
    lease, start, size = _unpack_optional_fields(row, size)
    if not size:
        return new_tuple(Item, (row[start:], create_revision, mod_revision, version, None, lease))
    value_at = start + size - 1
    content_type = row[start:value_at].decode()
    return new_tuple(Item, (row[value_at:], create_revision, mod_revision, version, content_type, lease))


def value_offset(row: bytes) -> int:
    """Where the value begins. The bytes before it are the same row with an empty value."""
    return value_offset_from_header(unpack_header(row)[3])


@lru_cache(maxsize=256)
def value_offset_from_header(size: int) -> int:
    """Returns ``value_offset`` for the header's last field. The cache works because few values are in use."""
    optional_bytes = _LEASE.size * bool(size & _HAS_LEASE) + _SUB_REVISION.size * bool(
        size & _HAS_SUB_REVISION
    )
    return _HEADER_BYTES + optional_bytes + max(0, size % _HAS_SUB_REVISION - 1)


def without_value(item: Item) -> Item:
    """Returns ``item`` with an empty value, for a range that returns only keys."""
    return new_tuple(Item, (b"", *item[1:]))


def has_lease(row: bytes) -> bool:
    return row[_FLAGS_OFFSET] >= _LEASED_FLAG


def unpack_lease_id(row: bytes) -> int:
    """Returns the lease that the key is attached to, or 0 if there is none."""
    return _unpack_lease(row, _HEADER_BYTES)[0] if row[_FLAGS_OFFSET] & _LEASED_FLAG else 0


def _unpack_optional_fields(row: bytes, size: int) -> tuple[int, int, int]:
    """Returns the lease, the start of the content type, and the length field without its flags."""
    lease = 0
    start = _HEADER_BYTES
    if size & _HAS_LEASE:
        lease = _LEASE.unpack_from(row, start)[0]
        start = start + _LEASE.size
    if size & _HAS_SUB_REVISION:
        start += _SUB_REVISION.size
    return lease, start, size % _HAS_SUB_REVISION


def unpack_revisions(row: bytes) -> tuple[int, int]:
    """Returns the row's mod_revision, and its sub-revision, which is 0 if it has none."""
    _, mod_revision, _, size = unpack_header(row)
    if not size & _HAS_SUB_REVISION:
        return mod_revision, 0
    return mod_revision, _SUB_REVISION.unpack_from(row, _HEADER_BYTES + (size >> 31) * _LEASE.size)[0]


def check_row(row: bytes, revision: int) -> None:
    """Raises ValueError unless ``row`` is valid in a store at ``revision``."""
    if len(row) < _HEADER_BYTES:
        raise ValueError("a row is too short")
    create_revision, mod_revision, version, size = unpack_header(row)
    if not 0 < create_revision <= mod_revision <= revision:
        raise ValueError("a row's revisions are out of order")
    # The version can be one higher than usual, because a key may be claimed as it is created.
    if not 0 < version <= mod_revision - create_revision + 2:
        raise ValueError("a row's version contradicts its revisions")
    if not size or (size == _HAS_SUB_REVISION and len(row) >= _HEADER_BYTES + _SUB_REVISION.size):
        # Nearly all rows have neither a lease nor a content type.
        return
    has_lease = size & _HAS_LEASE
    if has_lease and len(row) < _HEADER_BYTES + _LEASE.size:
        raise ValueError("a row is too short for its lease")
    lease, start, size = _unpack_optional_fields(row, size)
    if has_lease and not lease:
        raise ValueError("a row has an invalid lease")
    if len(row) < start:
        raise ValueError("a row is too short for its sub-revision")
    if size:
        encoded = row[start : start + size - 1]
        if len(encoded) != size - 1:
            raise ValueError("a row ends within its content type")
        try:
            encoded.decode()
        except UnicodeDecodeError:
            raise ValueError("a row's content type isn't UTF-8") from None
