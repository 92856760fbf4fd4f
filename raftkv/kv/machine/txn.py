"""Transactions: operations that take effect together at one revision, or not at all.

They work on an overlay over the store, which only ``commit`` applies, so a failed transaction leaves no
trace. Each operation sees the effects of the previous ones. A key that is written several times changes once.
"""

from __future__ import annotations

from itertools import islice
from typing import assert_never

from raftkv.kv.commands.compare import range_holds, row_holds
from raftkv.kv.commands.cost import (
    GRANT,
    MAX_LEASE_BYTES,
    MAX_LEASE_KEYS,
    MAX_READ_BYTES,
    RANGE,
    REMOVED,
    TAKEN,
    VISITED,
    Work,
    deletion_steps,
    overlay_steps,
    steps_of,
    write_steps,
)
from raftkv.kv.commands.operations import (
    CLAIM,
    MAX_NUMBER,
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
from raftkv.kv.commands.results import (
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
from raftkv.kv.store.claims import shard_of_row
from raftkv.kv.store.fair_share import NO_USER, share_used_up
from raftkv.kv.store.lease import MAX_LEASES, MIN_TTL_MS, Leases
from raftkv.kv.store.row import (
    Item,
    item_of,
    lease_of,
    mod_revision_of,
    pack_row,
    unpack_header,
    without_value,
)
from raftkv.kv.store.store import Row, Store, prefix_end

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
    """Commit it at most once. Methods raise ``TxnFailed`` and ``BudgetExceeded``; then call ``roll_back``."""

    def __init__(self, store: Store, leases: Leases, time_ms: int, work: Work, user: str = NO_USER) -> None:
        """``user``: the leases that it grants are this one's."""
        self._user = user
        self._store = store
        self._work = work
        self._leases = leases
        self._time_ms = time_ms
        self._changes: dict[bytes, Row] = {}
        self._granted: list[int] = []
        self._next_lease = leases.next_id  # to restore it
        self._joins_lease = False  # whether a key is put with an existing lease

    @property
    def revision(self) -> int:
        """The revision of the store if this is committed now."""
        return self._store.revision + bool(self._changes)

    def commit(self) -> None:
        if self._joins_lease:
            self._check_leases()
        if self._granted:
            used = {lease_of(row) for row in self._changes.values() if row is not None}
            for lease in self._granted:
                if lease not in used:  # its key was overwritten or deleted
                    self._leases.remove(lease)
        if self._changes:
            self._store.take(self._changes)

    def commit_without_revision(self) -> None:
        """For accounts. Its rows seem to be created at the current revision."""
        store = self._store
        store.adopt(
            (key, row and pack_row(item_of(row).value, store.revision, store.revision, 1, None))
            for key, row in self._changes.items()
        )
        store.unseen_changes += bool(self._changes)

    def roll_back(self) -> None:
        for lease in self._granted:
            self._leases.remove(lease)
        self._leases.next_id = self._next_lease

    def _check_leases(self) -> None:
        """No lease may get more keys than can be deleted at once when it expires."""
        most, most_bytes = MAX_LEASE_KEYS, MAX_LEASE_BYTES
        joined: dict[int, int] = {}
        long_bytes: dict[int, int] = {}
        for key, row in self._changes.items():
            old = self._store.row(key)
            before, after = (0 if each is None else lease_of(each) for each in (old, row))
            joined[before] = joined.get(before, 0) - 1
            joined[after] = joined.get(after, 0) + 1
            if after and after != before and len(key) * most > most_bytes:
                long_bytes[after] = long_bytes.get(after, 0) + len(key)
        for lease, more_bytes in long_bytes.items():
            self._work.spend(overlay_steps(self._store.lease_size(lease)))
            if self._store.lease_bytes(lease) + more_bytes > most_bytes:
                detail = f"not written: a lease can have {most_bytes} bytes of keys. Use another lease"
                raise TxnFailed(self._rejected(Reason.TOO_COSTLY, detail))
        for lease, more in joined.items():
            if lease and more > 0 and self._store.lease_size(lease) + more > most:
                detail = f"not written: a lease can have {most} keys. Use another lease"
                raise TxnFailed(self._rejected(Reason.TOO_COSTLY, detail))

    # -- operations ----------------------------------------------------------------------------------------

    def execute(self, operation: Operation) -> OperationResult:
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
                return self._range(operation)
            case DeleteRange():
                keys, more = self._keys_to_delete(operation.start, operation.end, operation.limit or None)
                self._remove_all(keys)
                return DeleteResult(len(keys), self.revision, more)
            case Increment():
                return self._increment(operation.key, operation.by)
            case Claim():
                return self._claim(operation) if operation.lease else self._hand_over(operation)
            case Txn():
                succeeded = all(map(self._compare, operation.compares))
                results = [
                    self.execute(each) for each in (operation.then if succeeded else operation.otherwise)
                ]
                return TxnResult(succeeded, tuple(results), self.revision)
            case _:
                assert_never(operation)

    def _put(self, put: Put) -> PutResult:
        key, lease = put.key, put.lease
        self._check_condition(key, put.condition)
        if put.ttl_ms:
            if put.ttl_ms < MIN_TTL_MS:
                raise malformed(f"a time to live must be at least {MIN_TTL_MS} ms")
            lease = self._add_lease(put.ttl_ms, own=True, key=key)
        elif lease:
            self._join_lease(lease)
        return self._write(key, put.value, put.content_type, lease)

    def _write(self, key: bytes, value: bytes, content_type: str | None, lease: int) -> PutResult:
        old, revision = self._row(key), self._store.revision + 1
        create_revision, version = _next_version(old, revision)
        self._changes[key] = pack_row(value, create_revision, revision, version, content_type, lease)
        return PutResult(revision, version, lease)

    def _delete_key(self, delete: Delete) -> DeleteResult:
        self._check_condition(delete.key, delete.condition)
        exists = self._row(delete.key) is not None
        if exists:
            self._remove_all([delete.key])
        return DeleteResult(int(exists), self.revision)

    def _join_lease(self, lease: int) -> None:
        self._require_lease(lease)
        self._joins_lease = True

    def _require_lease(self, lease: int) -> None:
        if self._leases.get(lease) is None:
            raise TxnFailed(no_such_lease(lease, self._store.revision))

    def _increment(self, key: bytes, by: int) -> IncrementResult:
        """Content type and lease don't change."""
        row, revision = self._read(key), self._store.revision + 1
        item = _NO_ITEM if row is None else item_of(row)
        digits = item.value if row is not None else b"0"
        if len(digits) > MAX_DIGITS or not digits.removeprefix(b"-").isdigit():
            raise TxnFailed(self._rejected(Reason.NOT_A_NUMBER, "the stored value isn't an integer"))
        value = int(digits) + by
        if abs(value) > MAX_NUMBER:
            raise TxnFailed(self._rejected(Reason.NUMBER_TOO_LARGE, "the sum is beyond 64 bits"))
        create_revision, version = _next_version(row, revision)
        self._changes[key] = pack_row(
            b"%d" % value, create_revision, revision, version, item.content_type, item.lease
        )
        return IncrementResult(value, revision, version)

    def _claim(self, claim: Claim) -> ClaimResult:
        self._join_lease(claim.lease)
        found, waiter = self._unclaimed(claim), claim.waiters + claim.waiter
        if found is None:
            if claim.waiter:
                self._write(waiter, b"", None, claim.lease)
            return ClaimResult(None, self.revision)
        key, item = found
        self._take_room(len(key) + len(item.value))
        if claim.waiter and self._row(waiter) is not None:
            self._remove_all([waiter])
        return ClaimResult((key, self._write_claim(key, item, claim.lease)), self.revision)

    def _hand_over(self, claim: Claim) -> ClaimResult:
        self._begin_range()
        waiters = self._store.rows(claim.waiters, prefix_end(claim.waiters), overlay=self._changes)
        waiter, lease = next(((key, lease_of(row)) for key, row in waiters), (b"", 0))
        if not lease or (found := self._unclaimed(claim)) is None or found[1].version > 1:
            return ClaimResult(None, self.revision)
        key, item = found
        self._join_lease(lease)
        self._remove_all([waiter])
        return ClaimResult((key, without_value(self._write_claim(key, item, lease))), self.revision)

    def _unclaimed(self, claim: Claim) -> tuple[bytes, Item] | None:
        """The first key that can be claimed. Its claim must be in the range, too."""
        self._begin_range()
        for key, row in self._store.rows(claim.start, claim.end, overlay=self._changes):
            self._work.spend(VISITED + TAKEN)
            if (
                not key.endswith(CLAIM)
                and self._row(key + CLAIM) is None
                and not key.startswith(claim.waiters)
                and (claim.end is None or key + CLAIM < claim.end)
            ):
                return key, item_of(row)
        return None

    def _write_claim(self, key: bytes, item: Item, lease: int) -> Item:
        """NB: version 1 means that it was never claimed, even if this transaction has created it."""
        self._work.spend(write_steps(item.value))
        self._write(key + CLAIM, b"", None, lease)
        revision = self._store.revision + 1
        created, version = _next_version(self._row(key), revision)
        row = pack_row(item.value, created, revision, max(2, version), item.content_type, item.lease)
        self._changes[key] = row
        return item_of(row)

    def _range(self, operation: GetRange) -> RangeResult:
        limit = operation.limit
        self._begin_range()
        affordable = self._work.left // (VISITED + TAKEN)
        page = self._store.page(
            operation.start,
            operation.end,
            min(limit, affordable),
            reverse=operation.reverse,
            max_bytes=self._work.left_bytes,
            overlay=self._changes,
        )
        if page.more and len(page.items) == affordable < limit:
            raise self._work.exhausted()
        self._work.spend((VISITED + TAKEN) * len(page.items))
        self._take_room(sum([len(key) + len(item.value) for key, item in page.items]))
        items = (
            [(key, without_value(item)) for key, item in page.items] if operation.keys_only else page.items
        )
        return RangeResult(tuple(items), page.more, self.revision)

    def _keys_to_delete(self, start: bytes, end: bytes | None, limit: int | None) -> tuple[list[bytes], bool]:
        """All keys of a range, or its first ``limit``, and whether it has more. Long keys and leases
        shorten a page.
        """
        self._begin_range()
        affordable = self._work.left // (VISITED + TAKEN + REMOVED)
        wanted = affordable if limit is None else min(limit, affordable)
        rows = self._store.rows(start, end, overlay=self._changes)
        page = dict(islice(rows, wanted))
        more = next(rows, None) is not None
        if more and wanted != limit:
            raise self._work.exhausted()
        while (steps := deletion_steps(page)) > self._work.left and limit and len(page) > 1:
            page, more = dict(islice(page.items(), len(page) // 2)), True
        self._work.spend(steps)
        return list(page), more

    def _remove_all(self, keys: list[bytes]) -> None:
        """NB: a key that this transaction has created never existed outside of it."""
        created = [key for key in self._changes.keys() & keys if self._store.row(key) is None]
        self._changes.update(dict.fromkeys(keys))
        for key in created:
            del self._changes[key]

    def _begin_range(self) -> None:
        """Pay for including this transaction's changes in a range. The caller has paid ``RANGE``."""
        self._work.spend(overlay_steps(len(self._changes)))

    def grant(self, ttl_ms: int, lease: int, key: bytes | None = None) -> LeaseResult:
        """Create a lease: see ``Grant``."""
        self._work.spend(GRANT)
        return LeaseResult(self._add_lease(ttl_ms, lease=lease, key=key), ttl_ms, self._time_ms + ttl_ms)

    def _add_lease(self, ttl_ms: int, *, own: bool = False, lease: int = 0, key: bytes | None = None) -> int:
        user, shares = self._user, self._leases.shares
        if not shares.admits(user, MAX_LEASES):
            why = share_used_up(user, "leases") if shares[user] else f"there are {MAX_LEASES} leases already"
            raise TxnFailed(self._rejected(Reason.TOO_MANY_LEASES, why))
        if lease and self._leases.get(lease) is not None:
            raise TxnFailed(self._rejected(Reason.LEASE_EXISTS, f"there is a lease {lease} already"))
        shard = None if key is None else shard_of_row(key)
        granted = self._leases.grant(ttl_ms, self._time_ms, own=own, lease=lease, shard=shard, user=user)
        self._granted.append(granted)
        return granted

    def _row(self, key: bytes) -> Row:
        return self._changes[key] if key in self._changes else self._store.row(key)

    def _read(self, key: bytes) -> Row:
        """The row including its value, which costs more."""
        row = self._row(key)
        if row is not None:
            self._work.spend(steps_of(len(row)))
        return row

    def _take_room(self, size_bytes: int) -> None:
        self._work.left_bytes -= size_bytes
        if self._work.left_bytes < 0:
            detail = f"more than {MAX_READ_BYTES} bytes would be read at once"
            raise TxnFailed(self._rejected(Reason.ANSWER_TOO_LARGE, detail))

    def _rejected(self, reason: Reason, detail: str) -> Rejected:
        return Rejected(reason, detail, self._store.revision)

    def _check_condition(self, key: bytes, condition: Condition | None) -> None:
        if condition is not None:
            row = self._row(key)
            if not condition.holds(0 if row is None else mod_revision_of(row)):
                # The transaction fails, so report the stored revision.
                raise TxnFailed(ConditionNotMet(self._store.mod_revision(key), self._store.revision))

    def _compare(self, compare: Compare) -> bool:
        key = compare.key
        if compare.end is None:
            return row_holds(self._read(key) if compare.target == Target.VALUE else self._row(key), compare)
        self._work.spend(RANGE)
        self._begin_range()
        rows = self._store.rows(key, compare.end or None, overlay=self._changes)
        return range_holds(rows, compare, self._work)


def _next_version(old: Row, revision: int) -> tuple[int, int]:
    """(create_revision, version) of the row after ``old`` at ``revision``. The version counts revisions."""
    if old is None:
        return revision, 1
    create_revision, mod_revision, version, _ = unpack_header(old)
    return create_revision, version + (mod_revision != revision)
