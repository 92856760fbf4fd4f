"""Operations on keys by etcd's rules. They differ from ``kv.machine.txn`` in these ways:

- All comparisons, nested ones too, see the store as it was before the first write.
- A range can be filtered, sorted, counted, and read at an earlier revision.
- A write can return what it replaces, and a put can keep the key's value or lease.
- A row records its position within its revision, on which etcd's checksum depends.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from typing import NamedTuple, assert_never

from raftkv.kv.commands.cost import (
    CHANGED,
    OPERATION,
    RANGE,
    TAKEN,
    VISITED,
    overlay_steps,
    steps_of,
    write_steps,
)
from raftkv.kv.commands.etcd import EtcdDelete, EtcdOperation, EtcdPut, EtcdRange, EtcdTxn
from raftkv.kv.commands.results import EtcdResult, Reason, TxnResult
from raftkv.kv.machine.etcd.ranges import Pair, Selection
from raftkv.kv.machine.txn import OpenTxn, TxnFailed
from raftkv.kv.store.history import Compacted
from raftkv.kv.store.row import item_of, with_sub_revision
from raftkv.kv.store.store import Overlay, Row

_PAGE_ROWS = 16  # they are read before their cost is known
_PAGE_CHANGES = 512
_ROUNDED_CHANGES = 16  # they are paid for in multiples of this


class Branch(NamedTuple):
    """A transaction whose comparisons are decided."""

    succeeded: bool
    operations: Sequence[Chosen]


Chosen = EtcdPut | EtcdDelete | EtcdRange | Branch


class OpenEtcdTxn(OpenTxn):
    """``run(choose(operation))``, then ``commit``."""

    def choose(self, operation: EtcdOperation, *, is_nested: bool = False) -> Chosen:
        """``operation`` with its comparisons decided."""
        match operation:
            case EtcdTxn():
                self._work.spend(OPERATION * len(operation.compares))
                succeeded = all(map(self._compare, operation.compares))
                chosen = operation.then if succeeded else operation.otherwise
                self._work.spend(OPERATION * len(chosen))
                return Branch(succeeded, [self.choose(each, is_nested=True) for each in chosen])
            case EtcdPut(key, value, lease):
                # Of several errors, the same one as in etcd.
                is_missing = None in (value, lease) and self._row(key) is None
                if lease and not (is_missing and is_nested):
                    self._require_lease(lease)
                if is_missing:
                    raise self._no_such_key()
                return operation
            case EtcdDelete() | EtcdRange():
                return operation
            case _:
                assert_never(operation)

    def run(self, chosen: Chosen) -> EtcdResult | TxnResult:
        match chosen:
            case EtcdPut():
                return self._set(chosen.key, chosen.value, chosen.lease, chosen.with_previous)
            case EtcdDelete():
                return self._delete(chosen.start, chosen.end, chosen.with_previous, chosen.limit)
            case EtcdRange():
                return self._select(chosen)
            case Branch():
                return TxnResult(chosen.succeeded, tuple(map(self.run, chosen.operations)), self.revision)
            case _:
                assert_never(chosen)

    def _set(self, key: bytes, value: bytes | None, lease: int | None, with_previous: bool) -> EtcdResult:
        previous = self._returned([key]) if with_previous else ()
        content_type = None
        if value is None or lease is None:
            if (row := self._read(key)) is None:
                raise self._no_such_key()
            item = item_of(row)
            lease = item.lease if lease is None else lease
            if value is None:
                value, content_type = item.value, item.content_type
        sub_revision = len(self._changes)
        if lease:
            self._join_lease(lease)
        self._work.spend(write_steps(value))
        self._write(key, value, content_type, lease)
        if sub_revision and (row := self._changes[key]):
            self._changes[key] = with_sub_revision(row, sub_revision)
        return EtcdResult(self.revision, previous)

    def _no_such_key(self) -> TxnFailed:
        return TxnFailed(self._rejected(Reason.NO_SUCH_KEY, "there is no such key"))

    def _delete(self, start: bytes, end: bytes | None, with_previous: bool, limit: int) -> EtcdResult:
        if end == start + b"\0":
            self._work.spend(CHANGED)
            keys, has_more = [start] if self._row(start) else [], False
        else:
            self._work.spend(RANGE)
            keys, has_more = self._keys_to_delete(start, end, limit or None)
        previous = self._returned(keys) if with_previous else ()
        self._remove_all(keys)
        return EtcdResult(self.revision, previous, len(keys), has_more)

    def _returned(self, keys: list[bytes]) -> tuple[Pair, ...]:
        """Those of ``keys`` that exist, with their items."""
        self._work.spend((VISITED + TAKEN) * len(keys))
        rows = [(key, row) for key in keys if (row := self._row(key)) is not None]
        self._take_room(sum([len(key) + len(row) for key, row in rows]))
        return tuple([(key, item_of(row)) for key, row in rows])

    def _select(self, query: EtcdRange) -> EtcdResult:
        store, selection, start, end = self._store, Selection(query), query.start, query.end
        overlay = self._rows_at(query) if query.revision > 0 else self._changes
        self._work.spend(OPERATION)
        if end == start + b"\0":
            row = overlay[start] if start in overlay else store.row(start)
            count, rows = int(row is not None), iter([] if row is None else [(start, row)])
        else:
            self._work.spend(RANGE)
            self._begin_range()
            is_now = query.revision <= 0  # then all hidden keys are in the store: there may be a thousand
            count = store.count(start, end) + sum(
                -1 if row is None and is_now else (row is not None) - (store.row(key) is not None)
                for key, row in overlay.items()
                if start <= key and (end is None or key < end)
            )
            rows = store.rows(start, end, reverse=selection.is_reversed, overlay=overlay)
        while page := list(islice(rows, min(selection.wanted, _PAGE_ROWS))):
            self._work.spend((VISITED + TAKEN) * len(page) + steps_of(sum([len(row) for _, row in page])))
            self._take_room(selection.size_of(selection.add(page)))
        return EtcdResult(self.revision, tuple(selection), count, selection.has_more)

    def _rows_at(self, query: EtcdRange) -> Overlay:
        """The rows at the query's revision of those of its keys that have changed since."""
        if query.revision > self._store.revision:
            raise TxnFailed(self._rejected(Reason.FUTURE_REVISION, "the revision doesn't exist yet"))
        try:
            changes = self._store.changes_since(query.revision)
        except Compacted as error:
            raise TxnFailed(self._rejected(Reason.COMPACTED, str(error))) from None
        rows: dict[bytes, Row] = {}
        start, end = query.start, query.end
        while page := list(islice(changes, _PAGE_CHANGES)):
            known = len(rows)
            for _, key, old, _ in [
                each for each in page if start <= each[1] and (end is None or each[1] < end)
            ]:
                rows.setdefault(key, old)
            steps = overlay_steps(len(page) + -len(page) % _ROUNDED_CHANGES) + VISITED * (len(rows) - known)
            if steps > self._work.left:
                raise self._work.exhausted()
            self._work.spend(steps)
        return rows
