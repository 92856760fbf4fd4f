"""The comparisons of transactions: of a number or the value, for one key or every key in a range."""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable
from typing import Any

from raftkv.state_machine.commands.cost import SCAN_ROWS, VISITED, Work, steps_of
from raftkv.state_machine.commands.operations import Compare, Relation, Target
from raftkv.state_machine.store.row import item_of, lease_of, unpack_header
from raftkv.state_machine.store.slices import Sliced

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


def row_holds(row: bytes | None, compare: Compare) -> bool:
    """Whether the comparison holds for one key. A missing key has the ``row`` None, and its numbers are 0."""
    target = compare.target
    relation = compare.relation
    operand = compare.operand
    if row is None:
        return target != Target.VALUE and _RELATIONS[relation](0, operand)
    return _RELATIONS[relation](_COLUMNS[target](row), operand)


def range_holds(pages: Iterable[list[tuple[bytes, bytes]]], compare: Compare, work: Work) -> Sliced[bool]:
    """Whether the comparison holds for all rows of a range. An empty range counts as one missing key.

    Raises ``BudgetExceeded``.
    """
    target = compare.target
    operand = compare.operand
    column = _COLUMNS[target]
    stands = _RELATIONS[compare.relation]
    reads_values = target == Target.VALUE
    is_same_for_all = target == Target.EXISTS
    affordable = work.left // VISITED
    visited = 0
    read_bytes = 0
    read_steps = 0
    for page in pages:
        read_before = read_steps
        for _, row in page:
            visited += 1
            if reads_values:
                read_bytes += len(row)
                read_steps = steps_of(read_bytes)
            if visited + read_steps > affordable:
                raise work.exhausted()
            holds = stands(column(row), operand)
            if not holds or is_same_for_all:
                work.spend(visited * VISITED + read_steps)
                return holds
        yield from work.pause(SCAN_ROWS + read_steps - read_before)
    work.spend(visited * VISITED + read_steps)
    return bool(visited) or row_holds(None, compare)
