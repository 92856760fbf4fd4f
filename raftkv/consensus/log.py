"""The replicated log as one node holds it in memory.

Invariants, which every method keeps:

1. Indexes are consecutive: the entry at position i has index ``boundary.index + 1 + i``.
2. Terms never decrease along the log, and the first entry's is not below ``boundary.term``.
3. Entries at or below the boundary never change, and committed entries are never truncated (the caller passes
   the commit index to ``splice``).

The log doesn't know what is durable, or how entries are replicated.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Iterable, Sequence

from raftkv.consensus.types import NO_SNAPSHOT, Entry, Index, InvariantViolation, SnapshotMeta, Term


class Log:
    """The entries after a boundary, which is the start of the log or the last compacted entry."""

    __slots__ = ("_entries", "boundary", "first_unwritten", "last_index", "truncations")

    def __init__(self, entries: Iterable[Entry] = (), boundary: SnapshotMeta = NO_SNAPSHOT) -> None:
        self.boundary = boundary
        self.last_index = boundary.index

        # Counts how often the end of the log was truncated (see ``WriteMark``).
        self.truncations = 0

        # The entries from this index on aren't part of any ``StorageWrite`` yet.
        self.first_unwritten: Index | None = None

        self._entries: list[Entry] = []
        for entry in entries:
            self.append(entry)
        self.first_unwritten = None

    @property
    def last_term(self) -> Term:
        return self._entries[-1].term if self._entries else self.boundary.term

    @property
    def last_time_ms(self) -> int:
        return self._entries[-1].time_ms if self._entries else self.boundary.time_ms

    def term_at(self, index: Index) -> Term | None:
        """Return the term of the entry at ``index``, or None if neither an entry nor the boundary
        is there.
        """
        if index == self.boundary.index:
            return self.boundary.term
        position = index - self.boundary.index - 1
        return self._entries[position].term if 0 <= position < len(self._entries) else None

    def meta_at(self, index: Index) -> SnapshotMeta:
        """Return the position of a snapshot that ends with the entry at ``index``, which must be
        in the log.
        """
        if index == self.boundary.index:
            return self.boundary
        entry = self._entries[index - self.boundary.index - 1]
        return SnapshotMeta(entry.index, entry.term, entry.time_ms)

    def find_compaction_index(self, max_bytes: int) -> Index:
        """Return the index up to which to compact, so that at most ``max_bytes`` of entry data remain."""
        kept = len(self._entries)
        size = 0
        while kept and (size := size + len(self._entries[kept - 1].data)) <= max_bytes:
            kept -= 1
        return Index(self.boundary.index + kept)

    def matches(self, index: Index, term: Term) -> bool:
        """Whether a log with ``term`` at ``index`` equals this one up to there (section 5.3)."""
        return self.term_at(index) == term

    def slice(self, start: Index, max_bytes: int, stop: Index | None = None) -> tuple[Entry, ...]:
        """Return the entries from ``start`` to ``stop`` (inclusive; by default the last entry), with at most
        ``max_bytes`` of data.

        The first entry is always included, even if it is larger, so that readers make progress.
        """
        position = start - self.boundary.index - 1
        if position < 0:
            raise InvariantViolation(
                f"entry {start} is requested, but the log begins after {self.boundary.index}"
            )
        end = len(self._entries) if stop is None else min(stop - self.boundary.index, len(self._entries))

        # This is a shortcut for the usual case of a single entry.
        if end == position + 1:
            return (self._entries[position],)
        taken = position
        size = 0
        while taken < end:
            size += len(self._entries[taken].data)
            if size > max_bytes and taken > position:
                break
            taken += 1
        return tuple(self._entries[position:taken])

    def append(self, entry: Entry) -> None:
        """Append the next entry."""
        if entry.index != self.last_index + 1 or entry.term < self.last_term:
            raise InvariantViolation(
                f"entry {entry.index}@{entry.term} cannot follow {self.last_index}@{self.last_term}"
            )
        self._entries.append(entry)
        self.last_index = entry.index
        if self.first_unwritten is None or entry.index < self.first_unwritten:
            self.first_unwritten = entry.index

    def splice(self, entries: Sequence[Entry], committed: Index) -> Sequence[Entry]:
        """Store a leader's entries, whose predecessor must match, and return the new ones.

        The log is truncated only at the first entry whose term differs (section 5.3), so that a late or
        repeated message can't remove what a later one added. Raises InvariantViolation if that entry is at or
        below ``committed``.
        """
        for offset, entry in enumerate(entries):
            term = self.term_at(entry.index)
            if term == entry.term:
                continue
            if term is not None:
                if entry.index <= committed:
                    raise InvariantViolation(
                        f"a leader of term {entry.term} sent another entry for committed index {entry.index}"
                    )
                del self._entries[entry.index - self.boundary.index - 1 :]
                self.last_index = Index(entry.index - 1)
                self.truncations += 1
            new = entries[offset:]
            for each in new:
                self.append(each)
            return new
        return ()

    def compact(self, index: Index) -> None:
        """Remove the entries up to ``index``, which must be in the log."""
        boundary = self.meta_at(index)
        del self._entries[: index - self.boundary.index]
        self.boundary = boundary

    def reset(self, boundary: SnapshotMeta) -> None:
        """Discard all entries, and begin again after a snapshot whose last entry this log doesn't have."""
        self.boundary = boundary
        self._entries, self.last_index = [], boundary.index
        self.truncations += 1
        self.first_unwritten = None

    def find_conflict_by_term(self, index: Index, term: Term) -> Index:
        """Return the highest index that is at most ``index`` and whose term is at most ``term``. The result
        is never below the boundary.

        Nothing above it can match, so both sides of a refused AppendEntries use it to skip whole terms (end
        of section 5.3).
        """
        upto = max(0, min(index, self.last_index) - self.boundary.index)
        position = bisect_right(self._entries, term, 0, upto, key=lambda entry: entry.term)
        return Index(self.boundary.index + position)

    def is_up_to_date(self, last_index: Index, last_term: Term) -> bool:
        """Whether a log with this last entry is at least as up to date as this one (section 5.4.1)."""
        return (last_term, last_index) >= (self.last_term, self.last_index)
