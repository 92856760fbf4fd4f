"""A node's in-memory copy of the replicated log. Section numbers refer to the Raft paper.

Compaction discards old entries that a snapshot covers. The log's *boundary* is the position of the last
discarded entry, or index 0 if nothing has been discarded.

Every method maintains these invariants:

1. Indexes are consecutive: the entry at list position i has index ``boundary.index + 1 + i``.
2. Terms never decrease along the log, and the first entry's term is at least ``boundary.term``.
3. Entries at or below the boundary never change, and committed entries are never truncated (the caller passes
   the commit index to ``splice``).

Durability and replication are tracked elsewhere.
"""

from bisect import bisect_right
from collections.abc import Iterable, Sequence

from raftkv.consensus.types import (
    NO_SNAPSHOT,
    CommittedEntryConflict,
    Entry,
    Index,
    InvariantViolation,
    SnapshotMeta,
    Term,
)

_NO_BYTE_LIMIT = 1 << 62


class Log:
    """The log entries that follow ``boundary``, addressed by their Raft index."""

    __slots__ = ("_entries", "boundary", "first_unwritten_index", "last_index", "truncation_count")

    def __init__(self, entries: Iterable[Entry] = (), boundary: SnapshotMeta = NO_SNAPSHOT) -> None:
        self.boundary = boundary
        self.last_index = boundary.index

        # How many times the log's tail has been truncated. Used to detect that entries were replaced while
        # they were being written to disk (``StorageWriteId``).
        self.truncation_count = 0

        # The index of the first entry that hasn't been passed to storage yet, if any. The caller resets it.
        self.first_unwritten_index: Index | None = None

        self._entries: list[Entry] = []
        for entry in entries:
            self.append(entry)
        # ``append`` has set this, but the initial entries are already on disk.
        self.first_unwritten_index = None

    @property
    def last_term(self) -> Term:
        return self._entries[-1].term if self._entries else self.boundary.term

    @property
    def last_time_ms(self) -> int:
        return self._entries[-1].time_ms if self._entries else self.boundary.time_ms

    def term_at(self, index: Index) -> Term | None:
        """Return the term at ``index``, or None if ``index`` is before the boundary or past the end."""
        if index == self.boundary.index:
            return self.boundary.term
        position = index - self.boundary.index - 1
        return self._entries[position].term if 0 <= position < len(self._entries) else None

    def snapshot_meta_at(self, index: Index) -> SnapshotMeta:
        """Return the metadata of a snapshot that ends at ``index``, which must be in the log."""
        if index == self.boundary.index:
            return self.boundary
        entry = self._entries[index - self.boundary.index - 1]
        return SnapshotMeta(entry.index, entry.term, entry.time_ms)

    def find_compaction_index(self, max_bytes: int) -> Index:
        """Return the index up to which to compact, so that at most ``max_bytes`` of entry data remain."""
        position = len(self._entries)
        tail_bytes = 0
        while position:
            tail_bytes += len(self._entries[position - 1].data)
            if tail_bytes > max_bytes:
                break
            position -= 1
        return Index(self.boundary.index + position)

    def matches(self, index: Index, term: Term) -> bool:
        """Return whether the entry at ``index`` has ``term``.

        By the Log Matching property, two logs that agree here are identical up to ``index`` (section 5.3).
        """
        return self.term_at(index) == term

    def contains(self, entry: SnapshotMeta) -> bool:
        """Return whether the log has an entry with this index, term and time, or begins right after it."""
        return self.matches(entry.index, entry.term) and self.snapshot_meta_at(entry.index) == entry

    def check_leader_entry(self, index: Index, term: Term, commit_index: Index) -> None:
        """Raise ``CommittedEntryConflict`` if the leader's entry shows that it lacks a committed entry."""
        if index > commit_index:
            return
        own_term = self.term_at(index)
        # The term of a compacted entry is unknown, but it isn't above the boundary's.
        is_conflict = term > self.boundary.term if own_term is None else term != own_term
        if is_conflict:
            raise CommittedEntryConflict(
                f"a leader of term {term} sent another entry for committed index {index}"
            )

    def slice(
        self, start: Index, max_bytes: int = _NO_BYTE_LIMIT, stop: Index | None = None
    ) -> tuple[Entry, ...]:
        """Return the entries from ``start`` to ``stop`` inclusive, limited to ``max_bytes`` of data.

        ``stop`` defaults to the last index. The first entry is included even if it exceeds the limit, so that
        readers always make progress.
        """
        position = start - self.boundary.index - 1
        if position < 0:
            raise InvariantViolation(
                f"entry {start} is requested, but the log begins after {self.boundary.index}"
            )
        end = len(self._entries) if stop is None else min(stop - self.boundary.index, len(self._entries))

        # Fast path for the common case of a single entry.
        if end == position + 1:
            return (self._entries[position],)
        cursor = position
        total_bytes = 0
        while cursor < end:
            total_bytes += len(self._entries[cursor].data)
            if total_bytes > max_bytes and cursor > position:
                break
            cursor += 1
        return tuple(self._entries[position:cursor])

    def append(self, entry: Entry) -> None:
        """Append the next entry."""
        if entry.index != self.last_index + 1 or entry.term < self.last_term:
            raise InvariantViolation(
                f"entry {entry.index}@{entry.term} cannot follow {self.last_index}@{self.last_term}"
            )
        self._entries.append(entry)
        self.last_index = entry.index
        if self.first_unwritten_index is None or entry.index < self.first_unwritten_index:
            self.first_unwritten_index = entry.index

    def splice(self, entries: Sequence[Entry], commit_index: Index) -> Sequence[Entry]:
        """Merge another node's entries into the log, and return those that were new.

        The logs must match at the entry before ``entries``. The log is truncated only at the first entry
        whose term differs (section 5.3), so that a delayed or duplicated message can't remove entries that a
        later message added. Raises ``CommittedEntryConflict`` for a conflict at or below ``commit_index``.
        """
        for offset, entry in enumerate(entries):
            existing_term = self.term_at(entry.index)
            if existing_term == entry.term:
                self._check_same_entry(entry)
                continue
            if existing_term is not None:
                self.check_leader_entry(entry.index, entry.term, commit_index)
                del self._entries[entry.index - self.boundary.index - 1 :]
                self.last_index = Index(entry.index - 1)
                self.truncation_count += 1
            new_entries = entries[offset:]
            for new_entry in new_entries:
                self.append(new_entry)
            return new_entries
        return ()

    def _check_same_entry(self, entry: Entry) -> None:
        """Compare ``entry`` with ours of the same index and term. Rolled-back voters may repeat a term.

        The commit index doesn't matter, because a crash forgets its latest advances.
        """
        position = entry.index - self.boundary.index - 1
        if position >= 0 and self._entries[position] != entry:
            raise CommittedEntryConflict(
                f"term {entry.term} has two different entries at index {entry.index}"
            )

    def compact(self, index: Index) -> None:
        """Remove the entries up to and including ``index``, which must be in the log."""
        boundary = self.snapshot_meta_at(index)
        del self._entries[: index - self.boundary.index]
        self.boundary = boundary

    def reset(self, boundary: SnapshotMeta) -> None:
        """Discard all entries, and continue after a snapshot whose last entry this log doesn't have."""
        self.boundary = boundary
        self._entries = []
        self.last_index = boundary.index
        self.truncation_count += 1
        self.first_unwritten_index = None

    def find_last_possible_match(self, index: Index, term: Term) -> Index:
        """Return the highest index, up to ``index``, whose term is at most ``term``.

        After a rejected AppendEntries, both sides use this to skip whole terms (end of section 5.3). For
        example, our entries 1-5 have the terms 1, 1, 4, 4, 4, and the other log has term 3 at index 5. Its
        earlier entries can't have term 4, so the last possible match is at index 2.

        The result is never below the boundary.
        """
        search_end = max(0, min(index, self.last_index) - self.boundary.index)
        position = bisect_right(self._entries, term, 0, search_end, key=lambda entry: entry.term)
        return Index(self.boundary.index + position)

    def find_term_starts(self, max_terms: int) -> list[tuple[Index, Term]]:
        """Return the first known index and the term for each of the last ``max_terms`` terms, oldest first.

        The boundary counts as an entry, because its term is known. Each term takes one binary search.
        """
        starts: list[tuple[Index, Term]] = []
        index = self.last_index
        while len(starts) < max_terms and (term := self.term_at(index)):
            if term == self.boundary.term:
                start = self.boundary.index
            else:
                start = Index(self.find_last_possible_match(index, Term(term - 1)) + 1)
            starts.append((start, term))
            index = Index(start - 1)
        return starts[::-1]

    def is_candidate_up_to_date(self, last_index: Index, last_term: Term) -> bool:
        """Return whether a log with the given last entry is at least as up to date as this log.

        The later last term wins. If the terms are equal, the longer log wins (section 5.4.1).
        """
        return (last_term, last_index) >= (self.last_term, self.last_index)
