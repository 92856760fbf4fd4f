"""Transactions: operations that take effect together at one revision, or not at all.

They work on an overlay over the store, which only ``commit`` applies, so a failed transaction leaves no
trace. Each operation sees the effects of the previous ones. A key that is written several times changes once.
Whatever visits a range works in slices (``state_machine/store/slices.py``).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import islice
from typing import assert_never

from raftkv.base.text import size_text
from raftkv.state_machine.commands.compare import range_holds, row_holds
from raftkv.state_machine.commands.cost import (
    CHANGED,
    GRANT,
    MAX_READ_BYTES,
    RANGE,
    REMOVED,
    SCAN_ROWS,
    TAKEN,
    VISITED,
    Work,
    deletion_steps,
    most_leased,
    overlay_steps,
    steps_of,
    write_steps,
)
from raftkv.state_machine.commands.operations import (
    CLAIM,
    MAX_NUMBER,
    MAX_RECEIPT_BYTES,
    Claim,
    Compare,
    Condition,
    Delete,
    DeleteRange,
    Get,
    GetRange,
    Increment,
    Operation,
    Put,
    Target,
    Txn,
)
from raftkv.state_machine.commands.results import (
    ClaimResult,
    ConditionNotMet,
    DeleteResult,
    GetResult,
    IncrementResult,
    LeaseResult,
    Malformed,
    OperationResult,
    PutResult,
    RangeResult,
    Reason,
    Rejected,
    TxnResult,
)
from raftkv.state_machine.engine.overlay import Overlay, Page, Rows
from raftkv.state_machine.store.fair_share import NO_USER, share_used_up
from raftkv.state_machine.store.lease import MAX_LEASES, MIN_TTL_MS, Leases
from raftkv.state_machine.store.locks import shard_of_row
from raftkv.state_machine.store.row import (
    Item,
    item_of,
    lease_of,
    mod_revision_of,
    pack_row,
    unpack_header,
    without_value,
)
from raftkv.state_machine.store.slices import Sliced, batched
from raftkv.state_machine.store.store import Row, Store, prefix_end

MAX_DIGITS = 20
_NO_ITEM = Item(b"", 0, 0, 0, None)


class TxnFailed(Exception):
    """An operation isn't possible; ``result`` says why."""

    def __init__(self, result: Malformed | Rejected | ConditionNotMet) -> None:
        super().__init__(str(result))
        self.result = result


def malformed(reason: str) -> TxnFailed:
    return TxnFailed(Malformed(reason))


def no_such_lease(lease: int, revision: int) -> Rejected:
    return Rejected(
        Reason.NO_SUCH_LEASE, f"there is no lease {lease}; it may have expired or been revoked", revision
    )


class OpenTxn:
    """A transaction in progress. Commit it at most once.

    Its methods raise ``TxnFailed`` and ``BudgetExceeded``; then call ``roll_back``.
    """

    def __init__(self, store: Store, leases: Leases, time_ms: int, work: Work, user: str = NO_USER) -> None:
        """Begins a transaction. The leases that it grants belong to ``user``."""
        self._user = user
        self._store = store
        self._work = work
        self._leases = leases
        self._time_ms = time_ms
        self._changes = Overlay(store)
        self._granted: list[int] = []
        # ``roll_back`` restores this id.
        self._next_lease = leases.next_id
        # The existing leases that this transaction attaches keys to.
        self._joined: set[int] = set()

    @property
    def revision(self) -> int:
        """The revision of the store if this is committed now."""
        return self._store.revision + bool(self._changes.rows)

    def commit(self) -> Sliced[None]:
        if self._joined:
            yield from self._check_leases()
        if self._granted:
            used = {lease_of(row) for row in self._changes.written.values()}
            for lease in self._granted:
                # The key that the lease was created for may have been overwritten or deleted since.
                if lease not in used:
                    self._leases.remove(lease)
        if self._changes.rows:
            yield from self._store.take_in_slices(self._changes.rows)

    def commit_without_revision(self) -> None:
        """Commits a change of accounts without a new revision.

        Its rows appear as created at the current one.
        """
        store = self._store
        store.adopt(
            (key, row and pack_row(item_of(row).value, store.revision, store.revision, 1, None))
            for key, row in self._changes.rows.items()
        )
        store.unseen_changes += bool(self._changes)

    def roll_back(self) -> None:
        for lease in self._granted:
            self._leases.remove(lease)
        self._leases.next_id = self._next_lease

    def _check_leases(self) -> Sliced[None]:
        """Fails if a lease would get so many keys that ending it would take too long."""
        most = most_leased(self._work.limit)
        added = dict.fromkeys(self._joined, 0)
        for key, row in self._changes.rows.items():
            for each, more in ((self._store.row(key), -1), (row, 1)):
                if each is not None and (lease := lease_of(each)) in added:
                    added[lease] += more
            yield from self._work.pause(VISITED)
        if any(more > 0 and self._store.lease_size(lease) + more > most for lease, more in added.items()):
            detail = f"not written: a lease can have {most} keys. Use another lease"
            raise TxnFailed(self._rejected(Reason.TOO_COSTLY, detail))

    # -- operations ----------------------------------------------------------------------------------------

    def execute(self, operation: Operation) -> Sliced[OperationResult]:
        self._work.spend(operation.cost)
        match operation:
            case Put():
                return self._put(operation)
            case Delete():
                return self._delete_key(operation)
            case Get():
                row = self._read(operation.key)
                self._take_room(0 if row is None else len(operation.key) + len(row))
                return GetResult(None if row is None else item_of(row), self.revision)
            case GetRange():
                return (yield from self._range(operation))
            case DeleteRange():
                rows, more = yield from self._delete_range(operation.start, operation.end, operation.limit)
                return DeleteResult(len(rows), self.revision, more)
            case Increment():
                return self._increment(operation.key, operation.by)
            case Claim():
                return (yield from self._claim(operation) if operation.lease else self._hand_over(operation))
            case Txn():
                succeeded = yield from self._all_hold(operation.compares)
                results = []
                for each in operation.then if succeeded else operation.otherwise:
                    results.append((yield from self.execute(each)))
                    yield from self._work.pause()
                return TxnResult(succeeded, tuple(results), self.revision)
            case _:
                assert_never(operation)

    def _put(self, put: Put) -> PutResult:
        key = put.key
        lease = put.lease
        self._check_condition(key, put.condition)
        if put.ttl_ms:
            if put.ttl_ms < MIN_TTL_MS:
                raise malformed(f"a time to live must be at least {MIN_TTL_MS} ms")
            lease = self._add_lease(put.ttl_ms, own=True, key=key)
        elif lease:
            self._join_lease(lease)
        return self._write(key, put.value, put.content_type, lease)

    def _write(
        self, key: bytes, value: bytes, content_type: str | None, lease: int, sub_revision: int = 0
    ) -> PutResult:
        old = self._changes.row(key)
        revision = self._store.revision + 1
        create_revision, version = _next_version(old, revision)
        row = pack_row(value, create_revision, revision, version, content_type, lease, sub_revision)
        self._changes.put(key, row)
        return PutResult(revision, version, lease)

    def _delete_key(self, delete: Delete) -> DeleteResult:
        self._check_condition(delete.key, delete.condition)
        exists = self._changes.row(delete.key) is not None
        if exists:
            self._changes.remove([delete.key])
        return DeleteResult(int(exists), self.revision)

    def _join_lease(self, lease: int) -> None:
        self._require_lease(lease)
        self._joined.add(lease)

    def _require_lease(self, lease: int) -> None:
        if self._leases.get(lease) is None:
            raise TxnFailed(no_such_lease(lease, self._store.revision))

    def _increment(self, key: bytes, by: int) -> IncrementResult:
        """Adds ``by`` to the key's value. Its content type and lease don't change."""
        row = self._read(key)
        revision = self._store.revision + 1
        item = _NO_ITEM if row is None else item_of(row)
        digits = item.value if row is not None else b"0"
        if len(digits) > MAX_DIGITS or not digits.removeprefix(b"-").isdigit():
            raise TxnFailed(self._rejected(Reason.NOT_A_NUMBER, "the stored value isn't an integer"))
        value = int(digits) + by
        if abs(value) > MAX_NUMBER:
            raise TxnFailed(self._rejected(Reason.NUMBER_TOO_LARGE, "the sum is beyond 64 bits"))
        create_revision, version = _next_version(row, revision)
        row = pack_row(b"%d" % value, create_revision, revision, version, item.content_type, item.lease)
        self._changes.put(key, row)
        return IncrementResult(value, revision, version)

    def _claim(self, claim: Claim) -> Sliced[ClaimResult]:
        self._join_lease(claim.lease)
        found = yield from self._unclaimed(claim)
        waiter = claim.waiters + claim.waiter
        if found is None:
            if claim.waiter:
                self._write(waiter, b"", None, claim.lease)
            return ClaimResult(None, self.revision)
        key, item = found
        if claim.waiter and self._changes.row(waiter) is not None:
            self._changes.remove([waiter])
        return ClaimResult((key, self._write_claim(key, item, claim.lease)), self.revision)

    def _hand_over(self, claim: Claim) -> Sliced[ClaimResult]:
        waiters = yield from self._first_rows(self._pages(claim.waiters, prefix_end(claim.waiters)), 1)
        waiter, lease = next(((key, lease_of(row)) for key, row in waiters.items()), (b"", 0))
        if not lease or (found := (yield from self._unclaimed(claim))) is None or found[1].version > 1:
            return ClaimResult(None, self.revision)
        key, item = found
        self._join_lease(lease)
        self._changes.remove([waiter])
        item = self._write_claim(key, item, lease)
        fits = len(key) + len(item.value) <= MAX_RECEIPT_BYTES
        receipt = b"%d:%b%b" % (len(key), key, item.value) if fits else b""
        self._work.spend(CHANGED + write_steps(receipt))
        self._write(b"%b%d" % (claim.receipts, lease), receipt, None, lease)
        return ClaimResult((key, without_value(item)), self.revision)

    def _unclaimed(self, claim: Claim) -> Sliced[tuple[bytes, Item] | None]:
        """Returns the first key that can be claimed. The key of its claim must be in the range, too."""
        for page in self._pages(claim.start, claim.end):
            for key, row in page:
                self._work.spend(VISITED + TAKEN)
                if (
                    not key.endswith(CLAIM)
                    and self._changes.row(key + CLAIM) is None
                    and not key.startswith((claim.waiters, claim.receipts))
                    and (claim.end is None or key + CLAIM < claim.end)
                ):
                    return key, item_of(row)
            yield from self._work.pause(SCAN_ROWS)
        return None

    def _write_claim(self, key: bytes, item: Item, lease: int) -> Item:
        """Writes the claim for ``key``, and returns the key's new item.

        NB: version 1 means that a key was never claimed. So a claimed key gets at least version 2, even if
        this transaction has created it.
        """
        self._take_room(len(key) + len(item.value))
        self._work.spend(write_steps(item.value))
        self._write(key + CLAIM, b"", None, lease)
        revision = self._store.revision + 1
        created, version = _next_version(self._changes.row(key), revision)
        row = pack_row(item.value, created, revision, max(2, version), item.content_type, item.lease)
        self._changes.put(key, row)
        return item_of(row)

    def _range(self, operation: GetRange) -> Sliced[RangeResult]:
        """Reads a range. The result ends early if its bytes don't fit, but keeps at least the first item."""
        work = self._work
        pages = self._pages(operation.start, operation.end, reverse=operation.reverse)
        wanted = min(operation.limit, work.left // (VISITED + TAKEN))
        rows = yield from self._first_rows(pages, wanted + 1)
        items: list[tuple[bytes, Item]] = []
        size_bytes = 0
        for key, row in islice(rows.items(), wanted):
            item = item_of(row)
            if items and size_bytes + len(key) + len(item.value) > work.left_bytes:
                break
            size_bytes += len(key) + len(item.value)
            items.append((key, without_value(item) if operation.keys_only else item))
        more = len(rows) > len(items)
        if more and len(items) == wanted < operation.limit:
            raise work.exhausted()
        work.spend((VISITED + TAKEN) * len(items))
        self._take_room(size_bytes)
        return RangeResult(tuple(items), more, self.revision)

    def _delete_range(self, start: bytes, end: bytes | None, limit: int = 0) -> Sliced[tuple[Rows, bool]]:
        """Delete a range, or only its first ``limit`` keys: fewer, if long keys and leases cost too much.

        Returns the deleted rows, and whether the range has more keys.
        """
        work = self._work
        pages = self._pages(start, end)
        affordable = work.left // (VISITED + TAKEN + REMOVED)
        wanted = min(limit or affordable, affordable)
        rows = yield from self._first_rows(pages, wanted + 1)
        if more := len(rows) > wanted:
            rows.popitem()
            if not limit or wanted < limit:
                raise work.exhausted()
        while limit and len(rows) > 1 and deletion_steps(rows) > work.left:
            rows = dict(islice(rows.items(), len(rows) // 2))
            more = True
        steps = 0
        for some in map(dict, batched(rows.items(), self._store.slice_rows)):
            steps += deletion_steps(some)
            if steps > work.left:
                # Use up the budget. Otherwise a batch could repeat this work for free.
                raise work.exhausted()
            self._changes.remove(some)
            yield from work.pause(VISITED * len(some))
        work.spend(steps)
        return rows, more

    def _pages(self, start: bytes, end: bytes | None, *, reverse: bool = False) -> Iterator[Page]:
        """Returns a range as this transaction sees it. The caller pays for ``RANGE`` and for the rows."""
        self._work.spend(overlay_steps(len(self._changes)))
        return self._changes.pages(start, end, reverse=reverse)

    def _first_rows(self, pages: Iterable[Page], most: int) -> Sliced[Rows]:
        rows: Rows = {}
        for page in pages:
            rows.update(page[: most - len(rows)])
            if len(rows) == most:
                break
            yield from self._work.pause(SCAN_ROWS)
        return rows

    def grant(self, ttl_ms: int, lease: int, key: bytes | None = None) -> LeaseResult:
        """Create a lease: see ``Grant``."""
        self._work.spend(GRANT)
        return LeaseResult(self._add_lease(ttl_ms, lease=lease, key=key), ttl_ms, self._time_ms + ttl_ms)

    def _add_lease(self, ttl_ms: int, *, own: bool = False, lease: int = 0, key: bytes | None = None) -> int:
        user = self._user
        shares = self._leases.shares
        if not shares.admits(user, MAX_LEASES):
            why = share_used_up(user, "leases") if shares[user] else f"there are {MAX_LEASES} leases already"
            raise TxnFailed(self._rejected(Reason.TOO_MANY_LEASES, why))
        if lease and self._leases.get(lease) is not None:
            raise TxnFailed(self._rejected(Reason.LEASE_EXISTS, f"there is a lease {lease} already"))
        shard = None if key is None else shard_of_row(key)
        granted = self._leases.grant(ttl_ms, self._time_ms, own=own, lease=lease, shard=shard, user=user)
        self._granted.append(granted)
        return granted

    def _read(self, key: bytes) -> Row:
        """Returns the key's row, and charges the budget for reading its value."""
        row = self._changes.row(key)
        if row is not None:
            self._work.spend(steps_of(len(row)))
        return row

    def _take_room(self, size_bytes: int) -> None:
        self._work.left_bytes -= size_bytes
        if self._work.left_bytes < 0:
            detail = f"more than {size_text(MAX_READ_BYTES)} would be read at once"
            raise TxnFailed(self._rejected(Reason.ANSWER_TOO_LARGE, detail))

    def _rejected(self, reason: Reason, detail: str) -> Rejected:
        return Rejected(reason, detail, self._store.revision)

    def _check_condition(self, key: bytes, condition: Condition | None) -> None:
        if condition is not None:
            row = self._changes.row(key)
            if not condition.holds(0 if row is None else mod_revision_of(row)):
                # The transaction fails, so report the stored revision.
                raise TxnFailed(ConditionNotMet(self._store.mod_revision(key), self._store.revision))

    def _all_hold(self, compares: Iterable[Compare]) -> Sliced[bool]:
        for compare in compares:
            key = compare.key
            if compare.end is None:
                holds = row_holds(
                    self._read(key) if compare.target == Target.VALUE else self._changes.row(key), compare
                )
            else:
                self._work.spend(RANGE)
                holds = yield from range_holds(self._pages(key, compare.end or None), compare, self._work)
            if not holds:
                return False
            yield from self._work.pause()
        return True


def _next_version(old: Row, revision: int) -> tuple[int, int]:
    """Returns (create_revision, version) of the row that replaces ``old`` at ``revision``.

    The version counts revisions, so it grows only once per transaction.
    """
    if old is None:
        return revision, 1
    create_revision, mod_revision, version, _ = unpack_header(old)
    return create_revision, version + (mod_revision != revision)
