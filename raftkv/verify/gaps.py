"""Matching of the gaps in a history's revisions to writes with an unknown outcome. Used by ``revisions.py``.

Every write that changes the store gets the next *revision*, and every response reports the store's revision.
An operation's ``call`` and ``end`` are the times of its request and its response.

- A *completed* operation has a response that reports its result.
- An *unknown write* is a write whose client never learned whether it was applied.
- A revision is *missing* if no completed write has it, so an unknown write must have produced it.

A write can only have produced a revision if it was called before every response that reports this revision or
a later one. Each missing revision therefore has a *deadline* for the call, and deadlines never decrease as
revisions grow. If a response shows a key whose ``mod_revision`` (the revision of its last change) is a
missing revision, that revision must belong to a put of that key: an *observed put*.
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
    """A put with an unknown outcome, whose effect is visible in the response of the operation ``source``.

    The put must have been called by ``deadline_s``.
    """

    key: bytes
    item: Item
    source: Operation
    deadline_s: float


@dataclass(slots=True)
class RevisionGaps:
    """The missing revisions of a history, and the unknown writes that may have produced them.

    Attributes:
        puts: The observed puts, by revision.
        missing: All other missing revisions, in ascending order.
        deadlines: The call deadline of each revision in ``missing``.
        first_write: Per key, the earliest call time of an unknown write that isn't matched to an observed
            put.
        first_delete: Like ``first_write``, but only for deletes.
    """

    puts: dict[int, ObservedPut]
    missing: list[int] = field(default_factory=list)
    deadlines: list[float] = field(default_factory=list)
    first_write: dict[bytes, float] = field(default_factory=dict)
    first_delete: dict[bytes, float] = field(default_factory=dict)

    def may_hide_write(self, key: bytes, since: int, until: int, *, only_deletes: bool = False) -> bool:
        """Return whether an unknown write may have changed ``key`` at a revision in (``since``, ``until``].

        With ``only_deletes``, only unknown deletes are considered.
        """
        first_call = (self.first_delete if only_deletes else self.first_write).get(key)
        # Checking the last missing revision in the range is enough, because it has the latest deadline.
        index = bisect_right(self.missing, until) - 1
        if first_call is None or index < 0:
            return False
        return self.missing[index] > since and first_call <= self.deadlines[index]


def match_missing_revisions(
    writes: dict[int, Operation],
    completed: list[Operation],
    unknown_writes: list[Operation],
    external_revisions: Collection[int] = frozenset(),
) -> RevisionGaps:
    """Match missing revisions to unknown writes, or raise ``LinearizabilityViolation`` if that fails.

    ``writes`` holds the completed writes by revision. ``completed`` holds all completed operations, including
    reads; each must have a revision. ``external_revisions`` belong to writes outside this history.
    """
    completed = sorted(completed, key=lambda op: op.revision or 0)
    revisions = [op.revision or 0 for op in completed]
    # ``earliest_ends[i]`` is the earliest response time among ``completed[i:]``.
    earliest_ends = [math.inf]
    for operation in reversed(completed):
        earliest_ends.append(min(earliest_ends[-1], operation.end))
    earliest_ends.reverse()

    def find_deadline_s(revision: int) -> float:
        return earliest_ends[bisect_left(revisions, revision)]

    # Step 1: collect the observed puts, and match each to an unknown write.
    gaps = RevisionGaps(puts={})
    for key, item, operation in _iter_observed_items(completed):
        mod_revision = item.mod_revision
        if mod_revision is None or mod_revision in writes:
            # ``revisions.py`` checks this item when it replays the completed writes.
            continue
        if mod_revision in external_revisions:
            raise LinearizabilityViolation(
                f"key {key!r} has revision {mod_revision}, which is another client's", operation
            )
        if mod_revision < 1 or mod_revision > (operation.revision or 0):
            raise LinearizabilityViolation(
                f"key {key!r} has revision {mod_revision}, later than its response", operation
            )
        previous = gaps.puts.get(mod_revision)
        if previous is not None and previous.key != key:
            raise LinearizabilityViolation(
                f"revision {mod_revision} changed two keys", previous.source, operation
            )
        merged_item = item if previous is None else previous.item.fill_missing_from(item)
        source = previous.source if previous else operation
        gaps.puts[mod_revision] = ObservedPut(key, merged_item, source, find_deadline_s(mod_revision))
    unmatched = _match_puts(gaps.puts, unknown_writes)

    # Step 2: check that enough unknown writes are left for the other missing revisions.
    highest = revisions[-1] if revisions else 0
    external_count = sum(1 for revision in external_revisions if 1 <= revision <= highest)
    gap_count = highest - len(writes) - len(gaps.puts) - external_count
    if gap_count > len(unmatched):
        raise LinearizabilityViolation(
            f"there were responses with revisions up to {highest}, but {gap_count} of them belong to no write"
            + (f", and only {len(unmatched)} writes of unknown outcome may have them" if unmatched else ""),
            *completed[-1:],
        )
    if gap_count:
        explained = {*writes, *gaps.puts, *external_revisions}
        gaps.missing = [revision for revision in range(1, highest + 1) if revision not in explained]
    gaps.deadlines = [find_deadline_s(revision) for revision in gaps.missing]
    # Step 3: check that those writes were called in time. Each missing revision needs its own write, so pair
    # the earliest calls with the earliest deadlines.
    calls = sorted(op.call for op in unmatched)
    for revision, deadline, call in zip(gaps.missing, gaps.deadlines, calls, strict=False):
        if call > deadline:
            culprit = completed[bisect_left(revisions, revision)]
            reason = f"revision {revision} was returned before any write that could produce it was called"
            raise LinearizabilityViolation(reason, culprit)
    # Step 4: record which keys those writes may have changed, and from when on.
    for operation in sorted(unmatched, key=lambda op: op.call):
        gaps.first_write.setdefault(operation.key or b"", operation.call)
        if isinstance(operation.action, Delete):
            gaps.first_delete.setdefault(operation.key or b"", operation.call)
    return gaps


def _iter_observed_items(completed: list[Operation]) -> Iterator[tuple[bytes, Item, Operation]]:
    """Yield ``(key, item, operation)`` for every key that a response shows to exist."""
    for operation in completed:
        match operation.result:
            case ReadResult(item) if item is not None:
                yield operation.key or b"", item, operation
            case ConditionNotMet(mod_revision) if mod_revision:
                yield operation.key or b"", Item(mod_revision=mod_revision), operation
            case ListResult(items):
                yield from ((key, item, operation) for key, item in items)


def _match_puts(puts: dict[int, ObservedPut], unknown_writes: list[Operation]) -> list[Operation]:
    """Match each observed put to an unknown put, and return the unmatched unknown writes.

    Each observed put takes the latest call that meets its deadline, because the earlier calls can explain
    more of the other gaps. Observed puts are handled in revision order, except that those whose value wasn't
    observed (None) come last, because they match any value.
    """
    puts_by_key: defaultdict[bytes, list[Operation]] = defaultdict(list)
    for operation in sorted(unknown_writes, key=lambda op: op.call):
        if isinstance(operation.action, Put | Cas):
            puts_by_key[operation.action.key].append(operation)
    matched_ids: set[int] = set()
    for revision, observed in sorted(puts.items(), key=lambda pair: (pair[1].item.value is None, pair[0])):
        candidates = puts_by_key[observed.key]
        matches = [
            index
            for index, op in enumerate(candidates)
            if op.call <= observed.deadline_s
            and observed.item.value in (None, getattr(op.action, "value", None))
        ]
        if not matches:
            detail = "" if observed.item.value is None else f" with value {observed.item.value[:40]!r}"
            reason = (
                f"key {observed.key!r} was put at revision {revision}{detail}, but no client requested that"
            )
            raise LinearizabilityViolation(reason, observed.source)
        matched_ids.add(id(candidates.pop(matches[-1])))
    return [op for op in unknown_writes if id(op) not in matched_ids]
