"""Models: the sequential specification of one key, which the search compares with possible orders.

A model's ``step`` returns the state after an operation, or None if the state can't lead to its result. An
operation of unknown outcome has no result. If it wouldn't change the state, ``step`` returns None, too,
because it is covered by not happening at all. States are hashable and never None. Models don't know times or
orders.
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

    With ``by_revision``, answered operations must be ordered by their revisions, and a change comes before
    reads of the same revision.
    """

    by_revision: bool

    @property
    def initial(self) -> Hashable: ...

    def step(self, state: Any, operation: Operation) -> Hashable | None: ...

    def leaves_room(self, state: Any, following: Operation) -> bool:
        """Whether ``following``, the next operation by revision, can still come after ``state``."""
        ...


class Register:
    """A value that is put, read, deleted, or compared and set. Its state is ``(value,)``, or ``()`` if it
    doesn't exist.

    Ignores revisions. Raises ValueError for conditions, which need them.
    """

    by_revision = False
    initial: tuple[bytes, ...] = ()

    def step(self, state: tuple[bytes, ...], operation: Operation) -> tuple[bytes, ...] | None:
        match operation.action, operation.result:
            case Put(_, value, None), WriteResult() | None:
                return (value,)
            case Cas(_, expected, value), result:
                if state == (expected,):
                    return None if isinstance(result, ConditionNotMet) else (value,)
                return state if isinstance(result, ConditionNotMet) else None
            case Delete(_, None), None:
                return () if state else None
            case Delete(_, None), DeleteResult(deleted):
                return () if deleted == len(state) else None
            case Get(), ReadResult(None):
                return state if not state else None
            case Get(), ReadResult(item) if item is not None:
                return state if state and item.value in (None, state[0]) else None
        raise ValueError(f"not an operation of a register: {operation.action}")

    def leaves_room(self, state: tuple[bytes, ...], following: Operation) -> bool:
        return True


class KeyState(NamedTuple):
    """The state of a key in a store with revisions.

    If the key doesn't exist, ``version``, ``create`` and ``mod`` are 0. If a write of unknown outcome set
    ``create`` or ``mod``, they are negative: -n means "n or later", until a response shows the value.
    ``floor`` is a lower bound for the store's revision.
    """

    value: bytes
    create: int
    mod: int
    version: int
    floor: int

    @property
    def is_absent(self) -> bool:
        return self.version == 0


_INITIAL_STATE = KeyState(b"", 0, 0, 0, 0)


class KeyValue:
    """A key of raftkv: puts and deletes with conditions, and reads with all revisions. Raises ValueError for
    Cas.

    All keys share the store's revision. So here it only has to grow with each change; ``revisions`` checks
    that it grows by 1. ``taken`` are the revisions of answered writes to any key, which no other write can
    have.
    """

    by_revision = True
    initial = _INITIAL_STATE

    def __init__(self, taken: Collection[int] = ()) -> None:
        self._last_revision = max(taken, default=0)
        taken = frozenset(taken)
        self._free_revisions = [
            revision for revision in range(1, self._last_revision) if revision not in taken
        ]

    def _next_free_revision(self, floor: int) -> int:
        """The first revision above ``floor`` that isn't taken."""
        place = bisect_right(self._free_revisions, floor)
        return (
            self._free_revisions[place]
            if place < len(self._free_revisions)
            else max(floor, self._last_revision) + 1
        )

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
                given = _assume_condition(state, action.condition)
                return (
                    None
                    if given is None
                    else _apply_put(given, action.value, written, self._next_free_revision)
                )
            case Delete(), (DeleteResult() | None) as deleted:
                given = _assume_condition(state, action.condition)
                return None if given is None else _apply_delete(given, deleted, self._next_free_revision)
        raise ValueError(f"not an operation of a key-value store: {action}")

    def leaves_room(self, state: KeyState, following: Operation) -> bool:
        return following.revision is None or state.floor + following.has_changed_store <= following.revision


def _apply_put(
    state: KeyState, value: bytes, written: WriteResult | None, first_free: Callable[[int], int]
) -> KeyState | None:
    revision = written.revision if written else None
    version = state.version + 1
    if written and written.version not in (None, version):
        return None
    if revision is not None and revision <= state.floor:
        return None
    floor = first_free(state.floor) if revision is None else revision
    mod = -floor if revision is None else revision
    return KeyState(value, mod if state.is_absent else state.create, mod, version, floor)


def _apply_delete(
    state: KeyState, deleted: DeleteResult | None, first_free: Callable[[int], int]
) -> KeyState | None:
    revision = deleted.revision if deleted else None
    if deleted and deleted.deleted == 0:
        return _raise_revision_floor(state, revision) if state.is_absent else None
    if state.is_absent or (revision is not None and revision <= state.floor):
        return None
    return _INITIAL_STATE._replace(floor=first_free(state.floor) if revision is None else revision)


def _apply_read(state: KeyState, read: ReadResult) -> KeyState | None:
    item = read.item
    if item is None or state.is_absent:
        return _raise_revision_floor(state, read.revision) if item is None and state.is_absent else None
    if item.value not in (None, state.value) or item.version not in (None, state.version):
        return None
    seen = _observe_mod_revision(state, item.mod_revision, read.revision)
    if seen is None or item.create_revision is None:
        return seen
    create = item.create_revision
    if not _is_revision_compatible(seen.create, create) or (seen.mod >= 0 and create > seen.mod):
        return None
    return seen._replace(create=create)


def _apply_failed_condition(
    state: KeyState, condition: Condition | None, result: ConditionNotMet
) -> KeyState | None:
    if condition is None:
        return None
    seen = _observe_mod_revision(state, result.mod_revision, result.revision)
    if seen is None:
        return None
    if seen.mod < 0 and condition.kind not in (ConditionKind.EXISTS, ConditionKind.ABSENT):
        # The key's revision isn't known, so the condition may not have held.
        return seen
    return None if condition.holds(seen.mod) else seen


def _assume_condition(state: KeyState, condition: Condition | None) -> KeyState | None:
    """Returns the state with what follows from ``condition`` having held, or None if it can't have."""
    if condition is None:
        return state
    if state.mod >= 0 or condition.kind in (ConditionKind.EXISTS, ConditionKind.ABSENT):
        return state if condition.holds(state.mod) else None
    if condition.kind is ConditionKind.REVISION_NOT_IN:
        # The state is kept as it is, which is lenient: a state can't remember which revisions are excluded.
        return state
    possible = [revision for revision in condition.revisions if _is_revision_compatible(state.mod, revision)]
    if len(possible) == 1:
        return _observe_mod_revision(state, possible[0], None)
    return state if possible else None


def _observe_mod_revision(state: KeyState, mod: int | None, revision: int | None) -> KeyState | None:
    """The state after its mod_revision was observed to be ``mod`` in a store at ``revision``."""
    if mod is None:
        return _raise_revision_floor(state, revision)
    if not _is_revision_compatible(state.mod, mod) or (revision is not None and mod > revision):
        return None
    create = mod if state.version == 1 else state.create
    return _raise_revision_floor(
        state._replace(mod=mod, create=create, floor=max(state.floor, mod)), revision
    )


def _is_revision_compatible(held: int, seen: int) -> bool:
    return seen == held if held >= 0 else seen >= -held


def _raise_revision_floor(state: KeyState, revision: int | None) -> KeyState:
    return state if revision is None or revision <= state.floor else state._replace(floor=revision)
