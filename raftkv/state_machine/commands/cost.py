"""The cost of commands and its limit, the *work budget*.

Work is counted in *steps* of one to two microseconds: operations, rows visited, rows changed, and bytes read
or written. It depends only on the command and the store, so all nodes get the same result. Each batch in the
log has the limit of the node that created it, so that releases may have different limits. The costs below are
part of the state machine: changing one needs a new feature level (``features``).

A command that exceeds its budget changes nothing, and stops as soon as the budget is used up. A long
one is applied in slices (``state_machine/store/slices.py``).
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from raftkv.state_machine.store.row import has_lease
from raftkv.state_machine.store.slices import SLICE_ROWS

# The default of ``--work-budget``, in steps per command. Such a command delays later writes by seconds.
MAX_WORK = 3_000_000
# A command of this many steps takes 5 to 15 ms, so other clients hardly notice it.
SHORT_WORK = 8_000

# The cost of a put, get or delete of one key, without conditions.
PLAIN_COST = 4
# The cost of any other operation, or of a comparison.
OPERATION_COST = 8
# The extra cost of changing a key by a put, delete or increment.
CHANGE_COST = 16
# The extra cost of granting a lease, also for a key with a TTL.
GRANT_COST = 8
# The cost of a range, in addition to its rows: a part of the store may have to be sorted.
RANGE_COST = 150
# The cost of visiting a row.
ROW_VISIT_COST = 1
# The extra cost of returning or removing a visited row of a range or lease.
ROW_FETCH_COST = 2
# A removed row of a range costs this on top, plus GRANT if it has a lease, which may be removed with it.
ROW_DELETE_COST = 3
# The cost of writing a KiB of a value, which also passes through the network and the disk.
WRITE_KIB_COST = 3
# Reading costs one step per KiB.
_STEP_SHIFT = 10
# Each range of a transaction visits the keys that the transaction has changed so far, at 8 keys per step.
_OVERLAY_SHIFT = 3

# This many rows of a range are visited between two chances to end the slice.
SCAN_ROWS = 32
# A command returns at most this many bytes of keys and values. Every node has them in memory for a while.
MAX_READ_BYTES = 8 << 20
DELETE_PAGE_KEYS = 1_000  # keys per page of a range deletion

BUDGET_ADVICE = (
    "Split it, use a batch if it needn't be atomic, or start the nodes with a larger --work-budget"
)


class BudgetExceeded(Exception):
    """The budget is used up."""


class WorkBudget:
    """The rest of a command's budget, which all parts of the command share."""

    __slots__ = ("_slice_steps", "_yield_threshold", "limit", "remaining_bytes", "remaining_steps")

    def __init__(self, limit: int = MAX_WORK, slice_rows: int = SLICE_ROWS) -> None:
        self.limit = self.remaining_steps = limit
        # The command may still return this many bytes.
        self.remaining_bytes = MAX_READ_BYTES
        self._slice_steps = PLAIN_COST * slice_rows
        # The current slice ends when ``remaining_steps`` has fallen to this number.
        self._yield_threshold = limit - self._slice_steps

    def maybe_yield(self, unpaid: int = 0) -> tuple[None, ...]:
        """Ends the slice if it is long enough. Use it as ``yield from work.pause()``.

        ``unpaid`` counts the steps that were done since the last call, but are charged at another time.
        """
        self._yield_threshold += unpaid
        if self.remaining_steps > self._yield_threshold:
            return ()
        self._yield_threshold = self.remaining_steps - self._slice_steps
        return (None,)

    def spend(self, steps: int) -> None:
        """Charges ``steps`` to the budget. Call this before doing the work. Raises ``BudgetExceeded``."""
        if steps > self.remaining_steps:
            raise BudgetExceeded
        self.remaining_steps -= steps

    def exhaust(self) -> BudgetExceeded:
        """Use up the whole budget. Returns the exception to raise."""
        self.remaining_steps = 0
        return BudgetExceeded()


def format_budget_error(limit: int, needed: int = 0) -> str:
    """Returns the error message for a command that exceeds ``limit``. ``needed`` is 0 if it isn't known.

    NB: other operations of the command's batch may have been applied. The text is stored for retries: see
    ``results``.
    """
    needs = f"at least {needed} steps of work, and the limit is" if needed else "more work than the limit of"
    return (
        f"the operation needs {needs} {limit} steps, which is enough to delete {format_deletion_limits(limit)}; "
        f"more can be deleted in pages. It was not applied. {BUDGET_ADVICE}"
    )


def max_entry_steps(limit: int) -> int:
    """Returns the cost after which an entry's further commands are postponed, so that others can overtake."""
    return min(limit, SHORT_WORK) // 4


def max_keys_per_lease(limit: int) -> int:
    """Returns how many keys one lease can have. Its end deletes them all, whatever the limit is by then."""
    return max(limit, SHORT_WORK) // 4


def max_deletable_keys(limit: int, *, with_leases: bool = False) -> int:
    """How many short keys a command can delete from a range, rounded down."""
    return (
        (limit - OPERATION_COST - RANGE_COST)
        // (ROW_VISIT_COST + ROW_FETCH_COST + ROW_DELETE_COST + GRANT_COST * with_leases)
        // 50
        * 50
    )


def format_deletion_limits(limit: int) -> str:
    """Describes the limits of ``max_deletable_keys`` in words, for error messages."""
    return f"{max_deletable_keys(limit)} short keys ({max_deletable_keys(limit, with_leases=True)} with leases or TTLs)"


def read_cost(size_bytes: int) -> int:
    """The cost of reading ``size_bytes``."""
    return size_bytes >> _STEP_SHIFT


def write_cost(value: bytes) -> int:
    """The extra cost of giving a key this value, on top of the operation's cost."""
    return CHANGE_COST + WRITE_KIB_COST * read_cost(len(value))


def deletion_cost(rows: Mapping[bytes, bytes]) -> int:
    """The cost of deleting ``rows`` of a range."""
    return (
        revocation_cost(rows) + ROW_DELETE_COST * len(rows) + GRANT_COST * sum(map(has_lease, rows.values()))
    )


def revocation_cost(keys: Collection[bytes]) -> int:
    """The cost of deleting ``keys`` of a lease."""
    return (ROW_VISIT_COST + ROW_FETCH_COST) * len(keys) + sum([len(key) >> _STEP_SHIFT for key in keys])


def overlay_cost(changes: int) -> int:
    """The cost for a range of including ``changes`` uncommitted changes."""
    return changes >> _OVERLAY_SHIFT
