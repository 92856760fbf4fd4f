"""Evaluation of a transaction's comparisons (``Compare``) against a single key or a key range.

A *row* is a key's value and metadata, packed into bytes.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable
from typing import Any

from raftkv.state_machine.commands.cost import ROW_VISIT_COST, SCAN_PAGE_ROWS, WorkBudget, read_cost
from raftkv.state_machine.commands.operations import Compare, CompareOperator, CompareTarget
from raftkv.state_machine.store.row import unpack_header, unpack_item, unpack_lease_id
from raftkv.state_machine.store.slices import Sliced

# A row's header starts with (create_revision, mod_revision, version).
_TARGET_GETTERS: dict[int, Callable[[bytes], Any]] = {
    CompareTarget.VALUE: lambda row: unpack_item(row).value,
    CompareTarget.VERSION: lambda row: unpack_header(row)[2],
    CompareTarget.CREATE_REVISION: lambda row: unpack_header(row)[0],
    CompareTarget.MOD_REVISION: lambda row: unpack_header(row)[1],
    CompareTarget.LEASE: unpack_lease_id,
    CompareTarget.EXISTS: lambda row: 1,
}
_RELATIONS: dict[int, Callable[[Any, Any], bool]] = {
    CompareOperator.EQUAL: operator.eq,
    CompareOperator.NOT_EQUAL: operator.ne,
    CompareOperator.LESS: operator.lt,
    CompareOperator.GREATER: operator.gt,
}


def row_satisfies(row: bytes | None, compare: Compare) -> bool:
    """Return whether the comparison holds for one key. ``row`` is None if the key doesn't exist.

    For a missing key, all numeric targets are 0, and any comparison of the value is false.
    """
    target = compare.target
    relation = compare.relation
    operand = compare.operand
    if row is None:
        return target != CompareTarget.VALUE and _RELATIONS[relation](0, operand)
    return _RELATIONS[relation](_TARGET_GETTERS[target](row), operand)


def range_satisfies(
    pages: Iterable[list[tuple[bytes, bytes]]], compare: Compare, budget: WorkBudget
) -> Sliced[bool]:
    """Return whether the comparison holds for every row in a range, given as pages of ``(key, row)``.

    An empty range is treated as one missing key. This generator may yield between pages, so that a long scan
    doesn't block the node. It charges the scan to ``budget``, in the cost unit *steps*, and raises
    ``BudgetExceeded`` if that runs out.
    """
    target = compare.target
    operand = compare.operand
    get_target = _TARGET_GETTERS[target]
    relation = _RELATIONS[compare.relation]
    reads_values = target == CompareTarget.VALUE
    # Every row in the range exists, so all rows would give the same answer.
    first_row_decides = target == CompareTarget.EXISTS
    max_visits = budget.remaining_steps // ROW_VISIT_COST
    visited_count = 0
    read_bytes = 0
    read_steps = 0
    for page in pages:
        read_steps_before = read_steps
        for _, row in page:
            visited_count += 1
            if reads_values:
                read_bytes += len(row)
                read_steps = read_cost(read_bytes)
            # Visits and steps can be added, because a visit costs one step.
            if visited_count + read_steps > max_visits:
                raise budget.exhaust_and_make_error()
            holds = relation(get_target(row), operand)
            if not holds or first_row_decides:
                budget.spend(visited_count * ROW_VISIT_COST + read_steps)
                return holds
        # The budget is charged only at the end, so report this page's steps for the decision to yield.
        yield from budget.maybe_yield(SCAN_PAGE_ROWS + read_steps - read_steps_before)
    budget.spend(visited_count * ROW_VISIT_COST + read_steps)
    if visited_count == 0:
        return row_satisfies(None, compare)
    return True
