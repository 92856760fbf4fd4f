"""Operations on keys by etcd's rules. They differ from ``state_machine.engine.txn`` in these ways:

- All comparisons, nested ones too, see the store as it was before the first write.
- A range can be filtered, sorted, counted, and read at an earlier revision.
- A write can return what it replaces, and a put can keep the key's value or lease.
- A row records its position within its revision, on which etcd's checksum depends.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple, assert_never

from raftkv.state_machine.commands.cost import (
    CHANGED,
    OPERATION,
    RANGE,
    SCAN_ROWS,
    TAKEN,
    VISITED,
    overlay_steps,
    steps_of,
    write_steps,
)
from raftkv.state_machine.commands.etcd import EtcdDelete, EtcdOperation, EtcdPut, EtcdRange, EtcdTxn
from raftkv.state_machine.commands.results import EtcdResult, Pairs, Reason, TxnResult
from raftkv.state_machine.engine.etcd.ranges import Selection, in_pages
from raftkv.state_machine.engine.overlay import Page, Rows
from raftkv.state_machine.engine.txn import OpenTxn, TxnFailed
from raftkv.state_machine.store.history import Compacted
from raftkv.state_machine.store.range_reader import CATCH_UP_CHANGES, RangeReader
from raftkv.state_machine.store.row import item_of
from raftkv.state_machine.store.slices import Sliced

# A result up to this size is copied. A larger result refers to the store's rows, so it needs no limit.
_COPIED_BYTES = 4 << 10
_ALL = EtcdRange(b"", None)


class Branch(NamedTuple):
    """A transaction whose comparisons are decided."""

    succeeded: bool
    operations: Sequence[Chosen]


Chosen = EtcdPut | EtcdDelete | EtcdRange | Branch


class OpenEtcdTxn(OpenTxn):
    """A transaction by etcd's rules. Call ``run`` with the result of ``choose``, and then ``commit``."""

    def choose(self, operation: EtcdOperation, *, is_nested: bool = False) -> Sliced[Chosen]:
        """Decides all comparisons of ``operation``, and returns the branches that they choose."""
        match operation:
            case EtcdTxn():
                self._work.spend(OPERATION * len(operation.compares))
                succeeded = yield from self._all_hold(operation.compares)
                chosen = operation.then if succeeded else operation.otherwise
                self._work.spend(OPERATION * len(chosen))
                decided = []
                for each in chosen:
                    decided.append((yield from self.choose(each, is_nested=True)))
                return Branch(succeeded, decided)
            case EtcdPut():
                key = operation.key
                value = operation.value
                lease = operation.lease

                # If several errors apply, report the same error as etcd does.
                is_missing = (value is None or lease is None) and self._changes.row(key) is None
                if lease and not (is_missing and is_nested):
                    self._require_lease(lease)
                if is_missing:
                    raise self._no_such_key()
                return operation
            case EtcdDelete() | EtcdRange():
                return operation
            case _:
                assert_never(operation)

    def run(self, chosen: Chosen) -> Sliced[EtcdResult | TxnResult]:
        match chosen:
            case EtcdPut():
                return (yield from self._set(chosen.key, chosen.value, chosen.lease, chosen.with_previous))
            case EtcdDelete():
                return (yield from self._delete(chosen.start, chosen.end, chosen.with_previous))
            case EtcdRange():
                return (yield from self._select(chosen))
            case Branch():
                results = []
                for each in chosen.operations:
                    results.append((yield from self.run(each)))
                    yield from self._work.pause()
                return TxnResult(chosen.succeeded, tuple(results), self.revision)
            case _:
                assert_never(chosen)

    def _set(
        self, key: bytes, value: bytes | None, lease: int | None, with_previous: bool
    ) -> Sliced[EtcdResult]:
        previous = (yield from self._returned(self._rows_of(key))) if with_previous else ()
        content_type = None
        if value is None or lease is None:
            if (row := self._read(key)) is None:
                raise self._no_such_key()
            item = item_of(row)
            lease = item.lease if lease is None else lease
            if value is None:
                # The kept value counts as read, because every node copies it.
                self._take_room(len(item.value))
                value = item.value
                content_type = item.content_type
        sub_revision = len(self._changes.rows)
        if lease:
            self._join_lease(lease)
        self._work.spend(write_steps(value))
        self._write(key, value, content_type, lease, sub_revision)
        return EtcdResult(self.revision, previous)

    def _no_such_key(self) -> TxnFailed:
        return TxnFailed(self._rejected(Reason.NO_SUCH_KEY, "there is no such key"))

    def _delete(self, start: bytes, end: bytes | None, with_previous: bool) -> Sliced[EtcdResult]:
        if end == start + b"\0":
            self._work.spend(CHANGED)
            self._changes.remove(rows := self._rows_of(start))
        else:
            self._work.spend(RANGE)
            rows, _ = yield from self._delete_range(start, end)
        previous = (yield from self._returned(rows)) if with_previous else ()
        return EtcdResult(self.revision, previous, len(rows))

    def _rows_of(self, key: bytes) -> Rows:
        return {} if (row := self._changes.row(key)) is None else {key: row}

    def _returned(self, rows: Rows) -> Sliced[Pairs]:
        return self._fill(Selection(_ALL), in_pages(rows.items()))

    def _select(self, query: EtcdRange) -> Sliced[EtcdResult]:
        selection = Selection(query)
        start = query.start
        end = query.end
        self._work.spend(OPERATION if end == start + b"\0" else OPERATION + RANGE)
        if query.revision > 0:
            reader = yield from self._reader_at(query)
            count = reader.count()
            pages = _pages_of(reader, reverse=selection.is_reversed)
        elif end == start + b"\0":
            count = len(rows := self._rows_of(start))
            pages = in_pages(rows.items())
        else:
            pages = self._pages(start, end, reverse=selection.is_reversed)
            count = yield from self._changes.count(start, end)
        items = yield from self._fill(selection, pages)
        return EtcdResult(self.revision, items, count, selection.has_more)

    def _fill(self, selection: Selection, pages: Iterator[Page]) -> Sliced[Pairs]:
        size_bytes = 0
        while (wanted := selection.wanted) and (page := next(pages, None)) is not None:
            for rows in in_pages(page[:wanted]):
                page_bytes = selection.size_of(selection.add(rows))
                self._work.spend((VISITED + TAKEN) * len(rows) + steps_of(page_bytes))
                size_bytes += page_bytes
            yield from self._work.pause(SCAN_ROWS)
        return tuple(selection) if size_bytes <= _COPIED_BYTES else selection

    def _reader_at(self, query: EtcdRange) -> Sliced[RangeReader]:
        if query.revision > self._store.revision:
            raise TxnFailed(self._rejected(Reason.FUTURE_REVISION, "the revision doesn't exist yet"))
        reader = RangeReader(self._store, query.revision, query.start, query.end)
        is_ready = False
        while not is_ready:
            self._work.spend(overlay_steps(CATCH_UP_CHANGES))
            known = reader.changed_keys
            try:
                is_ready = reader.catch_up()
            except Compacted as error:
                raise TxnFailed(self._rejected(Reason.COMPACTED, str(error))) from None
            self._work.spend(TAKEN * (reader.changed_keys - known))
            yield from self._work.pause()
        return reader


def _pages_of(reader: RangeReader, *, reverse: bool) -> Iterator[Page]:
    page, rest = reader.rows(SCAN_ROWS, None, reverse=reverse)
    yield page
    while rest is not None:
        page, rest = reader.rows(SCAN_ROWS, rest, reverse=reverse)
        yield page
