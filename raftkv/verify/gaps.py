"""Explains the gaps in the revisions of a recorded history by writes whose outcome is unknown.

A revision is *missing* if no answered write has it. An *unknown write* is a write of which the client didn't
learn whether it was applied. It can have a revision only if it was called before any response with that
revision or a later revision. So each missing revision has a *deadline* for the call, and deadlines grow with
revisions. If a response shows a key whose ``mod_revision`` is a missing revision, a put of that key has that
revision.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Collection, Iterator
from dataclasses import dataclass, field

from raftkv.verify.history import Cas, ConditionNotMet, Delete, Item, ListResult, Operation, Put, ReadResult
from raftkv.verify.verdict import LinearizabilityViolation


@dataclass(frozen=True, slots=True)
class ObservedPut:
    """A put of unknown outcome whose effect the response of the operation ``source`` shows.

    The put must have been called by ``deadline_s``.
    """

    key: bytes
    item: Item
    source: Operation
    deadline_s: float


@dataclass(slots=True)
class RevisionGaps:
    """The revisions that no answered write has.

    ``puts`` maps revisions to the unknown puts that have them. ``missing`` has the other missing revisions in
    ascending order, with their ``deadlines``. ``first_write`` and ``first_delete`` have the first call of
    each key among the remaining unknown writes.
    """

    puts: dict[int, ObservedPut]
    missing: list[int] = field(default_factory=list)
    deadlines: list[float] = field(default_factory=list)
    first_write: dict[bytes, float] = field(default_factory=dict)
    first_delete: dict[bytes, float] = field(default_factory=dict)

    def may_hide_write(self, key: bytes, since: int, until: int, *, deletes: bool = False) -> bool:
        """Whether an unknown write may have changed ``key`` at a revision in (``since``, ``until``]."""
        first = (self.first_delete if deletes else self.first_write).get(key)
        place = bisect_right(self.missing, until) - 1
        if first is None or place < 0:
            return False
        return self.missing[place] > since and first <= self.deadlines[place]


def match_missing_revisions(
    writes: dict[int, Operation],
    answered: list[Operation],
    unknown: list[Operation],
    others: Collection[int] = frozenset(),
) -> RevisionGaps:
    """Match missing revisions with unknown writes. Raises ``LinearizabilityViolation`` if that is impossible.
    ``others`` are revisions of writes that are not in this history.
    """
    answered = sorted(answered, key=lambda o: o.revision or 0)
    revisions = [o.revision or 0 for o in answered]
    deadlines = [math.inf]
    for operation in reversed(answered):
        deadlines.append(min(deadlines[-1], operation.end))
    deadlines.reverse()

    def deadline_s(revision: int) -> float:
        return deadlines[bisect_left(revisions, revision)]

    gaps = RevisionGaps({})
    for key, item, operation in _iter_observed_items(answered):
        mod = item.mod_revision
        if mod is None or mod in writes:
            # The module ``revisions`` compares this item with its write, when it replays the writes.
            continue
        if mod in others:
            raise LinearizabilityViolation(
                f"key {key!r} has revision {mod}, which is another client's", operation
            )
        if mod < 1 or mod > (operation.revision or 0):
            raise LinearizabilityViolation(
                f"key {key!r} has revision {mod}, later than its response", operation
            )
        before = gaps.puts.get(mod)
        if before is not None and before.key != key:
            raise LinearizabilityViolation(f"revision {mod} changed two keys", before.source, operation)
        shown = item if before is None else before.item.fill_missing_from(item)
        gaps.puts[mod] = ObservedPut(key, shown, before.source if before else operation, deadline_s(mod))
    left = _match_puts(gaps.puts, unknown)
    highest = revisions[-1] if revisions else 0
    lacking = highest - len(writes) - len(gaps.puts) - sum(1 <= revision <= highest for revision in others)
    if lacking > len(left):
        raise LinearizabilityViolation(
            f"there were responses with revisions up to {highest}, but {lacking} of them belong to no write"
            + (f", and only {len(left)} writes of unknown outcome may have them" if left else ""),
            *answered[-1:],
        )
    if lacking:
        known = {*writes, *gaps.puts, *others}
        gaps.missing = [revision for revision in range(1, highest + 1) if revision not in known]
    gaps.deadlines = [deadline_s(revision) for revision in gaps.missing]
    calls = sorted(o.call for o in left)
    for revision, limit, call in zip(gaps.missing, gaps.deadlines, calls, strict=False):
        if call > limit:
            first = answered[bisect_left(revisions, revision)]
            reason = f"there was a response with revision {revision} before any write that may have it"
            raise LinearizabilityViolation(reason, first)
    for operation in sorted(left, key=lambda o: o.call):
        gaps.first_write.setdefault(operation.key or b"", operation.call)
        if isinstance(operation.action, Delete):
            gaps.first_delete.setdefault(operation.key or b"", operation.call)
    return gaps


def _iter_observed_items(answered: list[Operation]) -> Iterator[tuple[bytes, Item, Operation]]:
    """Yields all keys that exist according to a response."""
    for operation in answered:
        match operation.result:
            case ReadResult(item) if item is not None:
                yield operation.key or b"", item, operation
            case ConditionNotMet(mod) if mod:
                yield operation.key or b"", Item(mod_revision=mod), operation
            case ListResult(items):
                yield from ((key, item, operation) for key, item in items)


def _match_puts(puts: dict[int, ObservedPut], unknown: list[Operation]) -> list[Operation]:
    """Matches each observed put with an unknown put, and returns the remaining unknown writes.

    Each put gets the latest call that its deadline allows, so that the remaining writes can explain the most.
    Puts whose value wasn't observed are matched last.
    """
    pools: defaultdict[bytes, list[Operation]] = defaultdict(list)
    for operation in sorted(unknown, key=lambda o: o.call):
        if isinstance(operation.action, Put | Cas):
            pools[operation.action.key].append(operation)
    taken: set[int] = set()
    for revision, seen in sorted(puts.items(), key=lambda pair: (pair[1].item.value is None, pair[0])):
        pool = pools[seen.key]
        fitting = [
            place
            for place, o in enumerate(pool)
            if o.call <= seen.deadline_s and seen.item.value in (None, getattr(o.action, "value", None))
        ]
        if not fitting:
            shown = "" if seen.item.value is None else f" with value {seen.item.value[:40]!r}"
            reason = f"key {seen.key!r} was put at revision {revision}{shown}, but no client requested that"
            raise LinearizabilityViolation(reason, seen.source)
        taken.add(id(pool.pop(fitting[-1])))
    return [o for o in unknown if id(o) not in taken]
