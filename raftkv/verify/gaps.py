"""Matching of the gaps in a history's revisions to writes with an unknown outcome. Used by ``revisions.py``.

Every write that changes the store gets the next *revision*, and every response reports the store's revision.
An operation's ``call`` and ``end`` are the times of its request and its response.

- A *completed* operation has a response that reports its result.
- An *unknown write* is a write whose client never learned whether it was applied.
- A revision is *missing* if no completed write has it, so an unknown write must have produced it.

For example, the completed writes have revisions 1, 2 and 4, so revision 3 is missing. The first response with
revision 3 or higher arrived at 7 s, so some unknown write must have been called by 7 s. That is the
revision's *call deadline*. Deadlines never decrease as revisions grow.

If a response also shows that key "a" was last changed at revision 3, the write must be a put of "a": an
*observed put*. Otherwise, revision 3 is *unobserved*, and may have changed any key with an unknown write.
"""

from __future__ import annotations

import math
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field

from raftkv.verify.history import Cas, ConditionNotMet, Delete, Item, ListResult, Operation, Put, ReadResult
from raftkv.verify.verdict import LinearizabilityViolation


@dataclass(frozen=True, slots=True)
class ObservedPut:
    """A put with an unknown outcome, whose effect is visible in another operation's response."""

    key: bytes
    item: Item
    observed_by: Operation
    call_deadline_s: float


@dataclass(slots=True)
class RevisionGaps:
    """The missing revisions of a history, and the unknown writes that may have produced them.

    Attributes:
        observed_puts: The observed puts, by revision.
        unobserved_revisions: All other missing revisions, in ascending order.
        call_deadlines_s: The call deadline of each unobserved revision.
        first_write_called_at_s: Per key, the earliest call of an unknown write that isn't an observed put.
        first_delete_called_at_s: Per key, the earliest call of an unknown delete.
    """

    observed_puts: dict[int, ObservedPut]
    unobserved_revisions: list[int] = field(default_factory=list)
    call_deadlines_s: list[float] = field(default_factory=list)
    first_write_called_at_s: dict[bytes, float] = field(default_factory=dict)
    first_delete_called_at_s: dict[bytes, float] = field(default_factory=dict)

    def may_contain_write(
        self, key: bytes, after_revision: int, last_revision: int, *, only_deletes: bool = False
    ) -> bool:
        """Return whether an unknown write may have changed ``key`` in ``(after_revision, last_revision]``."""
        first_calls_s = self.first_delete_called_at_s if only_deletes else self.first_write_called_at_s
        first_call_s = first_calls_s.get(key)
        # Checking the last unobserved revision in the range is enough, because it has the latest deadline.
        index = bisect_right(self.unobserved_revisions, last_revision) - 1
        if first_call_s is None or index < 0:
            return False
        return (
            self.unobserved_revisions[index] > after_revision and first_call_s <= self.call_deadlines_s[index]
        )


def match_missing_revisions(
    writes_by_revision: dict[int, Operation],
    completed: list[Operation],
    unknown_writes: list[Operation],
    external_revisions: Collection[int] = frozenset(),
) -> RevisionGaps:
    """Match missing revisions to unknown writes, or raise ``LinearizabilityViolation`` if that fails.

    ``writes_by_revision`` holds only completed writes. ``completed`` holds all completed operations,
    including reads; each must have a revision. ``external_revisions`` belong to writes outside this history.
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
    gaps = RevisionGaps(
        _collect_observed_puts(writes_by_revision, completed, external_revisions, find_deadline_s)
    )
    unmatched = _find_unmatched_unknown_writes(gaps.observed_puts, unknown_writes)

    # Step 2: check that enough unknown writes are left for the other missing revisions.
    highest = revisions[-1] if revisions else 0
    external_count = sum(1 for revision in external_revisions if 1 <= revision <= highest)
    gap_count = highest - len(writes_by_revision) - len(gaps.observed_puts) - external_count
    if gap_count > len(unmatched):
        raise LinearizabilityViolation(
            f"there were responses with revisions up to {highest}, but {gap_count} of them belong to no write"
            + (f", and only {len(unmatched)} writes of unknown outcome may have them" if unmatched else ""),
            *completed[-1:],
        )
    if gap_count:
        explained = {*writes_by_revision, *gaps.observed_puts, *external_revisions}
        gaps.unobserved_revisions = [
            revision for revision in range(1, highest + 1) if revision not in explained
        ]
    gaps.call_deadlines_s = [find_deadline_s(revision) for revision in gaps.unobserved_revisions]
    # Step 3: check that those writes were called in time. Each missing revision needs its own write, so pair
    # the earliest calls with the earliest deadlines.
    call_times_s = sorted(op.call for op in unmatched)
    for revision, deadline_s, call_s in zip(
        gaps.unobserved_revisions, gaps.call_deadlines_s, call_times_s, strict=False
    ):
        if call_s > deadline_s:
            culprit = completed[bisect_left(revisions, revision)]
            reason = f"revision {revision} was returned before any write that could produce it was called"
            raise LinearizabilityViolation(reason, culprit)
    # Step 4: record which keys those writes may have changed, and from when on.
    for operation in sorted(unmatched, key=lambda op: op.call):
        gaps.first_write_called_at_s.setdefault(operation.key or b"", operation.call)
        if isinstance(operation.action, Delete):
            gaps.first_delete_called_at_s.setdefault(operation.key or b"", operation.call)
    return gaps


def _collect_observed_puts(
    writes_by_revision: dict[int, Operation],
    completed: list[Operation],
    external_revisions: Collection[int],
    find_deadline_s: Callable[[int], float],
) -> dict[int, ObservedPut]:
    """Return the observed puts by revision. Raise ``LinearizabilityViolation`` if one is impossible."""
    puts: dict[int, ObservedPut] = {}
    for key, item, operation in _iter_observed_items(completed):
        mod_revision = item.mod_revision
        if mod_revision is None or mod_revision in writes_by_revision:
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
        previous = puts.get(mod_revision)
        if previous is not None and previous.key != key:
            raise LinearizabilityViolation(
                f"revision {mod_revision} changed two keys", previous.observed_by, operation
            )
        merged_item = item if previous is None else previous.item.fill_missing_from(item)
        first_observer = operation if previous is None else previous.observed_by
        puts[mod_revision] = ObservedPut(key, merged_item, first_observer, find_deadline_s(mod_revision))
    return puts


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


def _find_unmatched_unknown_writes(
    observed_puts: dict[int, ObservedPut], unknown_writes: list[Operation]
) -> list[Operation]:
    """Match each observed put to an unknown put, and return the unmatched unknown writes.

    Each observed put takes the latest call that meets its deadline, because the earlier calls can explain
    more of the other gaps. Raises ``LinearizabilityViolation`` if an observed put has no match.
    """
    unknown_puts_by_key: defaultdict[bytes, list[Operation]] = defaultdict(list)
    for operation in sorted(unknown_writes, key=lambda op: op.call):
        if isinstance(operation.action, Put | Cas):
            unknown_puts_by_key[operation.action.key].append(operation)
    matched_ids: set[int] = set()
    # Puts whose value wasn't observed match any value, so they choose last.
    revisions_with_value = sorted(
        revision for revision, put in observed_puts.items() if put.item.value is not None
    )
    revisions_without_value = sorted(
        revision for revision, put in observed_puts.items() if put.item.value is None
    )
    for revision in revisions_with_value + revisions_without_value:
        observed = observed_puts[revision]
        candidates = unknown_puts_by_key[observed.key]
        matching_indexes = [
            index
            for index, op in enumerate(candidates)
            if op.call <= observed.call_deadline_s
            and observed.item.value in (None, getattr(op.action, "value", None))
        ]
        if not matching_indexes:
            detail = "" if observed.item.value is None else f" with value {observed.item.value[:40]!r}"
            reason = (
                f"key {observed.key!r} was put at revision {revision}{detail}, but no client requested that"
            )
            raise LinearizabilityViolation(reason, observed.observed_by)
        latest_match = candidates.pop(matching_indexes[-1])
        matched_ids.add(id(latest_match))
    return [op for op in unknown_writes if id(op) not in matched_ids]
