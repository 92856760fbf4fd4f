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

from raftkv.verify.gaps import RevisionGaps, match_missing_revisions
from raftkv.verify.history import (
    Condition,
    ConditionNotMet,
    Delete,
    DeleteResult,
    Item,
    List,
    ListResult,
    Operation,
    Put,
    ReadResult,
    RecordedOutcome,
    WriteResult,
    split_keys_at_page_end,
)
from raftkv.verify.verdict import LINEARIZABLE, LinearizabilityViolation, Verdict


def check(history: Iterable[Operation], others: Collection[int] = frozenset()) -> Verdict:
    """Checks what revisions can show. ``others`` are revisions of writes that aren't in the history."""
    operations = list(history)
    answered = [o for o in operations if o.outcome is RecordedOutcome.OK and o.revision is not None]
    unknown = [o for o in operations if o.outcome is RecordedOutcome.UNKNOWN and not o.is_read_only]
    # An answered write whose revision wasn't observed is treated as an unknown write.
    unknown += [
        o
        for o in operations
        if o.outcome is RecordedOutcome.OK and o.revision is None and o.has_changed_store
    ]
    try:
        writes = _index_writes_by_revision(answered)
        _check_real_time_order(answered)
        for revision in writes.keys() & set(others):
            reason = f"a write has revision {revision}, which is another client's"
            raise LinearizabilityViolation(reason, writes[revision])
        gaps = match_missing_revisions(writes, answered, unknown, others)
        replay = _HistoryReplayer(gaps)
        reads = deque(sorted((o for o in answered if not o.has_changed_store), key=lambda o: o.revision or 0))
        for revision in sorted({*writes, *gaps.puts}):
            while reads and (reads[0].revision or 0) < revision:
                replay.check_read(reads.popleft())
            replay.apply_write(revision, writes.get(revision))
        for operation in reads:
            replay.check_read(operation)
    except LinearizabilityViolation as found:
        return found.verdict
    return LINEARIZABLE


def _index_writes_by_revision(answered: list[Operation]) -> dict[int, Operation]:
    writes: dict[int, Operation] = {}
    for operation in answered:
        if operation.has_changed_store:
            revision = operation.revision or 0
            if revision < 1:
                raise LinearizabilityViolation("a write has revision 0, that of the empty store", operation)
            if revision in writes:
                raise LinearizabilityViolation(
                    f"two writes have revision {revision}", writes[revision], operation
                )
            writes[revision] = operation
    return writes


def _check_real_time_order(answered: list[Operation]) -> None:
    by_end = sorted(answered, key=lambda o: o.end)
    highest: Operation | None = None
    position = 0
    for operation in sorted(answered, key=lambda o: o.call):
        while by_end[position].end < operation.call:
            if highest is None or (by_end[position].revision or 0) > (highest.revision or 0):
                highest = by_end[position]
            position += 1
        if highest is None or operation.is_stale_read:
            continue
        revision = operation.revision or 0
        before = highest.revision or 0
        if operation.has_changed_store and revision <= before:
            reason = f"a write has revision {revision}, but {before} was returned before it was called"
            raise LinearizabilityViolation(reason, highest, operation)
        if revision < before:
            reason = f"a response has revision {revision}, but {before} was returned before its call"
            raise LinearizabilityViolation(reason, highest, operation)


@dataclass(slots=True)
class _KnownKeyState:
    """What is known of a key: its ``item`` since revision ``since``, and the last response that showed it."""

    item: Item | None
    since: int
    source: Operation | None


class _HistoryReplayer:
    """The store according to the writes, revision by revision."""

    def __init__(self, gaps: RevisionGaps) -> None:
        self._gaps = gaps
        self._keys: dict[bytes, _KnownKeyState] = {}
        # These keys exist, in ascending order.
        self._existing_keys: list[bytes] = []

    def apply_write(self, revision: int, operation: Operation | None) -> None:
        """Apply the write of this revision; None means an observed put of unknown outcome."""
        if operation is None:
            seen = self._gaps.puts[revision]
            item = self._infer_new_version(seen.key, seen.item, revision, seen.source)
            self._set_key_state(seen.key, item, revision, seen.source)
            return
        action = operation.action
        result = operation.result
        if not isinstance(action, Put | Delete):
            raise ValueError(f"not an operation of a key-value store: {action}")
        known = self._get_key_state(action.key)
        hidden = self._gaps.may_hide_write(action.key, known.since, revision - 1)
        if not hidden and not _condition_holds(action.condition, known.item):
            raise self._make_violation(operation, known, "a write was applied, but its condition didn't hold")
        if isinstance(action, Delete):
            if known.item is None and not hidden:
                raise self._make_violation(operation, known, "a delete removed a key that didn't exist")
            self._set_key_state(action.key, None, revision, operation)
        elif isinstance(result, WriteResult):
            item = Item(action.value, None, revision, result.version)
            item = self._infer_new_version(action.key, item, revision, operation)
            self._set_key_state(action.key, item, revision, operation)

    def _infer_new_version(self, key: bytes, item: Item, revision: int, operation: Operation) -> Item:
        """Returns ``item``, put at ``revision``, completed with what follows from the previous state."""
        known = self._get_key_state(key)
        old = known.item
        version = item.version
        create = item.create_revision
        if not self._gaps.may_hide_write(key, known.since, revision - 1):
            expected = 1 if old is None else None if old.version is None else old.version + 1
            if None not in (version, expected) and version != expected:
                reason = f"a put made version {version} of a key whose next version was {expected}"
                raise self._make_violation(operation, known, reason)
            version = expected if version is None else version
            create = old.create_revision if old is not None and create is None else create
        if version == 1:
            create = revision
        return Item(item.value, create, revision, version)

    def check_read(self, operation: Operation) -> None:
        """Check a response that changed nothing, at its revision."""
        action = operation.action
        result = operation.result
        revision = operation.revision or 0
        match result:
            case ReadResult(item):
                self._observe_key(operation.key or b"", item, revision, operation)
            case DeleteResult():
                self._observe_key(operation.key or b"", None, revision, operation)
            case ConditionNotMet(mod):
                key = operation.key or b""
                if mod is not None:
                    self._observe_key(key, Item(mod_revision=mod) if mod else None, revision, operation)
                known = self._get_key_state(key)
                condition = getattr(action, "condition", None)
                hidden = self._gaps.may_hide_write(key, known.since, revision)
                if not hidden and (
                    condition is None or _condition_holds(condition, known.item, unknown=False)
                ):
                    raise self._make_violation(operation, known, "rejected, although its condition held")
            case ListResult():
                assert isinstance(action, List)
                self._observe_page(action, result, revision, operation)

    def _observe_key(self, key: bytes, item: Item | None, revision: int, operation: Operation) -> None:
        known = self._get_key_state(key)
        # Only these responses can reveal a hidden write: a put whose revision was observed isn't hidden.
        may_reveal = item is None or item.mod_revision is None
        if may_reveal and self._gaps.may_hide_write(key, known.since, revision, deletes=item is None):
            self._set_key_state(key, item, revision, operation)
            return
        merged = _merge_items(known.item, item)
        if merged is None and not known.item is item is None:
            reason = f"a response at revision {revision} shows {_describe_item(item)} for the key {_format_bytes(key)}, "
            raise self._make_violation(
                operation, known, f"{reason}but others imply {_describe_item(known.item)}"
            )
        self._set_key_state(key, merged, revision, operation)

    def _observe_page(self, page: List, listed: ListResult, revision: int, operation: Operation) -> None:
        keys = [key for key, _ in listed.items]
        if keys != sorted(set(keys), reverse=page.reverse):
            raise LinearizabilityViolation("a page's keys are out of order or repeated", operation)
        if len(keys) > page.limit or any(not _is_in_page_range(page, key) for key in keys):
            raise LinearizabilityViolation("a page has keys outside its range, or too many", operation)
        for key, item in listed.items:
            self._observe_key(key, item, revision, operation)
        keys_listed = set(keys)
        covered, beyond = split_keys_at_page_end(page, listed, self._existing_keys)
        for key in covered:
            if key not in keys_listed:
                self._observe_key(key, None, revision, operation)
        if listed.more and not beyond and not self._gaps.missing:
            raise LinearizabilityViolation(
                "a page says that there are more keys, but there are none", operation
            )
        if listed.more is False and beyond:
            known = self._get_key_state(beyond[0])
            if not self._gaps.may_hide_write(beyond[0], known.since, revision, deletes=True):
                reason = f"a page says that there are no more keys, but {beyond[0]!r} follows"
                raise self._make_violation(operation, known, reason)

    def _get_key_state(self, key: bytes) -> _KnownKeyState:
        return self._keys.get(key) or _KnownKeyState(None, 0, None)

    def _set_key_state(self, key: bytes, item: Item | None, revision: int, source: Operation | None) -> None:
        was = self._get_key_state(key).item is not None
        self._keys[key] = _KnownKeyState(item, revision, source)
        if item is not None and not was:
            insort(self._existing_keys, key)
        elif item is None and was:
            del self._existing_keys[bisect_left(self._existing_keys, key)]

    def _make_violation(
        self, operation: Operation, known: _KnownKeyState, reason: str
    ) -> LinearizabilityViolation:
        sources = [] if known.source is None or known.source is operation else [known.source]
        return LinearizabilityViolation(reason, *sources, operation)


def _merge_items(known: Item | None, seen: Item | None) -> Item | None:
    """Combines both items. Returns None if they contradict each other, or the key doesn't exist."""
    if known is None or seen is None:
        return None
    merged = known.fill_missing_from(seen)
    return merged if merged == seen.fill_missing_from(known) else None


def _condition_holds(condition: Condition | None, item: Item | None, *, unknown: bool = True) -> bool:
    """Whether ``condition`` holds for ``item``. Returns ``unknown`` if its revision isn't known."""
    if condition is None:
        return True
    mod = 0 if item is None else item.mod_revision
    return unknown if mod is None else condition.holds(mod)


def _is_in_page_range(page: List, key: bytes) -> bool:
    return page.start <= key and (page.end is None or key < page.end)


def _describe_item(item: Item | None) -> str:
    if item is None:
        return "no value"
    known = [] if item.value is None else [f"value {_format_bytes(item.value)}"]
    revisions = ((name, getattr(item, name)) for name in ("create_revision", "mod_revision", "version"))
    known += (f"{name} {number}" for name, number in revisions if number is not None)
    return ", ".join(known) or "a value"


def _format_bytes(raw: bytes) -> str:
    return ascii(raw.decode("utf-8", "surrogateescape"))
