"""Execution of read-only operations without a log entry. The results are the same as with one."""

from raftkv.state_machine.commands.cost import (
    BudgetExceeded,
    WorkBudget,
    format_over_budget_message,
    read_cost,
)
from raftkv.state_machine.commands.operations import Get, GetRange, Txn
from raftkv.state_machine.commands.results import (
    FailureResult,
    GetResult,
    OperationResult,
    RejectedResult,
    RejectionCode,
)
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.engine.txn import TxnExecutor, TxnFailed
from raftkv.state_machine.store.row import unpack_item
from raftkv.state_machine.store.slices import run_to_completion

ReadOperation = Get | GetRange | Txn
"""An operation for which ``is_bounded_read`` holds."""


def may_write(command: object) -> bool:
    """Return False for reads and for transactions with only reads in both branches; otherwise True."""
    if isinstance(command, Txn):
        return any(map(may_write, (*command.then, *command.otherwise)))
    return not isinstance(command, Get | GetRange)


def is_bounded_read(command: object) -> bool:
    """Return whether ``command`` is read-only, and its work is bounded by the request limits.

    A transaction with a range comparison doesn't qualify. It may visit any number of keys, so it must yield
    to the event loop along the way. It therefore goes through the log, where no write can run in between.
    """
    if isinstance(command, Txn):
        compares_single_keys = all(compare.end is None for compare in command.compares)
        return compares_single_keys and all(map(is_bounded_read, (*command.then, *command.otherwise)))
    return isinstance(command, Get | GetRange)


def execute_read(
    machine: KvMachine, operation: ReadOperation, max_bytes: int
) -> OperationResult | FailureResult:
    """Execute ``operation`` on the current state.

    If it would return more than ``max_bytes``, a range is truncated or the operation is rejected.
    """
    if type(operation) is Get:
        # Fast path for a key that is within both limits. A batch may read thousands.
        row = machine.store.get_row(operation.key)
        row_bytes = 0 if row is None else len(row)
        fits_budget = operation.cost + read_cost(row_bytes) <= machine.work_limit
        if fits_budget and len(operation.key) + row_bytes <= max_bytes:
            return GetResult(None if row is None else unpack_item(row), machine.store.revision)
    budget = WorkBudget(machine.work_limit)
    budget.remaining_bytes = max_bytes
    try:
        return run_to_completion(
            TxnExecutor(machine.store, machine.leases, machine.time_ms, budget).execute(operation)
        )
    except TxnFailed as failure:
        return failure.result
    except BudgetExceeded:
        return RejectedResult(
            RejectionCode.WORK_BUDGET_EXCEEDED,
            format_over_budget_message(budget.limit),
            machine.store.revision,
        )
