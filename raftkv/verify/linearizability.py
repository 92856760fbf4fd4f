"""Linearizability checker: searches for an order of operations that fits both real time and a model.

An operation's ``call`` and ``end`` are its call and return times. A *completed* operation has a result. An
*unknown write* may or may not have been applied. A *model* specifies one key: its ``step`` returns the state
after an operation, or None if the operation isn't possible in the given state.

The search *linearizes* one operation at a time, by appending it to the order. An operation is *eligible* to
come next if no remaining operation returned before its call. For example::

    put 1        called at 0 s, returns at 3 s
    put 2        called at 1 s, returns at 4 s
    get -> 1     called at 5 s, returns at 6 s

At first, only the puts are eligible. After "put 1, put 2", the model rejects the get. The search backtracks,
and finds "put 2, put 1, get". If it runs out of time or memory, the result is UNDECIDED.

This is Wing and Gong's algorithm with Lowe's cache, as in Porcupine (checker.go). Each key is searched
separately, because a history is linearizable if and only if each key's subhistory is (Herlihy and Wing's
locality). A list page counts as a read of each key that it covers. The ``revisions`` module checks that those
reads are from a single point in time, and that stale reads show a past state.
"""

import math
import time
from collections import Counter, defaultdict
from collections.abc import Hashable, Iterable, Iterator, Sequence
from dataclasses import replace
from itertools import accumulate
from typing import NamedTuple

from raftkv.verify.history import (
    Action,
    Cas,
    Get,
    Increment,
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
_CACHE_ENTRY_BYTES = 400
_STEPS_PER_LIMIT_CHECK = 1024
# Iterative deepening: each successive search allows a longer streak of consecutive unknown writes. A low
# limit makes the search abandon a wrong guess early, instead of combining it with all later guesses. The last
# limit is effectively infinite, so that search is exact, but legal histories rarely need it.
_UNKNOWN_STREAK_LIMITS = (1, 3, 1 << 30)


class _SearchLimitReached(Exception):
    """The search exceeded its time or memory limit."""


class _KeyOperation(NamedTuple):
    """An operation on one key, and the recorded operation that it comes from.

    They are the same, except that a page of a key listing is split into one read per key.
    """

    single_key: Operation
    original: Operation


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
    operations_by_key = _partition_by_key(operations)
    # Check the keys with the fewest operations first, because they tend to be the quickest.
    for key in sorted(operations_by_key, key=lambda key: len(operations_by_key[key])):
        key_operations = operations_by_key[key]
        derived_operations = _mark_observed_puts_completed([op.single_key for op in key_operations])
        verdict = _check_key(key, _LinearizationSearch(derived_operations, model, deadline_s, cache_bytes))
        if verdict.result is not CheckResult.LINEARIZABLE:
            # Report the recorded operations, not the per-key reads and completed puts derived from them.
            originals = {
                derived: op.original for derived, op in zip(derived_operations, key_operations, strict=True)
            }
            culprits = tuple(originals[op] for op in verdict.culprits)
            order = tuple(originals[op] for op in verdict.order)
            return replace(verdict, culprits=culprits, order=order)
    return LINEARIZABLE


def _partition_by_key(operations: list[Operation]) -> dict[bytes, list[_KeyOperation]]:
    operations_by_key: defaultdict[bytes, list[_KeyOperation]] = defaultdict(list)
    for operation in operations:
        if operation.key is not None:
            operations_by_key[operation.key].append(_KeyOperation(operation, original=operation))
    keys = sorted(operations_by_key)
    for operation in operations:
        for key, read in _expand_page_to_reads(operation, keys):
            operations_by_key[key].append(_KeyOperation(read, original=operation))
    return operations_by_key


def _expand_page_to_reads(operation: Operation, keys: Sequence[bytes]) -> Iterator[tuple[bytes, Operation]]:
    """Yield a read for each key that a list page covers, including the ``keys`` that it shows are absent."""
    page = operation.action
    result = operation.result
    if isinstance(page, List) and isinstance(result, ListResult):
        items = dict(result.items)
        covered_keys, _ = split_keys_at_page_end(page, result, keys)
        for key in sorted({*items, *covered_keys}):
            yield key, replace(operation, action=Get(key), result=ReadResult(items.get(key), result.revision))


def _mark_observed_puts_completed(operations: list[Operation]) -> list[Operation]:
    """Turn each unknown put whose value was read into a completed put that returns with the first such read.

    All ``operations`` are on one key. A read of the value proves that the put was applied, which saves the
    search most of its guesses (etcd's robustness tests do the same). This is only sound if no other put to
    the key has that value, no increment may have produced it, and the read isn't stale.
    """
    if _has_increments(operations):
        return operations
    first_reads = _find_first_reads_of_unique_values(operations)
    updated_operations = []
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
        updated_operations.append(op)
    return updated_operations


def _has_increments(operations: Iterable[Operation]) -> bool:
    return any(isinstance(operation.action, Increment) for operation in operations)


def _find_first_reads_of_unique_values(operations: list[Operation]) -> dict[bytes, tuple[float, Item]]:
    """Map each value that has a single writer to the return time and the item of its earliest read."""
    actions = (op.action for op in operations if op.outcome is not RecordedOutcome.FAIL)
    write_counts = Counter(action.value for action in actions if isinstance(action, Put | Cas))
    first_reads: dict[bytes, tuple[float, Item]] = {}
    for op in operations:
        if not isinstance(op.result, ReadResult) or op.is_stale_read:
            continue
        item = op.result.item
        if item is None or item.value is None or write_counts[item.value] != 1:
            continue
        earliest_end, _ = first_reads.get(item.value, (math.inf, None))
        if op.end < earliest_end:
            first_reads[item.value] = (op.end, item)
    return first_reads


def _affects_linearizability(operation: Operation) -> bool:
    """Return whether ``operation`` is relevant to the search.

    Failed operations had no effect, unanswered reads show nothing, and stale reads may show any past state.
    """
    if operation.outcome is RecordedOutcome.OK:
        return not operation.is_stale_read
    return operation.outcome is RecordedOutcome.UNKNOWN and not operation.is_read_only


def _check_key(key: bytes, search: _LinearizationSearch) -> Verdict:
    try:
        streak_limits = _UNKNOWN_STREAK_LIMITS if search.unknown_writes else (0,)
        is_linearizable = search.try_greedy_search() or any(
            search.try_backtracking_search(limit) for limit in streak_limits
        )
    except _SearchLimitReached as error:
        return Verdict(
            CheckResult.UNDECIDED, f"key {key!r}: {error}", search.stuck_operations, search.longest_order
        )
    if is_linearizable:
        return LINEARIZABLE
    reason = f"key {key!r}: no order of its operations explains all results"
    return Verdict(CheckResult.NOT_LINEARIZABLE, reason, search.stuck_operations, search.longest_order)


class _LinearizedSet(NamedTuple):
    """The set of linearized operations, in a form that is compact enough for cache keys.

    For example, if the completed operations 0, 1, 2 and 5 are linearized, ``first_remaining`` is 3 and
    ``completed_bits`` is 0b100. That takes few bits, unless one operation overlaps many others.
    """

    # All completed operations before this index are linearized.
    first_remaining: int
    # Bit i is set if the completed operation ``first_remaining + i`` is linearized.
    completed_bits: int
    # Bit i is set if the i-th unknown write is linearized.
    unknown_bits: int
    # The index in ``_revision_order`` of the first operation that isn't linearized.
    next_revision_rank: int


_NOTHING_LINEARIZED = _LinearizedSet(0, 0, 0, 0)


class _SearchFrame(NamedTuple):
    """A frame of the search stack: the chosen operation, and the values to restore when undoing it."""

    operation_index: int
    state: Hashable
    linearized: _LinearizedSet
    unknown_streak: int
    untried_candidates: Iterator[tuple[int, Hashable]]


class _LinearizationSearch:
    """The backtracking search for a linearization of the operations on one key.

    Operations are identified by their index in ``completed + unknown_writes``. The search succeeds when all
    completed operations are linearized. Unknown writes are optional, and may take effect at any time after
    their call.

    After a failure, ``longest_order`` is the longest valid order that was found, and ``stuck_operations`` are
    the operations that couldn't extend it.
    """

    def __init__(
        self, operations: list[Operation], model: Model, deadline_s: float, cache_bytes: int
    ) -> None:
        self.completed = sorted(
            (op for op in operations if op.outcome is RecordedOutcome.OK), key=lambda op: (op.end, op.call)
        )
        self.unknown_writes = sorted(
            (op for op in operations if op.outcome is not RecordedOutcome.OK), key=lambda op: op.call
        )
        self.longest_order: tuple[Operation, ...] = ()
        self.stuck_operations: tuple[Operation, ...] = ()
        self._model = model
        self._deadline_s = deadline_s
        # Each cache entry also needs one bit per unknown write.
        self._max_cache_entries = max(1, cache_bytes // (_CACHE_ENTRY_BYTES + len(self.unknown_writes) // 8))
        # Element i is the earliest call time in ``completed[i:]``. A scan for eligible operations can stop at
        # i if even that call is too late.
        self._earliest_call_times = list(accumulate((op.call for op in reversed(self.completed)), min))
        self._earliest_call_times.reverse()
        # If the model orders by revision, operations that report one must be linearized in that order. An
        # operation's *rank* is its index in ``_revision_order``, or None if it isn't in that list.
        indexes_by_revision = self._sort_indexes_by_revision() if model.orders_by_revision else []
        self._revision_order = [self.completed[index] for index in indexes_by_revision]
        self._revision_ranks: list[int | None] = [None] * len(self.completed)
        for rank, index in enumerate(indexes_by_revision):
            self._revision_ranks[index] = rank
        self._earlier_equivalent_write_bits = self._find_earlier_equivalent_write_bits()
        # A circular doubly linked list of the completed operations that aren't linearized yet, in order of
        # return. The sentinel is both its head and its end.
        self._sentinel = len(self.completed)
        self._next: list[int] = []
        self._previous: list[int] = []

    def _sort_indexes_by_revision(self) -> list[int]:
        """Order the completed operations that have a revision. A write precedes its revision's reads."""
        sort_keys = {
            index: (op.revision, not op.has_changed_store, op.call)
            for index, op in enumerate(self.completed)
            if op.revision is not None
        }
        return sorted(sort_keys, key=lambda index: sort_keys[index])

    def _find_earlier_equivalent_write_bits(self) -> list[int]:
        """Return, for each unknown write, the ``unknown_bits`` bit of the previous equivalent write, or 0.

        Writes are equivalent if they are identical, or differ only in values that nobody observed. The search
        only needs to try the earliest unused one of them, because an unknown write that can take effect now
        can also take effect later.

        For example, "put x, delete, put y" yields ``[0, 0, 0b001]`` if neither x nor y was observed: the
        third write is equivalent to the first.
        """
        items = [op.result.item for op in self.completed if isinstance(op.result, ReadResult)]
        observed_values = {item.value for item in items if item is not None}
        observed_values |= {
            op.action.expected for op in (*self.completed, *self.unknown_writes) if isinstance(op.action, Cas)
        }
        # An increment depends on the previous value, without showing it.
        all_values_matter = _has_increments((*self.completed, *self.unknown_writes))
        last_bit_by_effect: dict[tuple[Action, bool], int] = {}
        earlier_write_bits = []
        for index, operation in enumerate(self.unknown_writes):
            action = operation.action
            has_unobserved_value = False
            if (
                isinstance(action, Put | Cas)
                and not all_values_matter
                and action.value not in observed_values
            ):
                has_unobserved_value = True
                action = replace(action, value=b"")
            effect = (action, has_unobserved_value)
            earlier_write_bits.append(last_bit_by_effect.get(effect, 0))
            last_bit_by_effect[effect] = 1 << index
        return earlier_write_bits

    def _reset_linked_list(self) -> None:
        self._next = [*range(1, self._sentinel + 1), 0]
        self._previous = [self._sentinel, *range(self._sentinel)]

    def _unlink(self, index: int) -> None:
        self._next[self._previous[index]] = self._next[index]
        self._previous[self._next[index]] = self._previous[index]

    def _relink(self, index: int) -> None:
        """Undo the latest ``_unlink``. The operation still points to its former neighbors."""
        self._next[self._previous[index]] = index
        self._previous[self._next[index]] = index

    def try_greedy_search(self) -> bool:
        """Try to linearize a register without backtracking, and return whether that succeeded.

        Among the puts that can come next, choose one whose reads can all follow it immediately. For reads and
        completed puts of distinct values, this finds an order if there is one (Gibbons and Korach, "Testing
        shared memories", section 4). In general, False doesn't prove that no order exists. It is always the
        result for other models.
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
        # Each round linearizes the first suitable candidate, or gives up if there is none.
        for _ in self.completed:
            for index, next_state in self._iter_candidates(state, _NOTHING_LINEARIZED, try_unknown=False):
                if self._can_reads_directly_follow_write(index, reads_by_state[next_state]):
                    break
            else:
                return False
            state = next_state
            self._unlink(index)
        return True

    def _can_reads_directly_follow_write(self, write_index: int, read_indexes: list[int]) -> bool:
        """Return whether no other operation must come between a write and the reads of its value.

        Always true if the operation at ``write_index`` changed nothing.
        """
        if not self.completed[write_index].has_changed_store:
            return True
        # Find the remaining operation with the earliest return, apart from this write and its reads.
        other_index = self._next[self._sentinel]
        while other_index == write_index or other_index in read_indexes:
            other_index = self._next[other_index]
        return other_index == self._sentinel or all(
            self.completed[index].call <= self.completed[other_index].end for index in read_indexes
        )

    def try_backtracking_search(self, max_unknown_streak: int) -> bool:
        """Return whether an order was found with at most ``max_unknown_streak`` unknown writes in a row."""
        completed_count = remaining_count = len(self.completed)
        self._reset_linked_list()
        state: Hashable = self._model.initial
        # Lowe's cache: each combination of linearized operations and resulting state is explored only once.
        visited: set[tuple[_LinearizedSet, Hashable]] = set()
        stack: list[_SearchFrame] = []
        linearized = _NOTHING_LINEARIZED
        unknown_streak = 0
        iterations = 0
        candidates = self._iter_candidates(state, linearized, try_unknown=max_unknown_streak > 0)
        while remaining_count:
            iterations += 1
            if iterations % _STEPS_PER_LIMIT_CHECK == 0:
                self._check_limits(len(visited))
            candidate = next(candidates, None)
            if candidate is None:
                # Dead end: undo the last choice.
                self._record_longest_order(stack, linearized)
                if not stack:
                    return False
                index, state, linearized, unknown_streak, candidates = stack.pop()
                is_completed = index < completed_count
                if is_completed:
                    self._relink(index)
                    remaining_count += 1
                continue
            index, next_state = candidate
            next_linearized = self._add_to_linearized_set(linearized, index)
            if (next_linearized, next_state) in visited:
                continue
            visited.add((next_linearized, next_state))
            stack.append(_SearchFrame(index, state, linearized, unknown_streak, candidates))
            is_completed = index < completed_count
            if is_completed:
                self._unlink(index)
                remaining_count -= 1
                unknown_streak = 0
            else:
                unknown_streak += 1
            state = next_state
            linearized = next_linearized
            try_unknown = unknown_streak < max_unknown_streak
            candidates = self._iter_candidates(state, linearized, try_unknown=try_unknown)
        return True

    def _add_to_linearized_set(self, linearized: _LinearizedSet, index: int) -> _LinearizedSet:
        """Return ``linearized`` with ``index`` added. Call this before unlinking ``index``."""
        first_remaining, completed_bits, unknown_bits, next_revision_rank = linearized
        if index >= len(self.completed):
            unknown_bits |= 1 << (index - len(self.completed))
        else:
            completed_bits |= 1 << (index - first_remaining)
            if index == first_remaining:
                # Advance past all linearized operations at the front, and drop their bits.
                first_remaining = self._next[index]
                completed_bits >>= first_remaining - index
            if self._revision_ranks[index] is not None:
                next_revision_rank += 1
        return _LinearizedSet(first_remaining, completed_bits, unknown_bits, next_revision_rank)

    def _iter_candidates(
        self, state: Hashable, linearized: _LinearizedSet, try_unknown: bool
    ) -> Iterator[tuple[int, Hashable]]:
        """Yield ``(index, resulting state)`` for each operation to try next.

        Completed operations come first, in order of return, followed by unknown writes if ``try_unknown`` is
        set.
        """
        step = self._model.step
        next_rank = linearized.next_revision_rank
        candidates = []
        for index in self._iter_eligible_indexes():
            if self._revision_ranks[index] in (None, next_rank):
                next_state = step(state, self.completed[index])
                # An operation that writes nothing and leaves the state as it is gains nothing from being
                # postponed, so it is the only candidate. That doesn't apply to a put of the current value,
                # which would change the state if it came after a delete.
                if next_state == state and not self.completed[index].has_changed_store:
                    yield index, next_state
                    return
                if next_state is not None:
                    candidates.append((index, next_state))
        yield from candidates
        if try_unknown:
            yield from self._iter_unknown_write_candidates(state, linearized)

    def _iter_unknown_write_candidates(
        self, state: Hashable, linearized: _LinearizedSet
    ) -> Iterator[tuple[int, Hashable]]:
        """Yield ``(index, resulting state)`` for each unknown write that can take effect next."""
        rank = linearized.next_revision_rank
        next_by_revision = self._revision_order[rank] if rank < len(self._revision_order) else None
        earliest_return_at_s = self._get_earliest_remaining_return_time()
        for write_index, write in enumerate(self.unknown_writes):
            if write.call > earliest_return_at_s:
                return
            is_linearized = linearized.unknown_bits & (1 << write_index)
            has_unused_equivalent = (
                self._earlier_equivalent_write_bits[write_index] & ~linearized.unknown_bits
            )
            if is_linearized or has_unused_equivalent:
                continue
            next_state = self._model.step(state, write)
            if next_state is None:
                continue
            # An applied write uses up a revision, which must not contradict the next reported revision.
            if next_by_revision is None or self._model.can_be_followed_by(next_state, next_by_revision):
                yield len(self.completed) + write_index, next_state

    def _get_earliest_remaining_return_time(self) -> float:
        first_remaining = self._next[self._sentinel]
        return math.inf if first_remaining == self._sentinel else self.completed[first_remaining].end

    def _iter_eligible_indexes(self) -> Iterator[int]:
        """Yield the index of each remaining completed operation that is eligible to come next."""
        index = self._next[self._sentinel]
        earliest_return_at_s = self._get_earliest_remaining_return_time()
        while index != self._sentinel and self._earliest_call_times[index] <= earliest_return_at_s:
            if self.completed[index].call <= earliest_return_at_s:
                yield index
            index = self._next[index]

    def _record_longest_order(self, stack: list[_SearchFrame], linearized: _LinearizedSet) -> None:
        """If the current order is the longest yet, save it and the stuck operations for the report."""
        if self.stuck_operations and len(stack) <= len(self.longest_order):
            return
        operations = [*self.completed, *self.unknown_writes]
        self.longest_order = tuple(operations[frame.operation_index] for frame in stack)
        stuck = [self.completed[index] for index in self._iter_eligible_indexes()]
        # Include the next operation by revision, which may have been called too late to be eligible.
        if linearized.next_revision_rank < len(self._revision_order):
            stuck.append(self._revision_order[linearized.next_revision_rank])
        self.stuck_operations = tuple(dict.fromkeys(stuck))

    def _check_limits(self, cache_size: int) -> None:
        if time.monotonic() >= self._deadline_s:
            raise _SearchLimitReached("the time limit was reached before the search ended")
        if cache_size > self._max_cache_entries:
            raise _SearchLimitReached(f"the memory limit was reached at {cache_size:,} states")
