"""Checks that writes with an unknown outcome can explain the revisions that are missing from a history.

Every write that changes the store gets the next revision. If the completed writes have revisions 1, 2 and 4,
then revision 3 must come from a write whose client never learned the outcome. That write must have been
called before the first response with revision 3 or higher arrived. If a response also shows that key "a" was
last changed at revision 3, it must be a put of "a".

Used by ``revisions.py``.
"""

import math
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator
from dataclasses import dataclass, field

from raftkv.verify.history import (
    Cas,
    ConditionNotMet,
    Delete,
    Increment,
    Item,
    ListResult,
    Operation,
    Put,
    ReadResult,
)
from raftkv.verify.verdict import LinearizabilityViolation


@dataclass(frozen=True, slots=True)
class ObservedPut:
    """A put with an unknown outcome, whose effect is visible in another operation's response."""

    key: bytes
    item: Item
    observed_by: Operation
    # The time by which the put must have been called.
    call_deadline_s: float


@dataclass(slots=True)
class MissingRevisions:
    """The revisions that no completed write reported, and the writes that may have produced them.

    Attributes:
        observed_puts: The missing revisions whose key some response reveals.
        unobserved_revisions: All other missing revisions, in ascending order.
        call_deadlines_s: For each of those, the time by which its write must have been called. Ascending.
        first_write_called_at_s: Per key, the earliest call of a write with an unknown outcome that wasn't
            matched to one of ``observed_puts``.
        first_delete_called_at_s: The same, but only for deletes.
    """

    observed_puts: dict[int, ObservedPut]
    unobserved_revisions: list[int] = field(default_factory=list)
    call_deadlines_s: list[float] = field(default_factory=list)
    first_write_called_at_s: dict[bytes, float] = field(default_factory=dict)
    first_delete_called_at_s: dict[bytes, float] = field(default_factory=dict)

    def may_contain_write(
        self, key: bytes, after_revision: int, last_revision: int, *, only_deletes: bool = False
    ) -> bool:
        """Return whether an unobserved write may have changed ``key`` in a range of revisions.

        The range excludes ``after_revision``, and includes ``last_revision``.
        """
        first_call_times_s = self.first_delete_called_at_s if only_deletes else self.first_write_called_at_s
        first_called_at_s = first_call_times_s.get(key)
        # Checking the last unobserved revision in the range is enough, because it has the latest deadline.
        index = bisect_right(self.unobserved_revisions, last_revision) - 1
        if first_called_at_s is None or index < 0:
            return False
        return (
            self.unobserved_revisions[index] > after_revision
            and first_called_at_s <= self.call_deadlines_s[index]
        )


def match_missing_revisions(
    writes_by_revision: dict[int, Operation],
    completed: list[Operation],
    unknown_writes: list[Operation],
    external_revisions: Collection[int] = frozenset(),
) -> MissingRevisions:
    """Match missing revisions to ``unknown_writes``, or raise ``LinearizabilityViolation``.

    ``writes_by_revision`` holds only completed writes. ``completed`` holds all completed operations,
    including reads; each must have a revision. ``external_revisions`` belong to writes outside this history.
    """
    completed = sorted(completed, key=lambda op: op.revision or 0)
    revisions = [op.revision or 0 for op in completed]
    # Element i is the earliest response time among ``completed[i:]``.
    first_response_times_s = [math.inf]
    for operation in reversed(completed):
        first_response_times_s.append(min(first_response_times_s[-1], operation.end))
    first_response_times_s.reverse()

    def find_call_deadline_s(revision: int) -> float:
        return first_response_times_s[bisect_left(revisions, revision)]

    # Step 1: assign a write to each missing revision whose key is known.
    missing = MissingRevisions(
        _collect_observed_puts(writes_by_revision, completed, external_revisions, find_call_deadline_s)
    )
    unmatched = _match_observed_puts(missing.observed_puts, unknown_writes)

    # Step 2: check that enough writes are left for the other missing revisions.
    max_revision = revisions[-1] if revisions else 0
    external_count = sum(1 for revision in external_revisions if 1 <= revision <= max_revision)
    unobserved_count = max_revision - len(writes_by_revision) - len(missing.observed_puts) - external_count
    if unobserved_count > len(unmatched):
        raise LinearizabilityViolation(
            f"there were responses with revisions up to {max_revision}, "
            f"but {unobserved_count} of them belong to no write"
            + (f", and only {len(unmatched)} writes of unknown outcome may have them" if unmatched else ""),
            *completed[-1:],
        )
    if unobserved_count:
        explained = {*writes_by_revision, *missing.observed_puts, *external_revisions}
        missing.unobserved_revisions = [
            revision for revision in range(1, max_revision + 1) if revision not in explained
        ]
    missing.call_deadlines_s = [find_call_deadline_s(revision) for revision in missing.unobserved_revisions]
    # Step 3: check that those writes were called in time. Each missing revision needs its own write, so pair
    # the earliest calls with the earliest deadlines.
    call_times_s = sorted(op.call for op in unmatched)
    for revision, deadline_s, called_at_s in zip(
        missing.unobserved_revisions, missing.call_deadlines_s, call_times_s, strict=False
    ):
        if called_at_s > deadline_s:
            witness = completed[bisect_left(revisions, revision)]
            reason = f"revision {revision} was returned before any write that could produce it was called"
            raise LinearizabilityViolation(reason, witness)
    # Step 4: record which keys those writes may have changed, and from when on.
    for operation in sorted(unmatched, key=lambda op: op.call):
        if (key := operation.key) is not None:
            missing.first_write_called_at_s.setdefault(key, operation.call)
            if isinstance(operation.action, Delete):
                missing.first_delete_called_at_s.setdefault(key, operation.call)
    return missing


def _collect_observed_puts(
    writes_by_revision: dict[int, Operation],
    completed: list[Operation],
    external_revisions: Collection[int],
    find_call_deadline_s: Callable[[int], float],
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
        puts[mod_revision] = ObservedPut(key, merged_item, first_observer, find_call_deadline_s(mod_revision))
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


def _match_observed_puts(
    observed_puts: dict[int, ObservedPut], unknown_writes: list[Operation]
) -> list[Operation]:
    """Match each observed put to one of ``unknown_writes``, and return the writes that are left.

    Each observed put takes the latest call that meets its deadline, because the earlier calls can explain
    more of the other missing revisions. Raises ``LinearizabilityViolation`` if an observed put has no match.
    """
    unknown_puts_by_key: defaultdict[bytes, list[Operation]] = defaultdict(list)
    for operation in sorted(unknown_writes, key=lambda op: op.call):
        if isinstance(operation.action, Put | Cas):
            unknown_puts_by_key[operation.action.key].append(operation)
    first_increment_called_at_s = {
        op.key: op.call
        for op in sorted(unknown_writes, key=lambda op: op.call, reverse=True)
        if isinstance(op.action, Increment)
    }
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
        if first_increment_called_at_s.get(observed.key, math.inf) <= observed.call_deadline_s:
            # An increment may result in any value. The search decides which write this was.
            continue
        candidates = unknown_puts_by_key[observed.key]
        matching_indexes = [
            index
            for index, op in enumerate(candidates)
            if op.call <= observed.call_deadline_s
            and (observed.item.value is None or observed.item.value == getattr(op.action, "value", None))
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
