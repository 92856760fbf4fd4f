"""Committed entries, as a node sends them to a continuous backup, and as they are stored there."""

from __future__ import annotations

from msgspec import DecodeError, Struct
from msgspec.msgpack import Decoder, encode

from raftkv.consensus.types import Entry, EntryKind, SnapshotMeta
from raftkv.kv.commands.commands import decode_batch


class Excerpt(Struct, frozen=True):
    """A part of the log. Its format lasts: fields may only be added."""

    previous: SnapshotMeta  # the entry before ``entries``
    entries: tuple[Entry, ...]
    level: int  # the feature level that is enough to apply them
    until_ms: int  # since 1970: no later entry was acknowledged before then
    has_more: bool = False  # the node has later entries already

    @property
    def last(self) -> SnapshotMeta:
        return meta_of(self.entries[-1]) if self.entries else self.previous

    def encode(self) -> bytes:
        return encode(self)

    @staticmethod
    def decode(data: bytes) -> Excerpt:
        """Raises ValueError."""
        try:
            return _decoder.decode(data)
        except DecodeError as error:
            raise ValueError(f"not a part of a log: {error}") from None


_decoder = Decoder(Excerpt)


def meta_of(entry: Entry) -> SnapshotMeta:
    return SnapshotMeta(entry.index, entry.term, entry.time_ms)


def stamp_of(entry: Entry) -> int:
    """When its batch was made, in milliseconds since 1970. 0: it doesn't say."""
    try:
        return decode_batch(entry.data).wall_ms if entry.kind is EntryKind.BATCH else 0
    except ValueError:
        return 0
