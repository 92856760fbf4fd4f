"""The operand of the condition ``revisions_hash``, which tells whether a range of keys is unchanged.

The hash covers each key with its ``mod_revision``, so it changes when a key is added, written or deleted. It
depends only on the current keys. So it needs no history, and means the same after a compaction, a shard move
or a restore. A count with the highest revision wouldn't do: a restore brings back older versions.
"""

from collections.abc import Iterable
from hashlib import sha256


class RevisionsHash:
    """Takes a range's keys in ascending order, at once or page by page."""

    def __init__(self) -> None:
        self._hash = sha256()

    def update(self, revisions: Iterable[tuple[bytes, int]]) -> None:
        """Add ``(key, mod_revision)`` pairs. The keys are those that clients see."""
        self._hash.update(
            b"".join([b"%d %d %b\n" % (revision, len(key), key) for key, revision in revisions])
        )

    def to_operand(self) -> bytes:
        return self._hash.hexdigest().encode()


def hash_revisions(revisions: Iterable[tuple[bytes, int]]) -> bytes:
    """Return the operand for a range that has these ``(key, mod_revision)`` pairs, in any order."""
    result = RevisionsHash()
    result.update(sorted(revisions))
    return result.to_operand()
