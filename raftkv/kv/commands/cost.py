"""The cost of commands and its limit, the *work budget*.

Work is counted in *steps* of one to two microseconds: operations, rows visited, rows changed, and bytes read
or written. It depends only on the command and the store, so all nodes get the same result. Each batch in the
log has the limit of the node that created it, so that releases may have different limits. The costs below are
part of the state machine: changing one needs a new feature level (``features``).

A command that exceeds its budget changes nothing, and stops as soon as the budget is used up.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from raftkv.kv.store.row import has_lease

# Steps per command, unless ``--work-budget`` allows more: 5 to 15 ms. Other writes wait twice as long, as the
# leader applies a command first, and then the followers.
MAX_WORK = 8_000
POSTPONING_SHARE = 4  # after this fraction of the limit (1/4), a batch's further commands are postponed

PLAIN = 4  # a put, get or delete of one key, without conditions
OPERATION = 8  # any other operation or compare
CHANGED = 16  # for the key of a put, delete or increment; added to its operation
GRANT = 8  # of a lease, also for a TTL; added to its operation
RANGE = 150  # per range, added to its rows: a part of the store may have to be sorted
VISITED = 1  # per visited row
TAKEN = 2  # per removed or returned row of a range or lease, added to the visit
REMOVED = 3  # added for a removed row of a range; and GRANT if it has a lease, which may be removed with it
WRITTEN = 3  # per KiB of a value, which also passes through the network and the disk
_STEP_SHIFT = 10  # one step per KiB read
_OVERLAY_SHIFT = 3  # each range of a transaction visits the keys that it has changed so far

MAX_READ_BYTES = 8 << 20  # keys and values that a command returns; every node has them in memory for a while
MAX_DELETED = 1_000  # keys per page of a range deletion
MAX_LEASE_KEYS = 2_000  # they are deleted at one revision when the lease expires
MAX_LEASE_BYTES = 1 << 20  # of its keys. Checked only for a long key: so many others always fit

MAX_REVOKED = 4_000  # keys of a lease at one revision: one that was imported from etcd may have more
ADVICE = "Split it, use a batch if it needn't be atomic, or start the nodes with a larger --work-budget"


class BudgetExceeded(Exception):
    """The budget is used up."""


class Work:
    """The rest of a command's budget, which all parts of the command share."""

    __slots__ = ("left", "left_bytes")

    def __init__(self, limit: int = MAX_WORK) -> None:
        self.left = limit
        self.left_bytes = MAX_READ_BYTES  # how much may still be returned

    def spend(self, steps: int) -> None:
        """Call this before doing the work. Raises ``BudgetExceeded``."""
        if steps > self.left:
            raise BudgetExceeded
        self.left -= steps

    def exhausted(self) -> BudgetExceeded:
        """Use up the whole budget. Returns the exception to raise."""
        self.left = 0
        return BudgetExceeded()


def too_costly(limit: int, needed: int = 0) -> str:
    """What a client is told about a command beyond ``limit``. ``needed``: 0 if it isn't known.
    NB: other operations of its batch may have been applied. The text is stored for retries: see ``results``.
    """
    needs = f"at least {needed} steps of work, and the limit is" if needed else "more work than the limit of"
    read = (limit - RANGE) // (VISITED + TAKEN)
    keys = (
        f"reading {read} keys in ranges, or deleting {deletion_limits(limit)}; more can be deleted in pages"
    )
    return (
        f"the operation needs {needs} {limit} steps: about {limit // (OPERATION + CHANGED)} small puts, or "
        f"{keys}. It was not applied. {ADVICE}"
    )


def most_deleted(limit: int, *, with_leases: bool = False) -> int:
    """How many short keys a command can delete from a range, rounded down."""
    return (limit - OPERATION - RANGE) // (VISITED + TAKEN + REMOVED + GRANT * with_leases) // 50 * 50


def deletion_limits(limit: int) -> str:
    """``most_deleted`` in words, for errors."""
    return f"{most_deleted(limit)} short keys ({most_deleted(limit, with_leases=True)} with leases or TTLs)"


def steps_of(size_bytes: int) -> int:
    """The cost of reading ``size_bytes``."""
    return size_bytes >> _STEP_SHIFT


def write_steps(value: bytes) -> int:
    """The cost of giving a key this value; added to its operation."""
    return CHANGED + WRITTEN * steps_of(len(value))


def deletion_steps(rows: Mapping[bytes, bytes]) -> int:
    """The cost of deleting ``rows`` of a range."""
    return revocation_steps(rows) + REMOVED * len(rows) + GRANT * sum(map(has_lease, rows.values()))


def revocation_steps(keys: Collection[bytes]) -> int:
    """The cost of deleting ``keys`` of a lease."""
    return (VISITED + TAKEN) * len(keys) + steps_of(sum(map(len, keys)))


def overlay_steps(changes: int) -> int:
    """The cost for a range of including ``changes`` uncommitted changes."""
    return changes >> _OVERLAY_SHIFT
