"""Transactions: operations that take effect together at one revision, or not at all.

They work on an overlay over the store, which only ``commit`` applies, so a failed transaction leaves no
trace. Each operation sees the effects of the previous ones. A key that is written several times changes once.
Whatever visits a range works in slices (``state_machine/store/slices.py``).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import assert_never

from raftkv.base.text import format_size
from raftkv.state_machine.commands.compare import compare_range, compare_row
from raftkv.state_machine.commands.cost import (
    CHANGE_COST,
    GRANT_COST,
    MAX_READ_BYTES,
    RANGE_COST,
    ROW_DELETE_COST,
    ROW_FETCH_COST,
    ROW_VISIT_COST,
    SCAN_ROWS,
    WorkBudget,
    deletion_cost,
    max_keys_per_lease,
    overlay_cost,
    read_cost,
    write_cost,
)
from raftkv.state_machine.commands.operations import (
    CLAIM_SUFFIX,
    MAX_NUMBER,
    MAX_RECEIPT_BYTES,
    Claim,
    Compare,
    CompareTarget,
    Condition,
    Delete,
    DeleteRange,
    Get,
    GetRange,
    Increment,
    Operation,
    Put,
    Txn,
)
from raftkv.state_machine.commands.results import (
    ClaimResult,
    ConditionNotMet,
    DeleteResult,
    GetResult,
    IncrementResult,
    LeaseResult,
    MalformedResult,
    OperationResult,
    PutResult,
    RangeResult,
    RejectedResult,
    RejectionCode,
    TxnResult,
)
from raftkv.state_machine.engine.overlay import RowsByKey, ScanPage, TxnOverlay
from raftkv.state_machine.store.fair_share import NO_USER, format_share_exhausted
from raftkv.state_machine.store.lease import MAX_LEASES, MIN_TTL_MS, LeaseTable
from raftkv.state_machine.store.locks import shard_of_row
from raftkv.state_machine.store.row import (
    Item,
    pack_row,
    unpack_header,
    unpack_item,
    unpack_lease_id,
    unpack_mod_revision,
    without_value,
)
from raftkv.state_machine.store.slices import Sliced, batched
from raftkv.state_machine.store.store import Row, Store, prefix_end

MAX_DIGITS = 20
_NO_ITEM = Item(b"", 0, 0, 0, None)


class TxnFailed(Exception):
    """An operation isn't possible; ``result`` says why."""

    def __init__(self, result: MalformedResult | RejectedResult | ConditionNotMet) -> None:
        super().__init__(str(result))
        self.result = result


def malformed_error(reason: str) -> TxnFailed:
    return TxnFailed(MalformedResult(reason))


def no_such_lease_result(lease: int, revision: int) -> RejectedResult:
    return RejectedResult(
        RejectionCode.NO_SUCH_LEASE,
        f"there is no lease {lease}; it may have expired or been revoked",
        revision,
    )


class TxnExecutor:
    """A transaction in progress. Commit it at most once.

    Its methods raise ``TxnFailed`` and ``BudgetExceeded``; then call ``roll_back``.
    """

    def __init__(
        self, store: Store, leases: LeaseTable, time_ms: int, work: WorkBudget, user: str = NO_USER
    ) -> None:
        """Begins a transaction. The leases that it grants belong to ``user``."""
        self._user = user
        self._store = store
        self._budget = work
        self._leases = leases
        self._time_ms = time_ms
        self._overlay = TxnOverlay(store)
        self._granted_leases: list[int] = []
        # ``roll_back`` restores this id.
        self._next_lease = leases.next_id
        # The existing leases that this transaction attaches keys to.
        self._attached_leases: set[int] = set()

    @property
    def revision(self) -> int:
        """The revision of the store if this is committed now."""
        return self._store.revision + bool(self._overlay.rows)

    def commit(self) -> Sliced[None]:
        if self._attached_leases:
            yield from self._check_lease_key_limits()
        if self._granted_leases:
            used = {unpack_lease_id(row) for row in self._overlay.written_rows.values()}
            for lease in self._granted_leases:
                # The key that the lease was created for may have been overwritten or deleted since.
                if lease not in used:
                    self._leases.remove(lease)
        if self._overlay.rows:
            yield from self._store.commit_in_slices(self._overlay.rows)

    def commit_without_revision(self) -> None:
        """Commits a change of accounts without a new revision.

        Its rows appear as created at the current one.
        """
        store = self._store
        store.import_rows(
            (key, row and pack_row(unpack_item(row).value, store.revision, store.revision, 1, None))
            for key, row in self._overlay.rows.items()
        )
        store.unversioned_change_count += bool(self._overlay)

    def roll_back(self) -> None:
        for lease in self._granted_leases:
            self._leases.remove(lease)
        self._leases.next_id = self._next_lease

    def _check_lease_key_limits(self) -> Sliced[None]:
        """Fails if a lease would get so many keys that ending it would take too long."""
        most = max_keys_per_lease(self._budget.limit)
        added = dict.fromkeys(self._attached_leases, 0)
        for key, row in self._overlay.rows.items():
            for each, more in ((self._store.get_row(key), -1), (row, 1)):
                if each is not None and (lease := unpack_lease_id(each)) in added:
                    added[lease] += more
            yield from self._budget.maybe_yield(ROW_VISIT_COST)
        if any(
            more > 0 and self._store.count_leased_keys(lease) + more > most for lease, more in added.items()
        ):
            detail = f"not written: a lease can have {most} keys. Use another lease"
            raise TxnFailed(self._reject(RejectionCode.TOO_COSTLY, detail))

    # -- operations ----------------------------------------------------------------------------------------

    def execute(self, operation: Operation) -> Sliced[OperationResult]:
        self._budget.spend(operation.cost)
        match operation:
            case Put():
                return self._put(operation)
            case Delete():
                return self._delete_key(operation)
            case Get():
                row = self._read(operation.key)
                self._charge_read_bytes(0 if row is None else len(operation.key) + len(row))
                return GetResult(None if row is None else unpack_item(row), self.revision)
            case GetRange():
                return (yield from self._get_range(operation))
            case DeleteRange():
                rows, more = yield from self._delete_range(operation.start, operation.end, operation.limit)
                return DeleteResult(len(rows), self.revision, more)
            case Increment():
                return self._increment(operation.key, operation.by)
            case Claim():
                return (
                    yield from self._claim(operation)
                    if operation.lease
                    else self._assign_to_waiter(operation)
                )
            case Txn():
                succeeded = yield from self._evaluate_compares(operation.compares)
                results = []
                for each in operation.then if succeeded else operation.otherwise:
                    results.append((yield from self.execute(each)))
                    yield from self._budget.maybe_yield()
                return TxnResult(succeeded, tuple(results), self.revision)
            case _:
                assert_never(operation)

    def _put(self, put: Put) -> PutResult:
        key = put.key
        lease = put.lease
        self._check_condition(key, put.condition)
        if put.ttl_ms:
            if put.ttl_ms < MIN_TTL_MS:
                raise malformed_error(f"a time to live must be at least {MIN_TTL_MS} ms")
            lease = self._add_lease(put.ttl_ms, own=True, key=key)
        elif lease:
            self._attach_to_lease(lease)
        return self._write(key, put.value, put.content_type, lease)

    def _write(
        self, key: bytes, value: bytes, content_type: str | None, lease: int, sub_revision: int = 0
    ) -> PutResult:
        old = self._overlay.get_row(key)
        revision = self._store.revision + 1
        create_revision, version = _next_version(old, revision)
        row = pack_row(value, create_revision, revision, version, content_type, lease, sub_revision)
        self._overlay.put(key, row)
        return PutResult(revision, version, lease)

    def _delete_key(self, delete: Delete) -> DeleteResult:
        self._check_condition(delete.key, delete.condition)
        exists = self._overlay.get_row(delete.key) is not None
        if exists:
            self._overlay.remove([delete.key])
        return DeleteResult(int(exists), self.revision)

    def _attach_to_lease(self, lease: int) -> None:
        self._require_lease(lease)
        self._attached_leases.add(lease)

    def _require_lease(self, lease: int) -> None:
        if self._leases.get(lease) is None:
            raise TxnFailed(no_such_lease_result(lease, self._store.revision))

    def _increment(self, key: bytes, by: int) -> IncrementResult:
        """Adds ``by`` to the key's value. Its content type and lease don't change."""
        row = self._read(key)
        revision = self._store.revision + 1
        item = _NO_ITEM if row is None else unpack_item(row)
        digits = item.value if row is not None else b"0"
        if len(digits) > MAX_DIGITS or not digits.removeprefix(b"-").isdigit():
            raise TxnFailed(self._reject(RejectionCode.NOT_A_NUMBER, "the stored value isn't an integer"))
        value = int(digits) + by
        if abs(value) > MAX_NUMBER:
            raise TxnFailed(self._reject(RejectionCode.NUMBER_TOO_LARGE, "the sum is beyond 64 bits"))
        create_revision, version = _next_version(row, revision)
        row = pack_row(b"%d" % value, create_revision, revision, version, item.content_type, item.lease)
        self._overlay.put(key, row)
        return IncrementResult(value, revision, version)

    def _claim(self, claim: Claim) -> Sliced[ClaimResult]:
        self._attach_to_lease(claim.lease)
        found = yield from self._find_unclaimed_key(claim)
        waiter = claim.waiter_prefix + claim.waiter
        if found is None:
            if claim.waiter:
                self._write(waiter, b"", None, claim.lease)
            return ClaimResult(None, self.revision)
        key, item = found
        if claim.waiter and self._overlay.get_row(waiter) is not None:
            self._overlay.remove([waiter])
        return ClaimResult((key, self._write_claim(key, item, claim.lease)), self.revision)

    def _assign_to_waiter(self, claim: Claim) -> Sliced[ClaimResult]:
        waiters = yield from self._read_first_rows(
            self._iter_pages(claim.waiter_prefix, prefix_end(claim.waiter_prefix)), 1
        )
        waiter, lease = next(((key, unpack_lease_id(row)) for key, row in waiters.items()), (b"", 0))
        if (
            not lease
            or (found := (yield from self._find_unclaimed_key(claim))) is None
            or found[1].version > 1
        ):
            return ClaimResult(None, self.revision)
        key, item = found
        self._attach_to_lease(lease)
        self._overlay.remove([waiter])
        item = self._write_claim(key, item, lease)
        fits = len(key) + len(item.value) <= MAX_RECEIPT_BYTES
        receipt = b"%d:%b%b" % (len(key), key, item.value) if fits else b""
        self._budget.spend(CHANGE_COST + write_cost(receipt))
        self._write(b"%b%d" % (claim.receipt_prefix, lease), receipt, None, lease)
        return ClaimResult((key, without_value(item)), self.revision)

    def _find_unclaimed_key(self, claim: Claim) -> Sliced[tuple[bytes, Item] | None]:
        """Returns the first key that can be claimed. The key of its claim must be in the range, too."""
        for page in self._iter_pages(claim.start, claim.end):
            for key, row in page:
                self._budget.spend(ROW_VISIT_COST + ROW_FETCH_COST)
                if (
                    not key.endswith(CLAIM_SUFFIX)
                    and self._overlay.get_row(key + CLAIM_SUFFIX) is None
                    and not key.startswith((claim.waiter_prefix, claim.receipt_prefix))
                    and (claim.end is None or key + CLAIM_SUFFIX < claim.end)
                ):
                    return key, unpack_item(row)
            yield from self._budget.maybe_yield(SCAN_ROWS)
        return None

    def _write_claim(self, key: bytes, item: Item, lease: int) -> Item:
        """Writes the claim for ``key``, and returns the key's new item.

        NB: version 1 means that a key was never claimed. So a claimed key gets at least version 2, even if
        this transaction has created it.
        """
        self._charge_read_bytes(len(key) + len(item.value))
        self._budget.spend(write_cost(item.value))
        self._write(key + CLAIM_SUFFIX, b"", None, lease)
        revision = self._store.revision + 1
        created, version = _next_version(self._overlay.get_row(key), revision)
        row = pack_row(item.value, created, revision, max(2, version), item.content_type, item.lease)
        self._overlay.put(key, row)
        return unpack_item(row)

    def _get_range(self, operation: GetRange) -> Sliced[RangeResult]:
        """Reads a range. The result ends early if its bytes don't fit, but keeps at least the first item."""
        work = self._budget
        pages = self._iter_pages(operation.start, operation.end, reverse=operation.reverse)
        wanted = min(operation.limit, work.remaining_steps // (ROW_VISIT_COST + ROW_FETCH_COST))
        rows = yield from self._read_first_rows(pages, wanted + 1)
        items: list[tuple[bytes, Item]] = []
        size_bytes = 0
        for key, row in islice(rows.items(), wanted):
            item = unpack_item(row)
            if items and size_bytes + len(key) + len(item.value) > work.remaining_bytes:
                break
            size_bytes += len(key) + len(item.value)
            items.append((key, without_value(item) if operation.keys_only else item))
        more = len(rows) > len(items)
        if more and len(items) == wanted < operation.limit:
            raise work.exhaust()
        work.spend((ROW_VISIT_COST + ROW_FETCH_COST) * len(items))
        self._charge_read_bytes(size_bytes)
        return RangeResult(tuple(items), more, self.revision)

    def _delete_range(
        self, start: bytes, end: bytes | None, limit: int = 0
    ) -> Sliced[tuple[RowsByKey, bool]]:
        """Delete a range, or only its first ``limit`` keys: fewer, if long keys and leases cost too much.

        Returns the deleted rows, and whether the range has more keys.
        """
        work = self._budget
        pages = self._iter_pages(start, end)
        affordable = work.remaining_steps // (ROW_VISIT_COST + ROW_FETCH_COST + ROW_DELETE_COST)
        wanted = min(limit or affordable, affordable)
        rows = yield from self._read_first_rows(pages, wanted + 1)
        if more := len(rows) > wanted:
            rows.popitem()
            if not limit or wanted < limit:
                raise work.exhaust()
        while limit and len(rows) > 1 and deletion_cost(rows) > work.remaining_steps:
            rows = dict(islice(rows.items(), len(rows) // 2))
            more = True
        steps = 0
        for some in map(dict, batched(rows.items(), self._store.slice_rows)):
            steps += deletion_cost(some)
            if steps > work.remaining_steps:
                # Use up the budget. Otherwise a batch could repeat this work for free.
                raise work.exhaust()
            self._overlay.remove(some)
            yield from work.maybe_yield(ROW_VISIT_COST * len(some))
        work.spend(steps)
        return rows, more

    def _iter_pages(self, start: bytes, end: bytes | None, *, reverse: bool = False) -> Iterator[ScanPage]:
        """Returns a range as this transaction sees it. The caller pays for ``RANGE_COST`` and for the rows."""
        self._budget.spend(overlay_cost(len(self._overlay)))
        return self._overlay.iter_pages(start, end, reverse=reverse)

    def _read_first_rows(self, pages: Iterable[ScanPage], most: int) -> Sliced[RowsByKey]:
        rows: RowsByKey = {}
        for page in pages:
            rows.update(page[: most - len(rows)])
            if len(rows) == most:
                break
            yield from self._budget.maybe_yield(SCAN_ROWS)
        return rows

    def grant_lease(self, ttl_ms: int, lease: int, key: bytes | None = None) -> LeaseResult:
        """Create a lease: see ``Grant``."""
        self._budget.spend(GRANT_COST)
        return LeaseResult(self._add_lease(ttl_ms, lease=lease, key=key), ttl_ms, self._time_ms + ttl_ms)

    def _add_lease(self, ttl_ms: int, *, own: bool = False, lease: int = 0, key: bytes | None = None) -> int:
        user = self._user
        shares = self._leases.shares
        if not shares.has_capacity(user, MAX_LEASES):
            why = (
                format_share_exhausted(user, "leases")
                if shares[user]
                else f"there are {MAX_LEASES} leases already"
            )
            raise TxnFailed(self._reject(RejectionCode.TOO_MANY_LEASES, why))
        if lease and self._leases.get(lease) is not None:
            raise TxnFailed(self._reject(RejectionCode.LEASE_EXISTS, f"there is a lease {lease} already"))
        shard = None if key is None else shard_of_row(key)
        granted = self._leases.grant(
            ttl_ms, self._time_ms, is_implicit=own, lease=lease, shard=shard, user=user
        )
        self._granted_leases.append(granted)
        return granted

    def _read(self, key: bytes) -> Row:
        """Returns the key's row, and charges the budget for reading its value."""
        row = self._overlay.get_row(key)
        if row is not None:
            self._budget.spend(read_cost(len(row)))
        return row

    def _charge_read_bytes(self, size_bytes: int) -> None:
        self._budget.remaining_bytes -= size_bytes
        if self._budget.remaining_bytes < 0:
            detail = f"more than {format_size(MAX_READ_BYTES)} would be read at once"
            raise TxnFailed(self._reject(RejectionCode.ANSWER_TOO_LARGE, detail))

    def _reject(self, reason: RejectionCode, detail: str) -> RejectedResult:
        return RejectedResult(reason, detail, self._store.revision)

    def _check_condition(self, key: bytes, condition: Condition | None) -> None:
        if condition is not None:
            row = self._overlay.get_row(key)
            if not condition.is_met(0 if row is None else unpack_mod_revision(row)):
                # The transaction fails, so report the stored revision.
                raise TxnFailed(ConditionNotMet(self._store.mod_revision(key), self._store.revision))

    def _evaluate_compares(self, compares: Iterable[Compare]) -> Sliced[bool]:
        for compare in compares:
            key = compare.key
            if compare.end is None:
                holds = compare_row(
                    self._read(key) if compare.target == CompareTarget.VALUE else self._overlay.get_row(key),
                    compare,
                )
            else:
                self._budget.spend(RANGE_COST)
                holds = yield from compare_range(
                    self._iter_pages(key, compare.end or None), compare, self._budget
                )
            if not holds:
                return False
            yield from self._budget.maybe_yield()
        return True


def _next_version(old: Row, revision: int) -> tuple[int, int]:
    """Returns (create_revision, version) of the row that replaces ``old`` at ``revision``.

    The version counts revisions, so it grows only once per transaction.
    """
    if old is None:
        return revision, 1
    create_revision, mod_revision, version, _ = unpack_header(old)
    return create_revision, version + (mod_revision != revision)
