"""Checks a whole history by its revisions, in O(n log n). Every response has the revision at which the
operation took effect, so the order is known, and only has to be checked.

1. No two writes have the same revision. Revisions begin at 1, and only those of unknown writes can be
   missing.
2. Real time: an operation's revision is at least the highest that was returned before its call; a write's is
   above it.
3. Every response (reads, pages, failed conditions, conditions that held, versions) matches the store with all
   writes up to its revision. This includes stale reads, which show a past state.

The store must be empty at the beginning, and the history must include all writes. Operations without a
revision are ignored. A legal history is never refused. NB: between two responses about a key, there may be
writes of unknown outcome (if a revision is missing there, and such a write was requested). Anything that they
may explain is accepted; the search in ``linearizability`` is exact there.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import deque
from collections.abc import Collection, Iterable
from dataclasses import dataclass

from raftkv.verify.gaps import Gaps, assign
from raftkv.verify.history import (
    Condition,
    ConditionNotMet,
    Delete,
    Deleted,
    Item,
    List,
    Listed,
    Operation,
    Put,
    Read,
    RecordedOutcome,
    Written,
    split_keys,
)
from raftkv.verify.verdict import LINEARIZABLE, Contradiction, Verdict


def check(history: Iterable[Operation], others: Collection[int] = frozenset()) -> Verdict:
    """Checks what revisions can show. ``others`` are revisions of writes that aren't in the history."""
    operations = list(history)
    answered = [o for o in operations if o.outcome is RecordedOutcome.OK and o.revision is not None]
    unknown = [o for o in operations if o.outcome is RecordedOutcome.UNKNOWN and not o.reads_only]
    # An answered write whose revision wasn't observed is treated as an unknown write.
    unknown += [o for o in operations if o.outcome is RecordedOutcome.OK and o.revision is None and o.changed]
    try:
        writes = _writes(answered)
        _check_real_time(answered)
        for revision in writes.keys() & set(others):
            reason = f"a write has revision {revision}, which is another client's"
            raise Contradiction(reason, writes[revision])
        gaps = assign(writes, answered, unknown, others)
        replay = _Replay(gaps)
        reads = deque(sorted((o for o in answered if not o.changed), key=lambda o: o.revision or 0))
        for revision in sorted({*writes, *gaps.puts}):
            while reads and (reads[0].revision or 0) < revision:
                replay.read(reads.popleft())
            replay.write(revision, writes.get(revision))
        for operation in reads:
            replay.read(operation)
    except Contradiction as found:
        return found.verdict
    return LINEARIZABLE


def _writes(answered: list[Operation]) -> dict[int, Operation]:
    writes: dict[int, Operation] = {}
    for operation in answered:
        if operation.changed:
            revision = operation.revision or 0
            if revision < 1:
                raise Contradiction("a write has revision 0, that of the empty store", operation)
            if revision in writes:
                raise Contradiction(f"two writes have revision {revision}", writes[revision], operation)
            writes[revision] = operation
    return writes


def _check_real_time(answered: list[Operation]) -> None:
    by_end = sorted(answered, key=lambda o: o.end)
    highest: Operation | None = None
    position = 0
    for operation in sorted(answered, key=lambda o: o.call):
        while by_end[position].end < operation.call:
            if highest is None or (by_end[position].revision or 0) > (highest.revision or 0):
                highest = by_end[position]
            position += 1
        if highest is None or operation.stale:
            continue
        revision = operation.revision or 0
        before = highest.revision or 0
        if operation.changed and revision <= before:
            reason = f"a write has revision {revision}, but {before} was returned before it was called"
            raise Contradiction(reason, highest, operation)
        if revision < before:
            reason = f"a response has revision {revision}, but {before} was returned before its call"
            raise Contradiction(reason, highest, operation)


@dataclass(slots=True)
class _Known:
    """What is known of a key: its ``item`` since revision ``since``, and the last response that showed it."""

    item: Item | None
    since: int
    source: Operation | None


class _Replay:
    """The store according to the writes, revision by revision."""

    def __init__(self, gaps: Gaps) -> None:
        self._gaps = gaps
        self._keys: dict[bytes, _Known] = {}
        # These keys exist, in ascending order.
        self._present: list[bytes] = []

    def write(self, revision: int, operation: Operation | None) -> None:
        """Apply the write of this revision; None means an observed put of unknown outcome."""
        if operation is None:
            seen = self._gaps.puts[revision]
            item = self._new_version(seen.key, seen.item, revision, seen.source)
            self._set(seen.key, item, revision, seen.source)
            return
        action = operation.action
        result = operation.result
        if not isinstance(action, Put | Delete):
            raise ValueError(f"not an operation of a key-value store: {action}")
        known = self._known(action.key)
        hidden = self._gaps.may_hide(action.key, known.since, revision - 1)
        if not hidden and not _holds(action.condition, known.item):
            raise self._contradiction(operation, known, "a write was applied, but its condition didn't hold")
        if isinstance(action, Delete):
            if known.item is None and not hidden:
                raise self._contradiction(operation, known, "a delete removed a key that didn't exist")
            self._set(action.key, None, revision, operation)
        elif isinstance(result, Written):
            item = Item(action.value, None, revision, result.version)
            item = self._new_version(action.key, item, revision, operation)
            self._set(action.key, item, revision, operation)

    def _new_version(self, key: bytes, item: Item, revision: int, operation: Operation) -> Item:
        """Returns ``item``, put at ``revision``, completed with what follows from the previous state."""
        known = self._known(key)
        old = known.item
        version = item.version
        create = item.create_revision
        if not self._gaps.may_hide(key, known.since, revision - 1):
            expected = 1 if old is None else None if old.version is None else old.version + 1
            if None not in (version, expected) and version != expected:
                reason = f"a put made version {version} of a key whose next version was {expected}"
                raise self._contradiction(operation, known, reason)
            version = expected if version is None else version
            create = old.create_revision if old is not None and create is None else create
        if version == 1:
            create = revision
        return Item(item.value, create, revision, version)

    def read(self, operation: Operation) -> None:
        """Check a response that changed nothing, at its revision."""
        action = operation.action
        result = operation.result
        revision = operation.revision or 0
        match result:
            case Read(item):
                self._see(operation.key or b"", item, revision, operation)
            case Deleted():
                self._see(operation.key or b"", None, revision, operation)
            case ConditionNotMet(mod):
                key = operation.key or b""
                if mod is not None:
                    self._see(key, Item(mod_revision=mod) if mod else None, revision, operation)
                known = self._known(key)
                condition = getattr(action, "condition", None)
                hidden = self._gaps.may_hide(key, known.since, revision)
                if not hidden and (condition is None or _holds(condition, known.item, unknown=False)):
                    raise self._contradiction(operation, known, "rejected, although its condition held")
            case Listed():
                assert isinstance(action, List)
                self._see_page(action, result, revision, operation)

    def _see(self, key: bytes, item: Item | None, revision: int, operation: Operation) -> None:
        known = self._known(key)
        # Only these responses can reveal a hidden write: a put whose revision was observed isn't hidden.
        may_reveal = item is None or item.mod_revision is None
        if may_reveal and self._gaps.may_hide(key, known.since, revision, deletes=item is None):
            self._set(key, item, revision, operation)
            return
        merged = _merged(known.item, item)
        if merged is None and not known.item is item is None:
            reason = f"a response at revision {revision} shows {_describe(item)} for the key {_text(key)}, "
            raise self._contradiction(operation, known, f"{reason}but others imply {_describe(known.item)}")
        self._set(key, merged, revision, operation)

    def _see_page(self, page: List, listed: Listed, revision: int, operation: Operation) -> None:
        keys = [key for key, _ in listed.items]
        if keys != sorted(set(keys), reverse=page.reverse):
            raise Contradiction("a page's keys are out of order or repeated", operation)
        if len(keys) > page.limit or any(not _within(page, key) for key in keys):
            raise Contradiction("a page has keys outside its range, or too many", operation)
        for key, item in listed.items:
            self._see(key, item, revision, operation)
        keys_listed = set(keys)
        covered, beyond = split_keys(page, listed, self._present)
        for key in covered:
            if key not in keys_listed:
                self._see(key, None, revision, operation)
        if listed.more and not beyond and not self._gaps.missing:
            raise Contradiction("a page says that there are more keys, but there are none", operation)
        if listed.more is False and beyond:
            known = self._known(beyond[0])
            if not self._gaps.may_hide(beyond[0], known.since, revision, deletes=True):
                reason = f"a page says that there are no more keys, but {beyond[0]!r} follows"
                raise self._contradiction(operation, known, reason)

    def _known(self, key: bytes) -> _Known:
        return self._keys.get(key) or _Known(None, 0, None)

    def _set(self, key: bytes, item: Item | None, revision: int, source: Operation | None) -> None:
        was = self._known(key).item is not None
        self._keys[key] = _Known(item, revision, source)
        if item is not None and not was:
            insort(self._present, key)
        elif item is None and was:
            del self._present[bisect_left(self._present, key)]

    def _contradiction(self, operation: Operation, known: _Known, reason: str) -> Contradiction:
        sources = [] if known.source is None or known.source is operation else [known.source]
        return Contradiction(reason, *sources, operation)


def _merged(known: Item | None, seen: Item | None) -> Item | None:
    """Combines both items. Returns None if they contradict each other, or the key doesn't exist."""
    if known is None or seen is None:
        return None
    merged = known.completed_by(seen)
    return merged if merged == seen.completed_by(known) else None


def _holds(condition: Condition | None, item: Item | None, *, unknown: bool = True) -> bool:
    """Whether ``condition`` holds for ``item``. Returns ``unknown`` if its revision isn't known."""
    if condition is None:
        return True
    mod = 0 if item is None else item.mod_revision
    return unknown if mod is None else condition.holds(mod)


def _within(page: List, key: bytes) -> bool:
    return page.start <= key and (page.end is None or key < page.end)


def _describe(item: Item | None) -> str:
    if item is None:
        return "no value"
    known = [] if item.value is None else [f"value {_text(item.value)}"]
    revisions = ((name, getattr(item, name)) for name in ("create_revision", "mod_revision", "version"))
    known += (f"{name} {number}" for name, number in revisions if number is not None)
    return ", ".join(known) or "a value"


def _text(raw: bytes) -> str:
    return ascii(raw.decode("utf-8", "surrogateescape"))
