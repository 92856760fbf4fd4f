"""The cost model for commands, and the ``WorkBudget`` that limits a command's cost.

Costs are measured in *steps*, a unit of work that takes one to two microseconds. Steps are charged for
operations, for rows (stored keys) visited or changed, and for bytes read or written. The cost depends only on
the command and the store, so every node computes the same number. The costs below are thus part of the state
machine's behavior: changing any of them requires a new feature level (``feature_levels.py``).

A command starts with a budget of ``work_limit`` steps. If it needs more, it is aborted immediately, and
changes nothing. Some commands are exempt, such as lease revocations, and puts and deletes without a lease or
TTL. The commands in a ``BatchCommand`` share one budget, but fail individually. A log entry carries the limit
of the node that created it, so the limit can safely differ between releases.

A long-running command is a generator that yields after each *slice* of a few milliseconds, so that it doesn't
block the node (``state_machine/store/slices.py``).
"""

from collections.abc import Collection, Mapping

from raftkv.state_machine.store.row import has_lease
from raftkv.state_machine.store.slices import SLICE_ROWS

# Default for ``--work-budget``, in steps per command. A command this large delays later writes by seconds.
DEFAULT_WORK_LIMIT = 3_000_000
# A command of this many steps takes 5 to 15 ms, so other clients hardly notice it.
SHORT_COMMAND_COST = 8_000

# A simple put, get or delete of one key, outside a transaction. A ``BatchCommand`` pays this per command.
PLAIN_OPERATION_COST = 4
# Any other operation, or a comparison.
OPERATION_COST = 8
# Extra cost of changing a key with a put, delete or increment.
CHANGE_COST = 16
# Extra cost of granting a lease, including the implicit lease of a key with a TTL.
LEASE_GRANT_COST = 8
# Deleting a key whose own TTL has expired, and its lease. This is done in bulk.
KEY_TTL_EXPIRY_COST = 4
# Fixed cost of a range, on top of its rows, because part of the store may have to be sorted.
RANGE_COST = 150
# Visiting one row.
ROW_VISIT_COST = 1
# Extra cost of returning or deleting a visited row of a range or lease.
ROW_FETCH_COST = 2
# Further cost per row deleted from a range. A leased row adds ``LEASE_GRANT_COST``: its lease may go too.
ROW_DELETE_COST = 3
MIN_RANGE_DELETE_COST = ROW_VISIT_COST + ROW_FETCH_COST + ROW_DELETE_COST
# Writing one KiB of a value, which also passes through the network and the disk.
WRITE_KIB_COST = 3
_KIB = 1024
# Each range in a transaction also scans the transaction's uncommitted changes.
_UNCOMMITTED_CHANGES_PER_STEP = 8
# Slightly more than the ``revocation_cost`` of a short key.
_STEPS_RESERVED_PER_LEASED_KEY = 4

# Number of rows that a range scan visits between opportunities to yield.
SCAN_PAGE_ROWS = 32
# Maximum size of the keys and values that a command returns, because every node temporarily holds them in
# memory. It doesn't limit the items in an ``EtcdResult``.
MAX_READ_BYTES = 8 << 20
DELETE_PAGE_KEYS = 1_000  # keys per page of a range deletion

# The results of ``maybe_yield``. For ``yield from``, a tuple is cheaper than a generator.
_YIELD_ONCE = (None,)
_DONT_YIELD = ()

BUDGET_ADVICE = (
    "Split it, use a batch if it needn't be atomic, or start the nodes with a larger --work-budget"
)


class BudgetExceeded(Exception):
    """A command needs more steps than remain in its work budget."""


class WorkBudget:
    """A command's remaining work budget, shared by all of its operations. Also decides when a slice ends."""

    __slots__ = ("_slice_steps", "_yield_threshold", "limit", "remaining_bytes", "remaining_steps")

    def __init__(self, limit: int = DEFAULT_WORK_LIMIT, slice_rows: int = SLICE_ROWS) -> None:
        self.limit = limit
        self.remaining_steps = limit
        # Bytes of keys and values that the command may still return.
        self.remaining_bytes = MAX_READ_BYTES
        # A slice lasts as long as ``slice_rows`` plain operations.
        self._slice_steps = PLAIN_OPERATION_COST * slice_rows
        # The current slice ends when ``remaining_steps`` drops to this value.
        self._yield_threshold = limit - self._slice_steps

    def maybe_yield(self, uncharged_steps: int = 0) -> tuple[None, ...]:
        """End the current slice if it has run long enough. Use as ``yield from budget.maybe_yield()``.

        Steps passed to ``spend`` count toward the slice automatically. Pass other work since the last call,
        such as a scan that is charged later, as ``uncharged_steps``: it shortens the slice, but doesn't
        reduce the budget.
        """
        # ``remaining_steps`` counts down, so a higher threshold ends the slice sooner.
        self._yield_threshold += uncharged_steps
        if self.remaining_steps > self._yield_threshold:
            return _DONT_YIELD
        self._yield_threshold = self.remaining_steps - self._slice_steps
        return _YIELD_ONCE

    def spend(self, steps: int) -> None:
        """Charge ``steps`` to the budget, or raise ``BudgetExceeded``. Call this before doing the work."""
        if steps > self.remaining_steps:
            raise BudgetExceeded
        self.remaining_steps -= steps

    def spend_on_rows(self, row_count: int, steps_per_row: int) -> None:
        """Charge for several rows, with the same effect as one ``spend`` per row."""
        if row_count * steps_per_row > self.remaining_steps:
            self.remaining_steps %= steps_per_row
            raise BudgetExceeded
        self.remaining_steps -= row_count * steps_per_row

    def exhaust_and_make_error(self) -> BudgetExceeded:
        """Use up the remaining budget, and return the exception for the caller to raise."""
        self.remaining_steps = 0
        return BudgetExceeded()


def format_over_budget_message(work_limit: int, needed_steps: int = 0) -> str:
    """Return the error message for a command that exceeds ``work_limit``. ``needed_steps`` is 0 if unknown.

    Other operations in the same ``BatchCommand`` may still have been applied. The message is stored for
    retries, which makes it part of the replicated state (see ``results.py``).
    """
    if needed_steps:
        problem = f"needs at least {needed_steps} steps of work, and the limit is {work_limit} steps"
    else:
        problem = f"needs more work than the limit of {work_limit} steps"
    return (
        f"the operation {problem}, which is enough to delete {format_deletion_limits(work_limit)}; "
        f"more can be deleted in pages. It was not applied. {BUDGET_ADVICE}"
    )


def postponement_threshold_steps(work_limit: int) -> int:
    """Return the cost above which a log entry's remaining commands are postponed to a later entry.

    This lets other clients' writes overtake expensive commands. Some cheap commands are exempt
    (``engine/machine.py``). The threshold is a quarter of ``SHORT_COMMAND_COST``, or of ``work_limit`` if
    that is smaller.
    """
    return min(work_limit, SHORT_COMMAND_COST) // 4


def expiry_budget_steps(work_limit: int) -> int:
    """Return the cost at which a log entry stops removing expired leases, to leave room for its commands."""
    return postponement_threshold_steps(work_limit) // 2


def max_keys_per_lease(work_limit: int) -> int:
    """Return the maximum number of keys that can be attached to one lease.

    When a lease expires or is revoked, all of its keys are deleted, regardless of the work limit at that
    time. This cap bounds that work in advance.
    """
    return max(work_limit, SHORT_COMMAND_COST) // _STEPS_RESERVED_PER_LEASED_KEY


def max_deletable_keys(work_limit: int, *, with_leases: bool = False) -> int:
    """Return how many keys under 1 KiB one range deletion can remove, rounded down to a multiple of 50."""
    cost_per_key = MIN_RANGE_DELETE_COST
    if with_leases:
        cost_per_key += LEASE_GRANT_COST
    max_keys = (work_limit - OPERATION_COST - RANGE_COST) // cost_per_key
    return max(max_keys, 0) // 50 * 50


def format_deletion_limits(work_limit: int) -> str:
    """Format the ``max_deletable_keys`` limits for an error message."""
    plain_keys = max_deletable_keys(work_limit)
    leased_keys = max_deletable_keys(work_limit, with_leases=True)
    return f"{plain_keys} short keys ({leased_keys} with leases or TTLs)"


def read_cost(size_bytes: int) -> int:
    """Return the cost of reading ``size_bytes``: one step per KiB."""
    return size_bytes // _KIB


def write_cost(value: bytes) -> int:
    """Return the cost of writing ``value`` to a key, on top of the operation's base cost."""
    return CHANGE_COST + WRITE_KIB_COST * (len(value) // _KIB)


def deletion_cost(rows: Mapping[bytes, bytes]) -> int:
    """Return the cost of deleting ``rows`` in a range deletion."""
    key_read_cost = sum([len(key) // _KIB for key in rows])
    leased_row_count = sum(map(has_lease, rows.values()))
    return MIN_RANGE_DELETE_COST * len(rows) + key_read_cost + LEASE_GRANT_COST * leased_row_count


def revocation_cost(keys: Collection[bytes]) -> int:
    """Return the cost of deleting ``keys`` when their lease expires or is revoked."""
    return (ROW_VISIT_COST + ROW_FETCH_COST) * len(keys) + sum([len(key) // _KIB for key in keys])


def uncommitted_changes_scan_cost(change_count: int) -> int:
    """Return the cost of merging a transaction's uncommitted changes into a range scan."""
    return change_count // _UNCOMMITTED_CHANGES_PER_STEP
