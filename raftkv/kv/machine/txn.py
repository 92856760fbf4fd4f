"""Transactions: operations that take effect together at one revision, or not at all.

They work on an overlay over the store, which only ``commit`` applies, so a failed transaction leaves no
trace. Each operation sees the effects of the previous ones. A key that is written several times changes once.
"""

from __future__ import annotations

from itertools import islice
from typing import Any

from raftkv.kv.commands.commands import KEYS_ONLY, REVERSE, Condition, ConditionKind, Opcode, Target
from raftkv.kv.commands.compare import compare_error, range_holds, row_holds
from raftkv.kv.commands.cost import (
    GRANT,
    MAX_READ_BYTES,
    OPERATION,
    RANGE,
    TAKEN,
    VISITED,
    Work,
    overlay_steps,
    steps_of,
)
from raftkv.kv.commands.results import (
    ConditionNotMet,
    DeleteResult,
    GetResult,
    IncrementResult,
    Malformed,
    PutResult,
    RangeResult,
    Reason,
    Rejected,
    Result,
    TxnResult,
)
from raftkv.kv.store.claims import shard_of_row
from raftkv.kv.store.fair_share import NO_USER, share_used_up
from raftkv.kv.store.lease import MAX_CHOSEN_ID, MAX_LEASES, MAX_TTL_MS, MIN_TTL_MS, Leases
from raftkv.kv.store.row import (
    Item,
    item_of,
    lease_of,
    mod_revision_of,
    pack_row,
    unpack_header,
    without_value,
)
from raftkv.kv.store.store import Row, Store

MAX_DEPTH = 8
MAX_NUMBER = (1 << 63) - 1
MAX_DIGITS = 20
MAX_RANGE = 10_000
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
        self._work, self._costs = work, work.costs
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
        """For accounts during an import, when all revisions are etcd's. Its rows seem to be created at the
        current one.
        """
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
        most, most_bytes = self._costs.max_lease_keys, self._costs.max_lease_bytes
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

    def execute(self, command: Any, depth: int = 0) -> Result:
        if type(command) is not list or not command or type(command[0]) is not int or has_bool(command):
            raise malformed("unknown command")
        self._work.spend(OPERATION)
        match command:
            # NB: the most frequent one. Patterns with classes take as long as the put itself.
            case [Opcode.PUT, key, value, None, None] if type(key) is type(value) is bytes:
                return self._put(key, value, None, None)
            case [Opcode.PUT, bytes(key), bytes(value), None | str() as content_type, condition]:
                return self._put(key, value, content_type, condition)
            case [
                Opcode.PUT,
                bytes(key),
                bytes(value),
                None | str() as content_type,
                condition,
                int(lease),
                int(ttl_ms),
            ]:
                return self._put(key, value, content_type, condition, lease=lease, ttl_ms=ttl_ms)
            case [Opcode.DELETE, bytes(key), condition]:
                self._check_condition(key, condition)
                self._work.spend(self._costs.changed)
                there = self._row(key) is not None
                if there:
                    self._remove_all([key])
                return DeleteResult(int(there), self.revision)
            case [Opcode.GET, bytes(key)]:
                row = self._read(key)
                self._take_room(0 if row is None else len(key) + len(row))
                return GetResult(None if row is None else item_of(row), self.revision)
            case [Opcode.RANGE, bytes(start), None | bytes() as end, int(limit), int(flags)]:
                return self._range(start, end, limit, flags)
            case [Opcode.DELETE_RANGE, bytes(start), None | bytes() as end]:
                return self._delete_range(start, end, None)
            case [Opcode.DELETE_RANGE, bytes(start), None | bytes() as end, int(limit)] if limit > 0:
                return self._delete_range(start, end, limit)
            case [Opcode.INCREMENT, bytes(key), int(by)]:
                return self._increment(key, by)
            case [Opcode.TXN, list(compares), list(then), list(otherwise)] if depth < MAX_DEPTH:
                return self._branch(compares, then, otherwise, depth)
            case _:
                raise malformed("unknown command in a transaction")

    def _holds(self, compares: list[Any]) -> bool:
        self._work.spend(OPERATION * len(compares))
        for each in compares:  # check all of them, even if an earlier one fails
            if objection := compare_error(each):
                raise malformed(objection)
        return all(self._compare(*each) for each in compares)

    def _branch(self, compares: list[Any], then: list[Any], otherwise: list[Any], depth: int) -> TxnResult:
        succeeded = self._holds(compares)
        results = [self.execute(each, depth + 1) for each in (then if succeeded else otherwise)]
        return TxnResult(succeeded, tuple(results), self.revision)

    def _put(
        self,
        key: bytes,
        value: bytes,
        content_type: str | None,
        condition: Any,
        *,
        lease: int = 0,
        ttl_ms: int = 0,
    ) -> PutResult:
        if condition is not None:
            self._check_condition(key, condition)
        if ttl_ms:
            lease = self.grant(ttl_ms, own=True, key=key)
        elif lease:
            self._require_lease(lease)
        self._joins_lease |= lease != 0 and not ttl_ms
        self._work.spend(self._costs.changed + self._costs.written * steps_of(len(value)))
        old, revision = self._row(key), self._store.revision + 1
        create_revision, version = _next_version(old, revision)
        self._changes[key] = pack_row(value, create_revision, revision, version, content_type, lease)
        return PutResult(revision, version, lease)

    def _require_lease(self, lease: int) -> None:
        if self._leases.get(lease) is None:
            raise TxnFailed(no_such_lease(lease, self._store.revision))

    def _increment(self, key: bytes, by: int) -> IncrementResult:
        """Content type and lease don't change."""
        self._work.spend(self._costs.changed)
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

    def _range(self, start: bytes, end: bytes | None, limit: int, flags: int) -> RangeResult:
        if not 0 < limit <= MAX_RANGE or flags not in range(4):
            raise malformed("a range with a limit or flags that can't be")
        self._begin_range()
        affordable = self._work.left // (VISITED + TAKEN)
        page = self._store.page(
            start,
            end,
            min(limit, affordable),
            reverse=bool(flags & REVERSE),
            max_bytes=self._work.left_bytes,
            overlay=self._changes,
        )
        if page.more and len(page.items) == affordable < limit:
            raise self._work.exhausted()
        self._work.spend((VISITED + TAKEN) * len(page.items))
        self._take_room(sum([len(key) + len(item.value) for key, item in page.items]))
        items = [(key, without_value(item)) for key, item in page.items] if flags & KEYS_ONLY else page.items
        return RangeResult(tuple(items), page.more, self.revision)

    def _delete_range(self, start: bytes, end: bytes | None, limit: int | None) -> DeleteResult:
        keys, more = self._keys_to_delete(start, end, limit)
        self._remove_all(keys)
        return DeleteResult(len(keys), self.revision, more)

    def _keys_to_delete(self, start: bytes, end: bytes | None, limit: int | None) -> tuple[list[bytes], bool]:
        """All keys of a range, or its first ``limit``, and whether it has more. Long keys and leases
        shorten a page.
        """
        self._begin_range()
        affordable = self._work.left // (VISITED + TAKEN + self._costs.removed)
        wanted = affordable if limit is None else min(limit, affordable)
        rows = self._store.rows(start, end, overlay=self._changes)
        page = dict(islice(rows, wanted))
        more = next(rows, None) is not None
        if more and wanted != limit:
            raise self._work.exhausted()
        while (steps := self._costs.deletion_steps(page)) > self._work.left and limit and len(page) > 1:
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
        self._work.spend(RANGE + overlay_steps(len(self._changes)))

    def grant(self, ttl_ms: int, *, own: bool = False, lease: int = 0, key: bytes | None = None) -> int:
        if not MIN_TTL_MS <= ttl_ms <= MAX_TTL_MS:
            raise malformed("a time to live that can't be")
        if not 0 <= lease <= MAX_CHOSEN_ID:
            raise malformed("a lease's id that can't be")
        return self.add_lease(ttl_ms, own=own, lease=lease, key=key)

    def add_lease(self, ttl_ms: int, *, own: bool = False, lease: int = 0, key: bytes | None = None) -> int:
        """``grant``, with an id and a TTL that were checked."""
        user, shares = self._user, self._leases.shares
        if not shares.admits(user, MAX_LEASES):
            why = share_used_up(user, "leases") if shares[user] else f"there are {MAX_LEASES} leases already"
            raise TxnFailed(self._rejected(Reason.TOO_MANY_LEASES, why))
        if lease and self._leases.get(lease) is not None:
            raise TxnFailed(self._rejected(Reason.LEASE_EXISTS, f"there is a lease {lease} already"))
        self._work.spend(GRANT)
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

    def _check_condition(self, key: bytes, condition: Any) -> None:
        if condition is not None:
            row = self._row(key)
            current = 0 if row is None else mod_revision_of(row)
            refused = check_condition(condition, current, self._store.revision)
            if isinstance(refused, ConditionNotMet):  # the transaction fails, so report the stored revision
                raise TxnFailed(ConditionNotMet(self._store.mod_revision(key), refused.revision))
            if refused is not None:
                raise TxnFailed(refused)

    def _compare(
        self, key: bytes, end: bytes | None, target: int, relation: int, operand: bytes | int
    ) -> bool:
        if end is None:
            row = self._read(key) if target == Target.VALUE else self._row(key)
            return row_holds(row, target, relation, operand)
        self._begin_range()
        rows = self._store.rows(key, end or None, overlay=self._changes)
        return range_holds(rows, target, relation, operand, self._work)


def has_bool(parts: list[Any]) -> bool:
    """In Python, True is a number, also in a match; it isn't accepted here."""
    return bool in map(type, parts)


def _next_version(old: Row, revision: int) -> tuple[int, int]:
    """(create_revision, version) of the row after ``old`` at ``revision``. The version counts revisions."""
    if old is None:
        return revision, 1
    create_revision, mod_revision, version, _ = unpack_header(old)
    return create_revision, version + (mod_revision != revision)


def check_condition(condition: Any, current: int, revision: int) -> ConditionNotMet | Malformed | None:
    """None if ``condition`` holds for a key whose mod_revision is ``current``."""
    match condition:
        case [kind, list(revisions)] if all(type(number) is int for number in (kind, *revisions)):
            pass
        case _:
            return Malformed("not a condition")
    try:
        required = Condition(ConditionKind(kind), tuple(revisions))
    except ValueError:
        return Malformed("unknown condition")
    return None if required.holds(current) else ConditionNotMet(current, revision)
