"""Linearizability checker: searches for an order of operations that fits both real time and a model.

The algorithm is Wing and Gong's backtracking search with Lowe's cache, as in Porcupine (checker.go). Each key
is searched separately, because a history is linearizable if and only if each key's subhistory is (Herlihy and
Wing's locality). A list page counts as a read of each key that it covers. The ``revisions`` module checks
that those reads are from a single point in time, and that stale reads show a past state.

An operation's ``call`` and ``end`` are its call and return times. A *completed* operation has a result. An
*unknown write* may or may not have been applied. A *model* specifies one key: its ``step`` returns the state
after an operation, or None if the operation isn't possible in the given state.

- Completed operations form a doubly linked list, sorted by return time. An operation is *eligible* to be
  linearized next if it was called before the earliest remaining return. Linearizing unlinks it, and
  backtracking links it again.
- An operation that changes nothing is linearized as soon as the model accepts it, without trying
  alternatives.
- If the model orders operations by revision (the store's change counter, which responses report), the search
  follows that order, called the *chain*.
- Each combination of linearized operations (a bit set) and resulting state is cached, and never explored
  twice.
- An unknown write has no return time. It is tried after the completed candidates, and never has to be
  linearized.
- A register is first searched greedily, with each put directly before the reads of its value. If all values
  are distinct, this finds an order without backtracking (Gibbons and Korach, "Testing shared memories",
  section 4).
- Time and memory are limited. The result is UNDECIDED if a limit is reached.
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
# The measured size of a cache entry, including its state but not its bit sets.
_ENTRY_BYTES = 400
_STEPS_PER_LIMIT_CHECK = 1024
# Iterative deepening: how many consecutive unknown writes each successive search allows. The last limit is
# effectively infinite, so that search is exact, but legal histories rarely need it. Without the bounded
# searches, one wrong guess about an unknown write would affect all later guesses.
_CONSECUTIVE_UNKNOWN_LIMITS = (1, 3, 1 << 30)


class _SearchLimitReached(Exception):
    """The search exceeded its time or memory limit."""


def check(
    history: Iterable[Operation],
    model: Model | None = None,
    *,
    timeout_s: float = 60.0,
    cache_bytes: int = MAX_CACHE_BYTES,
) -> Verdict:
    """Check each key's operations against ``model`` (default: ``KeyValue``), stopping at the first failure.

    Raises ValueError if the model doesn't support an operation.
    """
    deadline_s = time.monotonic() + timeout_s
    model = model or KeyValue()
    operations = [operation for operation in history if _affects_linearizability(operation)]
    pairs_by_key = _partition_by_key(operations)
    for key in sorted(pairs_by_key, key=lambda key: len(pairs_by_key[key])):
        pairs = pairs_by_key[key]
        resolved = _resolve_unknown_puts([single_key_op for single_key_op, _ in pairs])
        verdict = _check_key(key, _LinearizationSearch(resolved, model, deadline_s, cache_bytes))
        if not verdict:
            # Report the original operations, not the per-key reads and resolved puts derived from them.
            originals = {derived: original for derived, (_, original) in zip(resolved, pairs, strict=True)}
            culprits = tuple(originals[op] for op in verdict.culprits)
            order = tuple(originals[op] for op in verdict.order)
            return replace(verdict, culprits=culprits, order=order)
    return LINEARIZABLE


def _partition_by_key(operations: list[Operation]) -> dict[bytes, list[tuple[Operation, Operation]]]:
    """Group operations by key, as pairs of ``(single-key operation, original operation)``.

    The two differ only for list pages, which are split into one read per key.
    """
    pairs_by_key: defaultdict[bytes, list[tuple[Operation, Operation]]] = defaultdict(list)
    for operation in operations:
        if operation.key is not None:
            pairs_by_key[operation.key].append((operation, operation))
    keys = sorted(pairs_by_key)
    for operation in operations:
        for key, read in _expand_page_to_reads(operation, keys):
            pairs_by_key[key].append((read, operation))
    return pairs_by_key


def _expand_page_to_reads(operation: Operation, keys: Sequence[bytes]) -> Iterator[tuple[bytes, Operation]]:
    """Yield a read for each key that a list page covers, including the ``keys`` that it shows are absent."""
    page = operation.action
    result = operation.result
    if isinstance(page, List) and isinstance(result, ListResult):
        items = dict(result.items)
        covered_keys, _ = split_keys_at_page_end(page, result, keys)
        for key in sorted({*items, *covered_keys}):
            yield key, replace(operation, action=Get(key), result=ReadResult(items.get(key), result.revision))


def _resolve_unknown_puts(operations: list[Operation]) -> list[Operation]:
    """Turn each unknown put whose value was read into a completed put that returns with the first such read.

    All ``operations`` are on one key. A read of the value proves that the put was applied, which saves the
    search most of its guesses (etcd's robustness tests do the same). This is only sound if no other put to
    the key has that value, and the read isn't stale.
    """
    write_counts = Counter(
        value
        for op in operations
        if op.outcome is not RecordedOutcome.FAIL and (value := getattr(op.action, "value", None)) is not None
    )
    # For each value with a single writer, the return time and the item of its earliest read.
    first_reads: dict[bytes, tuple[float, Item]] = {}
    for op in operations:
        if isinstance(op.action, Get) and not op.is_stale_read and isinstance(op.result, ReadResult):
            item = op.result.item
            if item is not None and item.value is not None and write_counts[item.value] == 1:
                earliest_end, _ = first_reads.get(item.value, (math.inf, None))
                if op.end < earliest_end:
                    first_reads[item.value] = (op.end, item)
    resolved = []
    for op in operations:
        if (
            op.outcome is RecordedOutcome.UNKNOWN
            and isinstance(op.action, Put)
            and op.action.value in first_reads
        ):
            end, item = first_reads[op.action.value]
            # A value that was read before its put was called is a violation, which the search reports.
            if end >= op.call:
                result = WriteResult(item.mod_revision, item.version)
                op = replace(op, outcome=RecordedOutcome.OK, end=end, result=result)  # noqa: PLW2901
        resolved.append(op)
    return resolved


def _affects_linearizability(operation: Operation) -> bool:
    """Return False for failed operations, stale reads and unanswered reads, which constrain no order."""
    if operation.outcome is RecordedOutcome.OK:
        return not operation.is_stale_read
    return operation.outcome is RecordedOutcome.UNKNOWN and not operation.is_read_only


def _check_key(key: bytes, search: _LinearizationSearch) -> Verdict:
    try:
        bounds = _CONSECUTIVE_UNKNOWN_LIMITS if search.unknown else (0,)
        is_linearizable = search.run_greedily() or any(search.run(bound) for bound in bounds)
    except _SearchLimitReached as error:
        return Verdict(CheckResult.UNDECIDED, f"key {key!r}: {error}", search.stuck, search.longest_order)
    if is_linearizable:
        return LINEARIZABLE
    reason = f"key {key!r}: no order of its operations explains all results"
    return Verdict(CheckResult.NOT_LINEARIZABLE, reason, search.stuck, search.longest_order)


# A compact representation of the set of linearized operations:
#
# - ``first``: the index of the first remaining completed operation. All earlier ones are linearized.
# - ``window``: a bit set of the linearized completed operations, with bit 0 for ``first``. It only needs as
#   many bits as there are concurrent operations.
# - ``unknown_bits``: a bit set of the linearized unknown writes.
# - ``chain_position``: the number of linearized operations from the revision chain.
_LinearizedSet = tuple[int, int, int, int]  # (first, window, unknown_bits, chain_position)
_NOTHING_LINEARIZED: _LinearizedSet = (0, 0, 0, 0)
# A frame of the search stack: the index of a linearized operation, followed by the values to restore when
# backtracking (model state, linearized set, number of consecutive unknown writes, untried candidates).
_Frame = tuple[int, Hashable, _LinearizedSet, int, Iterator[tuple[int, Hashable]]]


class _LinearizationSearch:
    """The backtracking search for a linearization of the operations on one key.

    Operations are identified by index: first the ``completed`` operations in order of return, then
    the unknown writes (``unknown``) in order of call. After a failure, ``longest_order`` is the longest valid
    order that was found, and ``stuck`` holds the operations that couldn't extend it.
    """

    def __init__(
        self, operations: list[Operation], model: Model, deadline_s: float, cache_bytes: int
    ) -> None:
        self.completed = sorted(
            (op for op in operations if op.outcome is RecordedOutcome.OK), key=lambda op: (op.end, op.call)
        )
        self.unknown = sorted(
            (op for op in operations if op.outcome is not RecordedOutcome.OK), key=lambda op: op.call
        )
        self.longest_order: tuple[Operation, ...] = ()
        self.stuck: tuple[Operation, ...] = ()
        self._model = model
        self._deadline_s = deadline_s
        # Each cache entry also needs one bit per unknown write.
        self._max_cached = max(1, cache_bytes // (_ENTRY_BYTES + len(self.unknown) // 8))
        # ``_earliest_call[i]`` is the earliest call time in ``completed[i:]``. A scan of the list can stop at
        # ``i`` if even that call is too late.
        calls = accumulate((op.call for op in reversed(self.completed)), min)
        self._earliest_call = [*calls][::-1]
        # The chain: completed operations sorted by revision, with each write before the reads of its
        # revision.
        chain = sorted(
            (op.revision, not op.has_changed_store, op.call, index)
            for index, op in enumerate(self.completed)
            if model.by_revision and op.revision is not None
        )
        self._chain = [self.completed[index] for *_, index in chain]
        # Each completed operation's position in the chain, or None if it isn't in the chain.
        self._chain_positions: list[int | None] = [None] * len(self.completed)
        for position, (*_, index) in enumerate(chain):
            self._chain_positions[index] = position
        self._previous_equivalent_masks = self._find_previous_equivalent_writes()
        # The circular linked list of remaining completed operations. ``len(completed)`` is its sentinel.
        self._next: list[int] = []
        self._previous: list[int] = []

    def _find_previous_equivalent_writes(self) -> list[int]:
        """Return, for each unknown write, the bit mask of the previous equivalent write, or 0 if none.

        An unknown write that can take effect now can also take effect later, so the search only needs to try
        the earliest unused one of several equivalent writes. Values that were never observed count as equal.
        """
        items = [op.result.item for op in self.completed if isinstance(op.result, ReadResult)]
        observed_values = {item.value for item in items if item is not None}
        observed_values |= {
            op.action.expected for op in (*self.completed, *self.unknown) if isinstance(op.action, Cas)
        }
        last_mask_by_effect: dict[tuple[Action, bool], int] = {}
        previous_masks = []
        for index, operation in enumerate(self.unknown):
            action = operation.action
            # The flag distinguishes "any unobserved value" from a real empty value.
            effect: tuple[Action, bool] = (action, False)
            if isinstance(action, Put | Cas) and action.value not in observed_values:
                effect = (replace(action, value=b""), True)
            previous_masks.append(last_mask_by_effect.get(effect, 0))
            last_mask_by_effect[effect] = 1 << index
        return previous_masks

    def _reset_linked_list(self) -> None:
        sentinel = len(self.completed)
        self._next = [*range(1, sentinel + 1), 0]
        self._previous = [sentinel, *range(sentinel)]

    def _unlink(self, index: int) -> None:
        self._next[self._previous[index]] = self._next[index]
        self._previous[self._next[index]] = self._previous[index]

    def run_greedily(self) -> bool:
        """Try to linearize a register without backtracking, and return whether that succeeded.

        Among the puts that can come next, choose one whose reads can all follow it immediately. False doesn't
        prove that no order exists, and is always the result for other models.
        """
        if not isinstance(self._model, Register):
            return False
        reads_by_state = defaultdict[Hashable, list[int]](list)
        for index, operation in enumerate(self.completed):
            if isinstance(operation.result, ReadResult) and operation.result.item is not None:
                # ``Register`` represents an existing key as the tuple ``(value,)``.
                observed_state = (operation.result.item.value,)
                reads_by_state[observed_state].append(index)
        self._reset_linked_list()
        state: Hashable = self._model.initial
        for _ in self.completed:
            for index, next_state in self._iter_candidates(state, _NOTHING_LINEARIZED, try_unknown=False):
                if self._can_reads_follow(index, reads_by_state[next_state]):
                    break
            else:
                return False
            state = next_state
            self._unlink(index)
        return True

    def _can_reads_follow(self, index: int, reads: list[int]) -> bool:
        """Return whether no other operation must come between the one at ``index`` and its ``reads``."""
        if not self.completed[index].has_changed_store:
            return True
        # Find the remaining operation with the earliest return, apart from this write and its reads.
        sentinel = len(self.completed)
        other = self._next[sentinel]
        while other == index or other in reads:
            other = self._next[other]
        return other == sentinel or all(
            self.completed[read].call <= self.completed[other].end for read in reads
        )

    def run(self, max_unknown_streak: int) -> bool:
        """Return whether an order exists with at most ``max_unknown_streak`` consecutive unknown writes."""
        completed_count = remaining = len(self.completed)
        self._reset_linked_list()
        state: Hashable = self._model.initial
        cache: set[tuple[_LinearizedSet, Hashable]] = set()
        stack: list[_Frame] = []
        linearized = _NOTHING_LINEARIZED
        unknown_streak = 0
        steps = 0
        candidates = self._iter_candidates(state, linearized, unknown_streak < max_unknown_streak)
        while remaining:
            steps += 1
            if steps % _STEPS_PER_LIMIT_CHECK == 0:
                self._check_limits(len(cache))
            candidate = next(candidates, None)
            if candidate is None:
                # Dead end: undo the last choice.
                self._record_longest_order(stack, linearized)
                if not stack:
                    return False
                index, state, linearized, unknown_streak, candidates = stack.pop()
                if index < completed_count:
                    # Link the operation again. It still points to its former neighbors.
                    self._next[self._previous[index]] = self._previous[self._next[index]] = index
                    remaining += 1
                continue
            index, next_state = candidate
            next_linearized = self._mark_linearized(linearized, index)
            if (next_linearized, next_state) in cache:
                continue
            cache.add((next_linearized, next_state))
            stack.append((index, state, linearized, unknown_streak, candidates))
            if index < completed_count:
                self._unlink(index)
                remaining -= 1
            state = next_state
            linearized = next_linearized
            unknown_streak = 0 if index < completed_count else unknown_streak + 1
            candidates = self._iter_candidates(state, linearized, unknown_streak < max_unknown_streak)
        return True

    def _mark_linearized(self, linearized: _LinearizedSet, index: int) -> _LinearizedSet:
        """Return ``linearized`` with ``index`` added. Call this before unlinking ``index``."""
        first, window, unknown_bits, chain_position = linearized
        if index >= len(self.completed):
            unknown_bits |= 1 << (index - len(self.completed))
            return first, window, unknown_bits, chain_position
        new_first = self._next[index] if index == first else first
        if self._chain_positions[index] is not None:
            chain_position += 1
        window |= 1 << (index - first)
        return new_first, window >> (new_first - first), unknown_bits, chain_position

    def _iter_candidates(
        self, state: Hashable, linearized: _LinearizedSet, try_unknown: bool
    ) -> Iterator[tuple[int, Hashable]]:
        """Yield ``(index, resulting state)`` for each operation to try next.

        Completed operations come first, in order of return, followed by unknown writes if ``try_unknown`` is
        set.
        """
        step = self._model.step
        completed_count = len(self.completed)
        _, _, unknown_bits, chain_position = linearized
        state_changes = []
        for index in self._iter_eligible_operations():
            # An operation of the chain may only be linearized when it is the next one in the chain.
            if self._chain_positions[index] in (None, chain_position):
                next_state = step(state, self.completed[index])
                # An operation that writes nothing gains nothing from being postponed, so it is the only
                # candidate. That doesn't apply to a put of the current value, which would change the state if
                # it came after a delete.
                if next_state == state and not self.completed[index].has_changed_store:
                    yield index, next_state
                    return
                if next_state is not None:
                    state_changes.append((index, next_state))
        yield from state_changes
        if not try_unknown:
            return
        next_in_chain = self._chain[chain_position] if chain_position < len(self._chain) else None
        first = self._next[completed_count]
        earliest_return = self.completed[first].end if first < completed_count else math.inf
        for index, operation in enumerate(self.unknown):
            if operation.call > earliest_return:
                return
            previous_mask = self._previous_equivalent_masks[index]
            # Skip a write that is already linearized, or whose earlier equivalent is still unused.
            if (unknown_bits >> index) & 1 or (unknown_bits & previous_mask) != previous_mask:
                continue
            next_state = step(state, operation)
            # An applied write uses up a revision, which must not rule out the chain's next operation.
            if next_state is not None and (
                next_in_chain is None or self._model.leaves_room(next_state, next_in_chain)
            ):
                yield completed_count + index, next_state

    def _iter_eligible_operations(self) -> Iterator[int]:
        """Yield the index of each linked operation that was called by the earliest remaining return."""
        sentinel = len(self.completed)
        index = self._next[sentinel]
        earliest_return = self.completed[index].end if index < sentinel else math.inf
        while index < sentinel and self._earliest_call[index] <= earliest_return:
            if self.completed[index].call <= earliest_return:
                yield index
            index = self._next[index]

    def _record_longest_order(self, stack: list[_Frame], linearized: _LinearizedSet) -> None:
        """If the current order is the longest yet, save it and the stuck operations for the report."""
        if self.stuck and len(stack) <= len(self.longest_order):
            return
        operations = [*self.completed, *self.unknown]
        self.longest_order = tuple(operations[index] for index, _, _, _, _ in stack)
        stuck = [self.completed[index] for index in self._iter_eligible_operations()]
        # Include the next operation of the chain, which may have been called too late to be eligible.
        _, _, _, chain_position = linearized
        self.stuck = tuple(dict.fromkeys([*stuck, *self._chain[chain_position : chain_position + 1]]))

    def _check_limits(self, cache_size: int) -> None:
        if time.monotonic() >= self._deadline_s:
            raise _SearchLimitReached("the time limit was reached before the search ended")
        if cache_size > self._max_cached:
            raise _SearchLimitReached(f"the memory limit was reached at {cache_size:,} states")
