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
from raftkv.etcd.formats.messages import Message, find_message_class
from raftkv.state_machine.store.row import pack_row, unpack_item

KeyVersion = tuple[int, int, bytes, bytes | None]
"""A version of a key: (revision, sub-revision, key, row). The row is None if the key was deleted."""

KEY_BUCKET = b"key"
_REVISION = Struct(">QcQ")
_DIGEST_BYTES = 32
_COMPACT_REVISION_KEYS = (b"finishedCompactRev", b"scheduledCompactRev")
_OTHER_BUCKETS = (b"alarm", b"auth", b"authRoles", b"authUsers", b"cluster", b"members", b"members_removed")
_KeyValue = find_message_class("mvccpb.KeyValue")
_Lease = find_message_class("mvccpb.StoredLease")


class EtcdSnapshot:
    """Reads a snapshot file from its bytes or ``mmap``. All methods raise ValueError if it is damaged."""

    def __init__(self, data: Any) -> None:
        self._reader = bolt.BoltReader(data)
        if KEY_BUCKET not in self._reader:
            raise ValueError("it isn't a snapshot of etcd")
        # A file of whole pages was copied from a data directory, and has no checksum.
        if len(data) % 512:
            with memoryview(data) as view:
                if sha256(view[:-_DIGEST_BYTES]).digest() != data[-_DIGEST_BYTES:]:
                    raise ValueError("its checksum is wrong: it is damaged or incomplete")
        meta = dict(self._reader.iter_bucket(b"meta"))
        self.compact_revision = max(
            int.from_bytes(meta.get(name, b"")[:8]) for name in _COMPACT_REVISION_KEYS
        )
        self.requires_credentials = dict(self._reader.iter_bucket(b"auth")).get(b"authEnabled") == b"\1"
        self.users = self._decode_bucket(b"authUsers", find_message_class("authpb.User"))
        self.roles = self._decode_bucket(b"authRoles", find_message_class("authpb.Role"))
        self.leases = {each.ID: each.TTL for each in self._decode_bucket(b"lease", _Lease)}  # TTLs in seconds
        # This is the number of versions.
        self.version_count = self._reader.count_keys(KEY_BUCKET)

    def _decode_bucket(self, bucket: bytes, kind: Any) -> list[Message]:
        return [_decode_message(kind, value) for _, value in self._reader.iter_bucket(bucket)]

    def iter_versions(self) -> Iterator[KeyVersion]:
        for at, value in self._reader.iter_bucket(KEY_BUCKET):
            if len(at) < _REVISION.size:
                raise ValueError("a revision is damaged")
            revision, _, sub_revision = _REVISION.unpack_from(at)
            # ``etcdutl snapshot restore --bump-revision`` leaves an empty record at the compacted revision.
            if not value and revision <= self.compact_revision:
                continue
            found = _decode_message(_KeyValue, value)
            row = None if len(at) > _REVISION.size else key_value_to_row(found, sub_revision)
            yield revision, sub_revision, found.key, row


def _decode_message(kind: Any, data: bytes) -> Message:
    try:
        return kind.FromString(data)
    except DecodeError:
        raise ValueError("an entry is damaged") from None


def key_value_to_row(found: Message, sub_revision: int) -> bytes:
    """The store's row for a ``KeyValue``."""
    return pack_row(
        found.value, found.create_revision, found.mod_revision, found.version, None, found.lease, sub_revision
    )


def encode_key_bucket(versions: Iterable[KeyVersion]) -> Iterator[bolt.KeyValuePair]:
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


def make_snapshot_writer(
    versions: Callable[[], Iterable[KeyVersion]], compacted: int, leases: list[tuple[int, int]]
) -> bolt.BoltWriter:
    """Returns a writer of the file without its checksum. ``leases`` are sorted (id, TTL in seconds)."""
    meta = [(name, _REVISION.pack(compacted, b"_", 0)) for name in _COMPACT_REVISION_KEYS if compacted]

    # In the order of their bytes, negative ids come last.
    negative = bisect_left(leases, (0, 0))

    def stored_leases() -> Iterator[bolt.KeyValuePair]:
        for lease, ttl_s in leases[negative:] + leases[:negative]:
            yield pack(">q", lease), _Lease(ID=lease, TTL=ttl_s).SerializeToString()

    buckets: dict[bytes, Any] = dict.fromkeys(_OTHER_BUCKETS, list)
    return bolt.BoltWriter(
        buckets
        | {KEY_BUCKET: lambda: encode_key_bucket(versions()), b"lease": stored_leases, b"meta": meta.copy}
    )
