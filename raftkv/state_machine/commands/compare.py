"""Evaluation of a transaction's comparisons (``Compare``) against a single key or a key range.

A *row* is a key's value and metadata, packed into bytes.
"""

import operator
from collections.abc import Callable, Iterable
from typing import Any

from raftkv.protocol.revisions_hash import RevisionsHash
from raftkv.state_machine.commands.cost import (
    ROW_FETCH_COST,
    ROW_VISIT_COST,
    SCAN_PAGE_ROWS,
    WorkBudget,
    read_cost,
)
from raftkv.state_machine.commands.counters import NotComparableError, parse_counter
from raftkv.state_machine.commands.operations import Compare, CompareOperator, CompareTarget
from raftkv.state_machine.store.row import (
    FIRST_CLIENT_KEY,
    to_client_key,
    unpack_header,
    unpack_item,
    unpack_lease_id,
)
from raftkv.state_machine.store.slices import Sliced

# A row's header starts with (create_revision, mod_revision, version).
_TARGET_GETTERS: dict[int, Callable[[bytes], Any]] = {
    CompareTarget.VALUE: lambda row: unpack_item(row).value,
    CompareTarget.CREATE_REVISION: lambda row: unpack_header(row)[0],
    CompareTarget.MOD_REVISION: lambda row: unpack_header(row)[1],
    CompareTarget.VERSION: lambda row: unpack_header(row)[2],
    CompareTarget.LEASE: unpack_lease_id,
    CompareTarget.EXISTS: lambda row: 1,
}
_OPERATORS: dict[int, Callable[[Any, Any], bool]] = {
    CompareOperator.EQUAL: operator.eq,
    CompareOperator.NOT_EQUAL: operator.ne,
    CompareOperator.LESS: operator.lt,
    CompareOperator.GREATER: operator.gt,
    CompareOperator.LESS_OR_EQUAL: operator.le,
    CompareOperator.GREATER_OR_EQUAL: operator.ge,
}


def _read_counter(key: bytes, row: bytes) -> int:
    if (number := parse_counter(unpack_item(row).value)) is None:
        raise NotComparableError(key)
    return number


def row_satisfies_comparison(row: bytes | None, compare: Compare) -> bool:
    """Return whether the comparison holds for one key. ``row`` is None if the key doesn't exist.

    A missing key counts as 0, and fails any comparison with bytes. Raises ``NotComparableError``.
    """
    if row is None:
        return not isinstance(compare.operand, bytes) and _OPERATORS[compare.relation](0, compare.operand)
    if compare.reads_value_as_integer:
        return _OPERATORS[compare.relation](_read_counter(compare.key, row), compare.operand)
    return _OPERATORS[compare.relation](_TARGET_GETTERS[compare.target](row), compare.operand)


def range_satisfies_comparison(
    pages: Iterable[list[tuple[bytes, bytes]]], compare: Compare, budget: WorkBudget
) -> Sliced[bool]:
    """Return whether the comparison holds for every row in a range, given as pages of ``(key, row)``.

    An empty range is treated as one missing key. This generator may yield between pages, so that a long scan
    doesn't block the node. Raises ``BudgetExceeded`` if the scan costs more than remains in ``budget``, and
    ``NotComparableError``.
    """
    target = compare.target
    if target == CompareTarget.REVISIONS_HASH:
        return bool(_OPERATORS[compare.relation]((yield from _hash_range(pages, budget)), compare.operand))
    operand = compare.operand
    get_target = _TARGET_GETTERS[target]
    apply_operator = _OPERATORS[compare.relation]
    reads_values = target == CompareTarget.VALUE
    reads_counters = compare.reads_value_as_integer
    # Every row in the range exists, so all rows would give the same answer.
    first_row_decides = target == CompareTarget.EXISTS
    max_cost = budget.remaining_steps
    rows_cost = 0
    values_cost = 0
    read_bytes = 0
    for page in pages:
        values_cost_before_page = values_cost
        for key, row in page:
            rows_cost += ROW_VISIT_COST
            if reads_values:
                read_bytes += len(row)
                values_cost = read_cost(read_bytes)
            if rows_cost + values_cost > max_cost:
                raise budget.exhaust_and_make_error()
            try:
                holds = apply_operator(
                    _read_counter(key, row) if reads_counters else get_target(row), operand
                )
            except NotComparableError:
                # Otherwise, later commands that share the budget could repeat this scan for free.
                budget.spend(rows_cost + values_cost)
                raise
            if not holds or first_row_decides:
                budget.spend(rows_cost + values_cost)
                return holds
        page_cost = SCAN_PAGE_ROWS + values_cost - values_cost_before_page
        yield from budget.maybe_yield(uncharged_steps=page_cost)
    budget.spend(rows_cost + values_cost)
    is_range_empty = rows_cost == 0
    return row_satisfies_comparison(None, compare) if is_range_empty else True


def _hash_range(pages: Iterable[list[tuple[bytes, bytes]]], budget: WorkBudget) -> Sliced[bytes]:
    result = RevisionsHash()
    for page in pages:
        steps = (ROW_VISIT_COST + ROW_FETCH_COST) * len(page) + sum([read_cost(len(key)) for key, _ in page])
        if steps > budget.remaining_steps:
            # Nodes may divide a range into different pages, but must be left with the same budget.
            raise budget.exhaust_and_make_error()
        budget.spend(steps)
        result.update(
            (to_client_key(key) if key.startswith(FIRST_CLIENT_KEY) else key, unpack_header(row)[1])
            for key, row in page
        )
        yield from budget.maybe_yield()
    return result.to_operand()
