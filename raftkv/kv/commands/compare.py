"""The comparisons of transactions: of a number or the value, for one key or every key in a range."""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable
from typing import Any

from raftkv.kv.commands.commands import Relation, Target
from raftkv.kv.commands.cost import VISITED, Work, steps_of
from raftkv.kv.store.row import item_of, lease_of, unpack_header

_COLUMNS: dict[int, Callable[[bytes], Any]] = {
    Target.VALUE: lambda row: item_of(row).value,
    Target.VERSION: lambda row: unpack_header(row)[2],
    Target.CREATE_REVISION: lambda row: unpack_header(row)[0],
    Target.MOD_REVISION: lambda row: unpack_header(row)[1],
    Target.LEASE: lease_of,
    Target.EXISTS: lambda row: 1,
}
_RELATIONS: dict[int, Callable[[Any, Any], bool]] = {
    Relation.EQUAL: operator.eq,
    Relation.NOT_EQUAL: operator.ne,
    Relation.LESS: operator.lt,
    Relation.GREATER: operator.gt,
}


def compare_error(compare: Any) -> str:
    """Why ``compare`` isn't ``[key, end | nil, target, relation, operand]``; "" if it is."""
    match compare:
        case [bytes(), None | bytes(), int(target), int(relation), bytes() | int() as operand]:
            pass
        case _:
            return "not a compare"
    # NB: in Python, True is a number, also in a match; it isn't accepted here.
    if bool in map(type, compare) or (type(operand) is bytes) != (target == Target.VALUE):
        return "a compare with an operand of another kind"
    return "" if target in _COLUMNS and relation in _RELATIONS else "an unknown compare"


def row_holds(row: bytes | None, target: int, relation: int, operand: Any) -> bool:
    """Whether the comparison holds for one key. ``row``: None if it doesn't exist; its numbers are then 0."""
    if row is None:
        return target != Target.VALUE and _RELATIONS[relation](0, operand)
    return _RELATIONS[relation](_COLUMNS[target](row), operand)


def range_holds(
    rows: Iterable[tuple[bytes, bytes]], target: int, relation: int, operand: Any, work: Work
) -> bool:
    """Whether the comparison holds for all rows, or for a missing key. Raises ``BudgetExceeded``."""
    column, stands = _COLUMNS[target], _RELATIONS[relation]
    reads_values, is_same_for_all = target == Target.VALUE, target == Target.EXISTS
    affordable, visited, read_bytes, read_steps = work.left // VISITED, 0, 0, 0
    holds = True
    for _, row in rows:
        visited += 1
        if reads_values:
            read_bytes += len(row)
            read_steps = steps_of(read_bytes)
        if visited + read_steps > affordable:
            raise work.exhausted()
        holds = stands(column(row), operand)
        if not holds or is_same_for_all:
            break
    work.spend(visited * VISITED + read_steps)
    return holds if visited else row_holds(None, target, relation, operand)
