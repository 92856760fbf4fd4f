"""Models for the linearizability search: sequential specifications of a single key.

A model's ``step`` returns the state after an operation, or None if the operation's result is impossible in
the given state. The ``_apply_*`` helpers follow the same convention.

An *unknown write* is a write whose client never learned whether it was applied, so its result is None. If
such a write would have no effect, ``step`` also returns None, because the search already covers the case that
it never happened. Within a result, a value, version or revision of None wasn't observed, and matches
anything.

The store's *revision* counts the changes to all keys. States are hashable and never None. Models know nothing
about times or the order of operations.
"""

from __future__ import annotations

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
    Operation,
    Put,
    ReadResult,
    WriteResult,
)


class Model(Protocol):
    """A sequential specification of one key.

    If ``by_revision`` is true, completed operations must be linearized in revision order, with a write before
    the reads of the same revision.
    """

    by_revision: bool

    @property
    def initial(self) -> Hashable: ...

    def step(self, state: Any, operation: Operation) -> Hashable | None: ...

    def leaves_room(self, state: Any, following: Operation) -> bool:
        """Return whether ``following``, the next operation by revision, can still come after ``state``."""
        ...


class Register:
    """A model of a single value with put, get, delete and compare-and-set.

    The state is ``(value,)``, or ``()`` if the key is absent. Revisions are ignored, so conditions on them
    raise ValueError.
    """

    by_revision = False
    initial: tuple[bytes, ...] = ()

    def step(self, state: tuple[bytes, ...], operation: Operation) -> tuple[bytes, ...] | None:
        match operation.action, operation.result:
            case Put(value=value, condition=None), WriteResult() | None:
                return (value,)
            case Cas(_, expected, value), result:
                if state == (expected,):
                    return None if isinstance(result, ConditionNotMet) else (value,)
                return state if isinstance(result, ConditionNotMet) else None
            case Delete(condition=None), None:
                return () if state else None
            case Delete(condition=None), DeleteResult(deleted):
                # ``deleted`` must be 1 if the key existed, and 0 otherwise.
                return () if deleted == len(state) else None
            case Get(), ReadResult(item=None):
                return state if not state else None
            case Get(), ReadResult(item) if item is not None:
                return state if state and item.value in (None, state[0]) else None
        raise ValueError(f"not an operation of a register: {operation.action}")

    def leaves_room(self, state: tuple[bytes, ...], following: Operation) -> bool:
        return True


class KeyState(NamedTuple):
    """The state of a key in a store with revisions.

    ``create`` and ``mod`` are the revisions at which the key was created and last modified, and ``version``
    counts its puts. All three are 0 if the key doesn't exist. A revision that was set by an unknown write is
    stored as -n, meaning "n or later", until a response reveals its exact value. ``floor`` is a lower bound
    for the store's revision.
    """

    value: bytes
    create: int
    mod: int
    version: int
    floor: int

    @property
    def is_absent(self) -> bool:
        return self.version == 0


_INITIAL_STATE = KeyState(value=b"", create=0, mod=0, version=0, floor=0)


class KeyValue:
    """A model of a raftkv key: conditional puts and deletes, and reads with revisions.

    All keys share the store's revision, so this model only requires it to grow with each change;
    ``revisions.py`` checks that it grows by 1. ``used_revisions`` are the revisions of completed writes to
    any key, which no other write can have. Compare-and-set (``Cas``) isn't supported, and raises ValueError.
    """

    by_revision = True
    initial = _INITIAL_STATE

    def __init__(self, used_revisions: Collection[int] = ()) -> None:
        self._last_revision = max(used_revisions, default=0)
        used_revisions = frozenset(used_revisions)
        self._free_revisions = [
            revision for revision in range(1, self._last_revision) if revision not in used_revisions
        ]

    def _next_free_revision(self, floor: int) -> int:
        """Return the lowest revision above ``floor`` that an unknown write could have."""
        index = bisect_right(self._free_revisions, floor)
        if index < len(self._free_revisions):
            return self._free_revisions[index]
        return max(floor, self._last_revision) + 1

    def step(self, state: KeyState, operation: Operation) -> KeyState | None:
        action = operation.action
        result = operation.result
        revision = operation.revision
        if revision is not None and revision < state.floor:
            return None
        match action, result:
            case Get(), ReadResult():
                return _apply_read(state, result)
            case (Put() | Delete()) as write, ConditionNotMet():
                return _apply_failed_condition(state, write.condition, result)
            case Put(), (WriteResult() | None) as written:
                refined = _assume_condition(state, action.condition)
                if refined is None:
                    return None
                return _apply_put(refined, action.value, written, self._next_free_revision)
            case Delete(), (DeleteResult() | None) as deleted:
                refined = _assume_condition(state, action.condition)
                if refined is None:
                    return None
                return _apply_delete(refined, deleted, self._next_free_revision)
        raise ValueError(f"not an operation of a key-value store: {action}")

    def leaves_room(self, state: KeyState, following: Operation) -> bool:
        if following.revision is None:
            return True
        if following.has_changed_store:
            return state.floor < following.revision
        return state.floor <= following.revision


def _apply_put(
    state: KeyState, value: bytes, result: WriteResult | None, next_free_revision: Callable[[int], int]
) -> KeyState | None:
    revision = result.revision if result else None
    version = state.version + 1
    if result and result.version not in (None, version):
        return None
    if revision is not None and revision <= state.floor:
        return None
    floor = next_free_revision(state.floor) if revision is None else revision
    # If the put's revision wasn't observed, store "``floor`` or later" as a negative number.
    mod = -floor if revision is None else revision
    return KeyState(value, mod if state.is_absent else state.create, mod, version, floor)


def _apply_delete(
    state: KeyState, result: DeleteResult | None, next_free_revision: Callable[[int], int]
) -> KeyState | None:
    revision = result.revision if result else None
    if result and result.deleted == 0:
        return _advance_revision_floor(state, revision) if state.is_absent else None
    if state.is_absent or (revision is not None and revision <= state.floor):
        return None
    return _INITIAL_STATE._replace(floor=next_free_revision(state.floor) if revision is None else revision)


def _apply_read(state: KeyState, read: ReadResult) -> KeyState | None:
    item = read.item
    if item is None or state.is_absent:
        return _advance_revision_floor(state, read.revision) if item is None and state.is_absent else None
    if item.value not in (None, state.value) or item.version not in (None, state.version):
        return None
    refined = _observe_mod_revision(state, item.mod_revision, read.revision)
    if refined is None or item.create_revision is None:
        return refined
    create = item.create_revision
    # The key can't have been created after its last modification, if that revision is known exactly.
    if not _is_revision_compatible(refined.create, create) or (refined.mod >= 0 and create > refined.mod):
        return None
    return refined._replace(create=create)


def _apply_failed_condition(
    state: KeyState, condition: Condition | None, result: ConditionNotMet
) -> KeyState | None:
    if condition is None:
        return None
    refined = _observe_mod_revision(state, result.mod_revision, result.revision)
    if refined is None:
        return None
    if refined.mod < 0 and condition.kind not in (ConditionKind.EXISTS, ConditionKind.ABSENT):
        # The key's exact revision is unknown, so the condition may indeed have failed.
        return refined
    return None if condition.holds(refined.mod) else refined


def _assume_condition(state: KeyState, condition: Condition | None) -> KeyState | None:
    """Refine ``state`` with the knowledge that ``condition`` held. Return None if that is impossible."""
    if condition is None:
        return state
    # The condition can be evaluated if the key's exact revision is known, or only its existence matters.
    if state.mod >= 0 or condition.kind in (ConditionKind.EXISTS, ConditionKind.ABSENT):
        return state if condition.holds(state.mod) else None
    if condition.kind is ConditionKind.REVISION_NOT_IN:
        # Be lenient and leave the state unchanged, because it can't represent excluded revisions.
        return state
    # REVISION_IN: if only one of the listed revisions is possible, it is the key's exact revision.
    possible = [revision for revision in condition.revisions if _is_revision_compatible(state.mod, revision)]
    if len(possible) == 1:
        return _observe_mod_revision(state, possible[0], None)
    return state if possible else None


def _observe_mod_revision(state: KeyState, mod: int | None, revision: int | None) -> KeyState | None:
    """Refine ``state`` with a response that showed the mod revision ``mod`` at store revision ``revision``.

    Returns None if the response contradicts the state.
    """
    if mod is None:
        return _advance_revision_floor(state, revision)
    if not _is_revision_compatible(state.mod, mod) or (revision is not None and mod > revision):
        return None
    # A key at version 1 was created by its last modification.
    create = mod if state.version == 1 else state.create
    return _advance_revision_floor(
        state._replace(mod=mod, create=create, floor=max(state.floor, mod)), revision
    )


def _is_revision_compatible(expected: int, observed: int) -> bool:
    """Return whether ``observed`` matches ``expected``, where -n means "n or later"."""
    return observed == expected if expected >= 0 else observed >= -expected


def _advance_revision_floor(state: KeyState, revision: int | None) -> KeyState:
    return state if revision is None or revision <= state.floor else state._replace(floor=revision)
