"""The file of ``etcdctl snapshot save``: a bbolt database, followed by its SHA-256.

The bucket ``key`` has every version of every key since the last compaction, by revision.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator
from hashlib import sha256
from struct import Struct, pack
from typing import Any

from google.protobuf.message import DecodeError

from raftkv.etcd.formats import bolt
from raftkv.etcd.formats.messages import Message, named
from raftkv.state_machine.store.row import pack_row, unpack_item

Version = tuple[int, int, bytes, bytes | None]
"""A version of a key: (revision, sub-revision, key, row). The row is None if the key was deleted."""

KEYS = b"key"
_REVISION = Struct(">QcQ")
_DIGEST_BYTES = 32
_COMPACTED = (b"finishedCompactRev", b"scheduledCompactRev")
_OTHER_BUCKETS = (b"alarm", b"auth", b"authRoles", b"authUsers", b"cluster", b"members", b"members_removed")
_KeyValue = named("mvccpb.KeyValue")
_Lease = named("mvccpb.StoredLease")


class EtcdSnapshot:
    """Reads a snapshot file from its bytes or ``mmap``. All methods raise ValueError if it is damaged."""

    def __init__(self, data: Any) -> None:
        self._file = bolt.Reader(data)
        if KEYS not in self._file:
            raise ValueError("it isn't a snapshot of etcd")
        # A file of whole pages was copied from a data directory, and has no checksum.
        if len(data) % 512:
            with memoryview(data) as view:
                if sha256(view[:-_DIGEST_BYTES]).digest() != data[-_DIGEST_BYTES:]:
                    raise ValueError("its checksum is wrong: it is damaged or incomplete")
        meta = dict(self._file.pairs(b"meta"))
        self.compacted = max(int.from_bytes(meta.get(name, b"")[:8]) for name in _COMPACTED)
        self.requires_credentials = dict(self._file.pairs(b"auth")).get(b"authEnabled") == b"\1"
        self.users = self._messages(b"authUsers", named("authpb.User"))
        self.roles = self._messages(b"authRoles", named("authpb.Role"))
        self.leases = {each.ID: each.TTL for each in self._messages(b"lease", _Lease)}  # TTLs in seconds
        # This is the number of versions.
        self.count = self._file.count(KEYS)

    def _messages(self, bucket: bytes, kind: Any) -> list[Message]:
        return [_decoded(kind, value) for _, value in self._file.pairs(bucket)]

    def versions(self) -> Iterator[Version]:
        for at, value in self._file.pairs(KEYS):
            if len(at) < _REVISION.size:
                raise ValueError("a revision is damaged")
            revision, _, sub_revision = _REVISION.unpack_from(at)
            # ``etcdutl snapshot restore --bump-revision`` leaves an empty record at the compacted revision.
            if not value and revision <= self.compacted:
                continue
            found = _decoded(_KeyValue, value)
            row = None if len(at) > _REVISION.size else row_of(found, sub_revision)
            yield revision, sub_revision, found.key, row


def _decoded(kind: Any, data: bytes) -> Message:
    try:
        return kind.FromString(data)
    except DecodeError:
        raise ValueError("an entry is damaged") from None


def row_of(found: Message, sub_revision: int) -> bytes:
    """The store's row for a ``KeyValue``."""
    return pack_row(
        found.value, found.create_revision, found.mod_revision, found.version, None, found.lease, sub_revision
    )


def entries(versions: Iterable[Version]) -> Iterator[bolt.Pair]:
    """Yields versions as the bucket ``key`` has them.

    etcd's checksum is the CRC-32C of the bucket's name and these entries.
    """
    # Reuse the message: setting its fields takes half as long as creating another.
    each = _KeyValue()
    for revision, sub_revision, key, row in versions:
        at = _REVISION.pack(revision, b"_", sub_revision)
        if row is None:
            yield at + b"t", _KeyValue(key=key).SerializeToString()
            continue
        if len(row) > 512 or not (revision + sub_revision) % 256:
            # Replace the message, because it keeps the memory of all values that it has had.
            each = _KeyValue()
        each.key = key
        each.value, each.create_revision, each.mod_revision, each.version, _, each.lease = unpack_item(row)
        yield at, each.SerializeToString()


def writer(
    versions: Callable[[], Iterable[Version]], compacted: int, leases: list[tuple[int, int]]
) -> bolt.Writer:
    """Returns a writer of the file without its checksum. ``leases`` are sorted (id, TTL in seconds)."""
    meta = [(name, _REVISION.pack(compacted, b"_", 0)) for name in _COMPACTED if compacted]

    # In the order of their bytes, negative ids come last.
    negative = bisect_left(leases, (0, 0))

    def stored_leases() -> Iterator[bolt.Pair]:
        for lease, ttl_s in leases[negative:] + leases[:negative]:
            yield pack(">q", lease), _Lease(ID=lease, TTL=ttl_s).SerializeToString()

    buckets: dict[bytes, Any] = dict.fromkeys(_OTHER_BUCKETS, list)
    return bolt.Writer(
        buckets | {KEYS: lambda: entries(versions()), b"lease": stored_leases, b"meta": meta.copy}
    )
