"""Models for the linearizability search: sequential specifications of a single key.

A model's ``step`` returns the state after an operation, or None if the operation's result is impossible in
the given state. The ``_apply_*`` helpers follow the same convention.

An *unknown write* is a write whose client never learned whether it was applied, so its result is None. If
such a write would fail its condition or delete an absent key, ``step`` also returns None, because the search
already covers the case that it never happened. Within a result, a value, version or revision of None wasn't
observed, and matches anything.

The store's *revision* counts the changes to all keys. States are hashable and never None. Models know nothing
about times or the order of operations.
"""

from bisect import bisect_right
from collections.abc import Callable, Collection, Hashable
from typing import Any, NamedTuple, Protocol

from raftkv.verify.history import (
    Cas,
    Condition,
    ConditionKind,
    ConditionNotMet,
    Delete,
    DeleteResult,
    Get,
    Increment,
    IncrementResult,
    Operation,
    Put,
    ReadResult,
    WriteResult,
)


class Model(Protocol):
    """A sequential specification of one key.

    If ``orders_by_revision`` is true, completed operations must be linearized in revision order, with a write
    before the reads of the same revision.
    """

    orders_by_revision: bool

    @property
    def initial(self) -> Hashable:
        """The key's state before any operation."""
        ...

    def step(self, state: Any, operation: Operation) -> Hashable | None:
        """Return the state after ``operation``, or None if its result is impossible in ``state``."""
        ...

    def can_be_followed_by(self, state: Any, following: Operation) -> bool:
        """Return whether ``following``, the next operation by revision, can still come after ``state``."""
        ...


class Register:
    """A model of a single value with put, get, delete, increment and compare-and-set.

    The state is ``(value,)``, or ``()`` if the key is absent. Revisions are ignored, so a put or delete with
    a ``Condition`` raises ValueError.
    """

    orders_by_revision = False
    initial: tuple[bytes, ...] = ()

    def step(self, state: tuple[bytes, ...], operation: Operation) -> tuple[bytes, ...] | None:
        match operation.action, operation.result:
            case Put(value=value, condition=None), WriteResult() | None:
                return (value,)
            case Cas(_, expected, value), result:
                if state == (expected,):
                    return None if isinstance(result, ConditionNotMet) else (value,)
                return state if isinstance(result, ConditionNotMet) else None
            case Increment() as increment, result:
                new_value = increment.apply(state[0] if state else None)
                if isinstance(result, ConditionNotMet):
                    return state if new_value is None else None
                return (new_value,) if new_value and _is_sum_as_observed(new_value, result) else None
            case Delete(condition=None), None:
                return () if state else None
            case Delete(condition=None), DeleteResult(deleted):
                expected_deleted = 1 if state else 0
                return () if deleted == expected_deleted else None
            case Get(), ReadResult(item=None):
                return state if not state else None
            case Get(), ReadResult(item) if item is not None:
                return state if state and item.value in (None, state[0]) else None
        raise ValueError(f"not an operation of a register: {operation.action}")

    def can_be_followed_by(self, state: tuple[bytes, ...], following: Operation) -> bool:
        return True


def _is_sum_as_observed(new_value: bytes, result: object) -> bool:
    return not isinstance(result, IncrementResult) or result.value in (None, int(new_value))


def _encode_lower_bound(revision: int) -> int:
    """Encode "``revision`` or later" as a negative number. Exact revisions are never negative."""
    return -revision


def _is_exact_revision(encoded_revision: int) -> bool:
    return encoded_revision >= 0


def _is_revision_compatible(encoded_revision: int, observed_revision: int) -> bool:
    """Return whether an observed revision equals an exact revision, or satisfies a lower bound."""
    if _is_exact_revision(encoded_revision):
        return observed_revision == encoded_revision
    lower_bound = -encoded_revision
    return observed_revision >= lower_bound


class KeyState(NamedTuple):
    """The state of a key in a store with revisions.

    ``version`` counts the key's puts. If the key doesn't exist, the version, ``create_revision`` and
    ``mod_revision`` are 0.

    After an unknown write, those two revisions may be only lower bounds, which are stored negated. For
    example, an unknown put that follows revision 4 sets ``mod_revision`` to -5, meaning "5 or later". If a
    read then shows that the key was modified at revision 7, the state is *refined* to exactly 7.

    ``min_store_revision`` is the revision that the store is known to have reached. It is never negated.
    """

    value: bytes
    create_revision: int
    mod_revision: int
    version: int
    min_store_revision: int

    @property
    def is_absent(self) -> bool:
        return self.version == 0


_INITIAL_STATE = KeyState(value=b"", create_revision=0, mod_revision=0, version=0, min_store_revision=0)


class KeyValue:
    """A model of a raftkv key: conditional puts and deletes, increments, and reads with revisions.

    All keys share the store's revision, so this model only requires it to grow with each change;
    ``revisions.py`` checks that it grows by 1. ``used_revisions`` are the revisions of completed writes to
    any key, which no other write can have. Compare-and-set (``Cas``) isn't supported, and raises ValueError.
    """

    orders_by_revision = True
    initial = _INITIAL_STATE

    def __init__(self, used_revisions: Collection[int] = ()) -> None:
        self._last_used_revision = max(used_revisions, default=0)
        used_revisions = frozenset(used_revisions)
        self._free_revisions = [
            revision for revision in range(1, self._last_used_revision) if revision not in used_revisions
        ]

    def _next_free_revision(self, after_revision: int) -> int:
        """Return the lowest revision above ``after_revision`` that an unknown write could have."""
        index = bisect_right(self._free_revisions, after_revision)
        if index < len(self._free_revisions):
            return self._free_revisions[index]
        return max(after_revision, self._last_used_revision) + 1

    def step(self, state: KeyState, operation: Operation) -> KeyState | None:
        action = operation.action
        result = operation.result
        revision = operation.revision
        if revision is not None and revision < state.min_store_revision:
            return None
        match action, result:
            case Get(), ReadResult():
                return _apply_read(state, result)
            case (Put() | Delete()) as write, ConditionNotMet():
                return _apply_failed_condition(state, write.condition, result)
            case Put(), (WriteResult() | None) as write_result:
                refined = _refine_assuming_condition_held(state, action.condition)
                if refined is None:
                    return None
                return _apply_put(refined, action.value, write_result, self._next_free_revision)
            case Delete(), (DeleteResult() | None) as delete_result:
                refined = _refine_assuming_condition_held(state, action.condition)
                if refined is None:
                    return None
                return _apply_delete(refined, delete_result, self._next_free_revision)
            case Increment(), ConditionNotMet():
                if action.apply(None if state.is_absent else state.value) is not None:
                    return None
                return _refine_mod_revision(state, result.mod_revision, result.revision)
            case Increment(), (IncrementResult() | None) as increment_result:
                new_value = action.apply(None if state.is_absent else state.value)
                if new_value is None or not _is_sum_as_observed(new_value, increment_result):
                    return None
                return _apply_put(state, new_value, increment_result, self._next_free_revision)
        raise ValueError(f"not an operation of a key-value store: {action}")

    def can_be_followed_by(self, state: KeyState, following: Operation) -> bool:
        if following.revision is None:
            return True
        if following.has_changed_store:
            return state.min_store_revision < following.revision
        return state.min_store_revision <= following.revision


def _apply_put(
    state: KeyState, value: bytes, result: WriteResult | None, next_free_revision: Callable[[int], int]
) -> KeyState | None:
    revision = result.revision if result else None
    version = state.version + 1
    if result and result.version not in (None, version):
        return None
    if revision is None:
        revision = next_free_revision(state.min_store_revision)
        mod_revision = _encode_lower_bound(revision)
    elif revision > state.min_store_revision:
        mod_revision = revision
    else:
        return None
    create_revision = mod_revision if state.is_absent else state.create_revision
    return KeyState(value, create_revision, mod_revision, version, min_store_revision=revision)


def _apply_delete(
    state: KeyState, result: DeleteResult | None, next_free_revision: Callable[[int], int]
) -> KeyState | None:
    revision = result.revision if result else None
    if result and result.deleted == 0:
        return _refine_store_revision(state, revision) if state.is_absent else None
    if state.is_absent:
        return None
    if revision is None:
        revision = next_free_revision(state.min_store_revision)
    elif revision <= state.min_store_revision:
        return None
    return _INITIAL_STATE._replace(min_store_revision=revision)


def _apply_read(state: KeyState, read: ReadResult) -> KeyState | None:
    item = read.item
    if item is None:
        return _refine_store_revision(state, read.revision) if state.is_absent else None
    if state.is_absent:
        return None
    if item.value not in (None, state.value) or item.version not in (None, state.version):
        return None
    refined = _refine_mod_revision(state, item.mod_revision, read.revision)
    if refined is None or item.create_revision is None:
        return refined
    if not _is_revision_compatible(refined.create_revision, item.create_revision):
        return None
    if _is_exact_revision(refined.mod_revision) and item.create_revision > refined.mod_revision:
        return None
    return refined._replace(create_revision=item.create_revision)


def _apply_failed_condition(
    state: KeyState, condition: Condition | None, result: ConditionNotMet
) -> KeyState | None:
    if condition is None:
        return None
    refined = _refine_mod_revision(state, result.mod_revision, result.revision)
    if refined is None:
        return None
    # If the key's exact revision is unknown, a condition on it may have failed, so the result is accepted.
    if _can_evaluate_condition(refined, condition) and condition.holds(refined.mod_revision):
        return None
    return refined


def _can_evaluate_condition(state: KeyState, condition: Condition) -> bool:
    tests_only_existence = condition.kind in (ConditionKind.EXISTS, ConditionKind.ABSENT)
    return tests_only_existence or _is_exact_revision(state.mod_revision)


def _refine_assuming_condition_held(state: KeyState, condition: Condition | None) -> KeyState | None:
    """Refine ``state`` with the knowledge that ``condition`` held. Return None if that is impossible."""
    if condition is None:
        return state
    if _can_evaluate_condition(state, condition):
        return state if condition.holds(state.mod_revision) else None
    if condition.kind is ConditionKind.REVISION_NOT_IN:
        # Be lenient and leave the state unchanged, because it can't represent excluded revisions.
        return state
    # REVISION_IN: if only one of the listed revisions is possible, it is the key's exact revision.
    possible_revisions = [
        revision for revision in condition.revisions if _is_revision_compatible(state.mod_revision, revision)
    ]
    if len(possible_revisions) == 1:
        return _refine_mod_revision(state, possible_revisions[0], store_revision=None)
    return state if possible_revisions else None


def _refine_mod_revision(
    state: KeyState, mod_revision: int | None, store_revision: int | None
) -> KeyState | None:
    """Refine ``state`` with the revisions that a response showed. Return None if they contradict it."""
    if mod_revision is None:
        return _refine_store_revision(state, store_revision)
    if not _is_revision_compatible(state.mod_revision, mod_revision):
        return None
    if store_revision is not None and mod_revision > store_revision:
        return None
    refined = state._replace(
        mod_revision=mod_revision,
        # A key at version 1 was created by its last modification.
        create_revision=mod_revision if state.version == 1 else state.create_revision,
        min_store_revision=max(state.min_store_revision, mod_revision),
    )
    return _refine_store_revision(refined, store_revision)


def _refine_store_revision(state: KeyState, revision: int | None) -> KeyState:
    """Refine ``state`` with the knowledge that the store has reached ``revision``."""
    if revision is None or revision <= state.min_store_revision:
        return state
    return state._replace(min_store_revision=revision)
