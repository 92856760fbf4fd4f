"""Checks whether there is an order of all operations that their times allow and that a model explains. Works
key by key.

This is Wing and Gong's search with Lowe's cache, as in Porcupine (checker.go). A history is linearizable if
and only if the part of each key is (Herlihy and Wing's locality), so each is searched separately. A page
counts as a read of each key that it covers. ``revisions`` checks that these reads are of one moment, and that
stale reads show a past state.

- Answered operations are in a doubly linked list, ordered by their returns. An operation can be next in the
  order if it was called before the first remaining return. Linearizing removes it from the list; backtracking
  puts it back.
- Operations that change nothing are linearized as soon as they fit, without alternatives. If a model orders
  operations by revision (the chain), so does the search.
- Each combination of linearized operations (a bit set) and resulting state is remembered, and never tried
  twice.
- A write of unknown outcome has no return. It is tried after answered operations, and never has to be
  linearized.
- A register is first searched greedily, with each put directly before the reads of its value. If all values
  differ, that finds an order without backtracking (Gibbons and Korach, "Testing shared memories", section 4).
- Time and memory are limited; the result is UNDECIDED if a limit is reached.
"""

from __future__ import annotations

import math
import time
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import accumulate

from raftkv.verify.history import (
    Action,
    Cas,
    Get,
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
from raftkv.verify.models import KeyValue, Model, Register
from raftkv.verify.verdict import LINEARIZABLE, CheckResult, Verdict

MAX_CACHE_BYTES = 256 * 2**20
# This was measured for an entry of the cache with its state, without the bit sets.
_ENTRY_BYTES = 400
_STEPS_PER_LIMIT_CHECK = 1024
# Successive searches allow this many unknown writes to be adjacent in the order. The last search is exact,
# but legal histories rarely need it. Without the earlier searches, one wrong guess would affect all later
# guesses.
_CONSECUTIVE_UNKNOWN_LIMITS = (1, 3, 1 << 30)


class _SearchLimitReached(Exception):
    """The time or memory limit is reached."""


def check(
    history: Iterable[Operation],
    model: Model | None = None,
    *,
    timeout_s: float = 60.0,
    cache_bytes: int = MAX_CACHE_BYTES,
) -> Verdict:
    """Whether the operations of every key fit ``model`` (default: KeyValue). Stops at the first key that
    doesn't. Raises ValueError if the model doesn't know an operation.
    """
    deadline_s = time.monotonic() + timeout_s
    model = model or KeyValue()
    operations = [operation for operation in history if _affects_linearizability(operation)]
    parts = _partition_by_key(operations)
    for key in sorted(parts, key=lambda key: len(parts[key])):
        pairs = parts[key]
        settled = _resolve_unknown_puts([pair[0] for pair in pairs])
        verdict = _check_key(key, _LinearizationSearch(settled, model, deadline_s, cache_bytes))
        if not verdict:
            whole = {part: pair[1] for part, pair in zip(settled, pairs, strict=True)}
            culprits, order = (tuple(whole[o] for o in some) for some in (verdict.culprits, verdict.order))
            return replace(verdict, culprits=culprits, order=order)
    return LINEARIZABLE


def _partition_by_key(operations: list[Operation]) -> dict[bytes, list[tuple[Operation, Operation]]]:
    """Returns, by key, the part of each operation that concerns the key, and the operation itself."""
    parts: defaultdict[bytes, list[tuple[Operation, Operation]]] = defaultdict(list)
    for operation in operations:
        if operation.key is not None:
            parts[operation.key].append((operation, operation))
    keys = sorted(parts)
    for operation in operations:
        for key, part in _expand_page_to_reads(operation, keys):
            parts[key].append((part, operation))
    return parts


def _expand_page_to_reads(operation: Operation, keys: Sequence[bytes]) -> Iterator[tuple[bytes, Operation]]:
    """Yields a page as one read of each key that it covers, including keys that don't exist."""
    page = operation.action
    listed = operation.result
    if isinstance(page, List) and isinstance(listed, ListResult):
        items = dict(listed.items)
        for key in sorted({*items, *split_keys_at_page_end(page, listed, keys)[0]}):
            yield key, replace(operation, action=Get(key), result=ReadResult(items.get(key), listed.revision))


def _resolve_unknown_puts(operations: list[Operation]) -> list[Operation]:
    """Returns the operations of one key, where each unknown put returns when its value is first read.

    If a read shows the value of an unknown put, the put did happen. Knowing this saves the search most of its
    guesses (etcd's robustness tests do the same). It is only safe if no other put to the key has that value,
    and the read isn't stale.
    """
    writers = Counter(
        value
        for o in operations
        if o.outcome is not RecordedOutcome.FAIL and (value := getattr(o.action, "value", None)) is not None
    )
    seen: dict[bytes, tuple[float, Item]] = {}
    for o in operations:
        if isinstance(o.action, Get) and not o.is_stale_read and isinstance(o.result, ReadResult):
            item = o.result.item
            if item is not None and item.value is not None and writers[item.value] == 1:
                seen[item.value] = min(seen.get(item.value, (o.end, item)), (o.end, item), key=lambda s: s[0])
    settled = []
    for o in operations:
        if o.outcome is RecordedOutcome.UNKNOWN and isinstance(o.action, Put) and o.action.value in seen:
            end, item = seen[o.action.value]
            # If the value was read before the put was called, the search will report that.
            if end >= o.call:
                result = WriteResult(item.mod_revision, item.version)
                o = replace(o, outcome=RecordedOutcome.OK, end=end, result=result)  # noqa: PLW2901
        settled.append(o)
    return settled


def _affects_linearizability(operation: Operation) -> bool:
    """Whether the operation matters: failures had no effect, and reads without a response show nothing."""
    if operation.outcome is RecordedOutcome.OK:
        return not operation.is_stale_read
    return operation.outcome is RecordedOutcome.UNKNOWN and not operation.is_read_only


def _check_key(key: bytes, search: _LinearizationSearch) -> Verdict:
    try:
        bounds = _CONSECUTIVE_UNKNOWN_LIMITS if search.unknown else (0,)
        fits = search.run_greedily() or any(search.run(bound) for bound in bounds)
    except _SearchLimitReached as error:
        return Verdict(CheckResult.UNDECIDED, f"key {key!r}: {error}", search.stuck, search.longest_order)
    if fits:
        return LINEARIZABLE
    reason = f"key {key!r}: no order of its operations explains all results"
    return Verdict(CheckResult.NOT_LINEARIZABLE, reason, search.stuck, search.longest_order)


# ``_LinearizedSet`` describes the linearized operations. ``first`` is the first remaining operation, and all before it
# are linearized. So the bits of ``window`` begin there, and there are only as many as operations are
# concurrent. ``lost`` has the unknown writes as bits. ``chained`` is the number of operations from the chain
# of revisions.
_LinearizedSet = tuple[int, int, int, int]  # (first, window, lost, chained)
_NOTHING_LINEARIZED: _LinearizedSet = (0, 0, 0, 0)
# A frame of the search's stack has the linearized operation, then the state, the ``_LinearizedSet`` and the number of
# adjacent unknown writes before it, and the alternatives that are left.
_Frame = tuple[int, Hashable, _LinearizedSet, int, Iterator[tuple[int, Hashable]]]


class _LinearizationSearch:
    """Searches for a linearization of the operations on one key.

    Candidates are numbered: first the answered operations by their ends, then the unknown writes. ``longest_order``
    is the longest order found, and ``stuck`` has the operations that didn't fit next.
    """

    def __init__(
        self, operations: list[Operation], model: Model, deadline_s: float, cache_bytes: int
    ) -> None:
        self.known = sorted(
            (o for o in operations if o.outcome is RecordedOutcome.OK), key=lambda o: (o.end, o.call)
        )
        self.unknown = sorted(
            (o for o in operations if o.outcome is not RecordedOutcome.OK), key=lambda o: o.call
        )
        self.longest_order: tuple[Operation, ...] = ()
        self.stuck: tuple[Operation, ...] = ()
        self._model = model
        self._deadline_s = deadline_s
        self._max_cached = max(1, cache_bytes // (_ENTRY_BYTES + len(self.unknown) // 8))
        # ``_earliest_call[i]`` is the earliest call among ``known[i:]``. If that call is too late, a walk
        # through the list can stop at i.
        calls = accumulate((o.call for o in reversed(self.known)), min)
        self._earliest_call = [*calls][::-1]
        # The chain has the answered operations with revisions, ordered by revision.
        chain = sorted(
            (o.revision, not o.has_changed_store, o.call, place)
            for place, o in enumerate(self.known)
            if model.by_revision and o.revision is not None
        )
        self._chain = [self.known[place] for *_, place in chain]
        self._rank: list[int | None] = [None] * len(self.known)
        for rank, (*_, place) in enumerate(chain):
            self._rank[place] = rank
        self._previous_equal = self._previous_equal_writes()
        # The linked list stores the neighbours of each place. The place after the last is its head and end.
        self._next: list[int] = []
        self._previous: list[int] = []

    def _previous_equal_writes(self) -> list[int]:
        """Returns, for each unknown write, the bit of the previous write with the same effect, or 0.

        A write that may happen now may also happen later, so it is enough to try the first of equal writes.
        Values that were never read count as equal.
        """
        items = [o.result.item for o in self.known if isinstance(o.result, ReadResult)]
        seen = {item.value for item in items if item is not None}
        seen |= {o.action.expected for o in (*self.known, *self.unknown) if isinstance(o.action, Cas)}
        last: dict[tuple[Action, bool], int] = {}
        before = []
        for place, operation in enumerate(self.unknown):
            action = operation.action
            equal: tuple[Action, bool] = (action, False)
            if isinstance(action, Put | Cas) and action.value not in seen:
                equal = (replace(action, value=b""), True)
            before.append(last.get(equal, 0))
            last[equal] = 1 << place
        return before

    def _reset_linked_list(self) -> None:
        end = len(self.known)
        self._next = [*range(1, end + 1), 0]
        self._previous = [end, *range(end)]

    def _unlink(self, place: int) -> None:
        self._next[self._previous[place]] = self._next[place]
        self._previous[self._next[place]] = self._previous[place]

    def run_greedily(self) -> bool:
        """Whether a register's order is found without backtracking. False doesn't prove that there is none.

        Of the puts that may be next, it takes one whose reads can all follow at once.
        """
        if not isinstance(self._model, Register):
            return False
        reads = defaultdict[Hashable, list[int]](list)
        for place, operation in enumerate(self.known):
            if isinstance(operation.result, ReadResult) and operation.result.item is not None:
                seen = (operation.result.item.value,)
                reads[seen].append(place)
        self._reset_linked_list()
        state: Hashable = self._model.initial
        for _ in self.known:
            options = self._iter_candidates(state, _NOTHING_LINEARIZED, try_unknown=False)
            option = next((each for each in options if self._can_reads_follow(each[0], reads[each[1]])), None)
            if option is None:
                return False
            place, state = option
            self._unlink(place)
        return True

    def _can_reads_follow(self, place: int, reads: list[int]) -> bool:
        """Whether no other operation has to come between the one at ``place`` and the ``reads``."""
        if not self.known[place].has_changed_store:
            return True
        other = self._next[len(self.known)]
        while other == place or other in reads:
            other = self._next[other]
        return other == len(self.known) or all(self.known[o].call <= self.known[other].end for o in reads)

    def run(self, in_a_row: int) -> bool:
        """Whether there is an order with at most ``in_a_row`` adjacent unknown writes."""
        end = left = len(self.known)
        self._reset_linked_list()
        state: Hashable = self._model.initial
        cache: set[tuple[_LinearizedSet, Hashable]] = set()
        stack: list[_Frame] = []
        done = _NOTHING_LINEARIZED
        row = 0
        steps = 0
        options = self._iter_candidates(state, done, row < in_a_row)
        while left:
            steps += 1
            if steps % _STEPS_PER_LIMIT_CHECK == 0:
                self._check_limits(len(cache))
            option = next(options, None)
            if option is None:
                self._record_longest_order(stack, done)
                if not stack:
                    return False
                place, state, done, row, options = stack.pop()
                if place < end:
                    self._next[self._previous[place]] = self._previous[self._next[place]] = place
                    left += 1
                continue
            place, after = option
            now_done = self._mark_linearized(done, place)
            if (now_done, after) in cache:
                continue
            cache.add((now_done, after))
            stack.append((place, state, done, row, options))
            if place < end:
                self._unlink(place)
                left -= 1
            state = after
            done = now_done
            row = 0 if place < end else row + 1
            options = self._iter_candidates(state, done, row < in_a_row)
        return True

    def _mark_linearized(self, done: _LinearizedSet, place: int) -> _LinearizedSet:
        """Returns ``done`` with ``place`` added. ``place`` must still be in the linked list."""
        first, window, lost, chained = done
        if place >= len(self.known):
            return first, window, lost | 1 << (place - len(self.known)), chained
        left = self._next[place] if place == first else first
        chained += self._rank[place] is not None
        return left, (window | 1 << (place - first)) >> (left - first), lost, chained

    def _iter_candidates(
        self, state: Hashable, done: _LinearizedSet, try_unknown: bool
    ) -> Iterator[tuple[int, Hashable]]:
        """Yields the candidates for the next place and the state after each, ordered by their returns."""
        step = self._model.step
        end = len(self.known)
        _, _, lost, chained = done
        changing = []
        for place in self._iter_eligible_operations():
            if self._rank[place] in (None, chained):
                after = step(state, self.known[place])
                # An operation that writes nothing may as well be here as later. That isn't so for a put
                # of the current value, which would change something after a deletion.
                if after == state and not self.known[place].has_changed_store:
                    yield place, after
                    return
                if after is not None:
                    changing.append((place, after))
        yield from changing
        if not try_unknown:
            return
        following = self._chain[chained] if chained < len(self._chain) else None
        first = self._next[end]
        bound = self.known[first].end if first < end else math.inf
        for place, operation in enumerate(self.unknown):
            if operation.call > bound:
                return
            equal = self._previous_equal[place]
            if lost >> place & 1 or lost & equal != equal:
                continue
            after = step(state, operation)
            if after is not None and (following is None or self._model.leaves_room(after, following)):
                yield end + place, after

    def _iter_eligible_operations(self) -> Iterator[int]:
        """Yields the answered operations that were called before the first remaining return."""
        end = len(self.known)
        place = self._next[end]
        bound = self.known[place].end if place < end else math.inf
        while place < end and self._earliest_call[place] <= bound:
            if self.known[place].call <= bound:
                yield place
            place = self._next[place]

    def _record_longest_order(self, stack: list[_Frame], done: _LinearizedSet) -> None:
        """Remember the longest order for the report."""
        if self.stuck and len(stack) <= len(self.longest_order):
            return
        every = [*self.known, *self.unknown]
        self.longest_order = tuple(every[frame[0]] for frame in stack)
        stuck = [self.known[place] for place in self._iter_eligible_operations()]
        # The next operation by revision may have been called later.
        chained = done[3]
        self.stuck = tuple(dict.fromkeys([*stuck, *self._chain[chained : chained + 1]]))

    def _check_limits(self, cached: int) -> None:
        if time.monotonic() >= self._deadline_s:
            raise _SearchLimitReached("the time limit was reached before the search ended")
        if cached > self._max_cached:
            raise _SearchLimitReached(f"the memory limit was reached at {cached:,} states")
