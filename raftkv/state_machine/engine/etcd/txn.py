"""Transactions with etcd's semantics, which differ from ``state_machine.engine.txn`` in these ways:

- All comparisons, including nested ones, see the store as it was before the first write.
- A range can be filtered, sorted, counted, and read at an earlier revision.
- A write can return the previous items, and a put can preserve the key's value or lease.

Methods that return ``Sliced`` are generators that yield every few milliseconds, to keep the node responsive.
"""

from collections.abc import Iterator, Sequence
from typing import NamedTuple, assert_never

from raftkv.state_machine.commands.cost import (
    CHANGE_COST,
    OPERATION_COST,
    RANGE_COST,
    ROW_FETCH_COST,
    ROW_VISIT_COST,
    SCAN_PAGE_ROWS,
    read_cost,
    uncommitted_changes_scan_cost,
    write_cost,
)
from raftkv.state_machine.commands.etcd import EtcdDelete, EtcdOperation, EtcdPut, EtcdRange, EtcdTxn
from raftkv.state_machine.commands.results import EtcdResult, KeyItemPairs, RejectionCode, TxnResult
from raftkv.state_machine.engine.etcd.ranges import RangeCollector, paginate_rows
from raftkv.state_machine.engine.overlay import RowsByKey, ScanPage
from raftkv.state_machine.engine.txn import TxnExecutor, TxnFailed
from raftkv.state_machine.store.history import CompactedError
from raftkv.state_machine.store.range_reader import MAX_CHANGES_PER_CATCH_UP, RangeReader
from raftkv.state_machine.store.row import unpack_item
from raftkv.state_machine.store.slices import Sliced

# Results up to this size are copied. Larger results reference the store's rows, and so need no size limit.
_MAX_COPIED_BYTES = 4 << 10
_ALL_KEYS = EtcdRange(b"", None)


class ResolvedBranch(NamedTuple):
    """The branch of a transaction that its comparisons selected."""

    succeeded: bool
    operations: Sequence[ResolvedOperation]


ResolvedOperation = EtcdPut | EtcdDelete | EtcdRange | ResolvedBranch


class EtcdTxnExecutor(TxnExecutor):
    """Executes one transaction with etcd's semantics.

    Call ``resolve_branches``, pass its result to ``execute_resolved_operation``, and then call ``commit``,
    which applies the writes buffered in ``_overlay``. Each operation charges its estimated CPU cost to
    ``_budget``.
    """

    def resolve_branches(
        self, operation: EtcdOperation, *, is_nested: bool = False
    ) -> Sliced[ResolvedOperation]:
        """Evaluate all comparisons in ``operation``, and replace each transaction by its selected branch."""
        match operation:
            case EtcdTxn():
                self._budget.spend(OPERATION_COST * len(operation.compares))
                succeeded = yield from self._evaluate_compares(operation.compares)
                branch = operation.then if succeeded else operation.otherwise
                self._budget.spend(OPERATION_COST * len(branch))
                resolved = []
                for nested_operation in branch:
                    resolved_operation = yield from self.resolve_branches(nested_operation, is_nested=True)
                    resolved.append(resolved_operation)
                return ResolvedBranch(succeeded, resolved)
            case EtcdPut():
                keeps_value_or_lease = operation.value is None or operation.lease is None
                is_key_missing = keeps_value_or_lease and self._overlay.get_row(operation.key) is None
                # If both the key and the lease are missing, match etcd: report the key within a transaction,
                # and the lease for a standalone put.
                key_error_takes_precedence = is_key_missing and is_nested
                if operation.lease and not key_error_takes_precedence:
                    self._require_lease(operation.lease)
                if is_key_missing:
                    raise self._make_no_such_key_error()
                return operation
            case EtcdDelete() | EtcdRange():
                return operation
            case _:
                assert_never(operation)

    def execute_resolved_operation(self, operation: ResolvedOperation) -> Sliced[EtcdResult | TxnResult]:
        match operation:
            case EtcdPut():
                return (yield from self._put_key(operation))
            case EtcdDelete():
                return (yield from self._delete_keys(operation))
            case EtcdRange():
                return (yield from self._query_range(operation))
            case ResolvedBranch():
                results = []
                for nested_operation in operation.operations:
                    result = yield from self.execute_resolved_operation(nested_operation)
                    results.append(result)
                    yield from self._budget.maybe_yield()
                return TxnResult(operation.succeeded, tuple(results), self.revision)
            case _:
                assert_never(operation)

    def _put_key(self, put: EtcdPut) -> Sliced[EtcdResult]:
        """Write a key. If ``put.value`` or ``put.lease`` is None, preserve the current value or lease."""
        key = put.key
        value = put.value
        lease = put.lease
        previous_items: KeyItemPairs = ()
        if put.with_previous:
            previous_items = yield from self._collect_previous_items(self._get_row_as_mapping(key))
        content_type = None
        if value is None or lease is None:
            if (row := self._read_row_metered(key)) is None:
                raise self._make_no_such_key_error()
            current_item = unpack_item(row)
            lease = current_item.lease if lease is None else lease
            if value is None:
                # The preserved value counts as a read, because every node copies it.
                self._charge_bytes_read(len(current_item.value))
                value = current_item.value
                content_type = current_item.content_type
        # The write's position within its revision. etcd's checksum depends on it.
        sub_revision = len(self._overlay.rows)
        if lease:
            self._require_and_track_lease(lease)
        self._budget.spend(write_cost(value))
        self._buffer_put(key, value, content_type, lease, sub_revision)
        return EtcdResult(self.revision, previous_items)

    def _make_no_such_key_error(self) -> TxnFailed:
        return TxnFailed(self._build_rejection(RejectionCode.NO_SUCH_KEY, "there is no such key"))

    def _delete_keys(self, delete: EtcdDelete) -> Sliced[EtcdResult]:
        # Appending a NUL byte gives the next possible key.
        is_single_key = delete.end == delete.start + b"\0"
        if is_single_key:
            self._budget.spend(CHANGE_COST)
            deleted_rows = self._get_row_as_mapping(delete.start)
            self._overlay.remove(deleted_rows)
        else:
            self._budget.spend(RANGE_COST)
            deleted_rows, _ = yield from self._delete_range(delete.start, delete.end)
        previous_items: KeyItemPairs = ()
        if delete.with_previous:
            previous_items = yield from self._collect_previous_items(deleted_rows)
        return EtcdResult(self.revision, previous_items, count=len(deleted_rows))

    def _get_row_as_mapping(self, key: bytes) -> RowsByKey:
        """Return ``{key: row}``, or an empty dict if the key doesn't exist."""
        return {} if (row := self._overlay.get_row(key)) is None else {key: row}

    def _collect_previous_items(self, rows: RowsByKey) -> Sliced[KeyItemPairs]:
        """Decode the ``rows`` that a write replaces or deletes, for its result."""
        return self._collect_items(RangeCollector(_ALL_KEYS), paginate_rows(rows.items()))

    def _query_range(self, query: EtcdRange) -> Sliced[EtcdResult]:
        collector = RangeCollector(query)
        start = query.start
        end = query.end
        is_single_key = end == start + b"\0"
        self._budget.spend(OPERATION_COST if is_single_key else OPERATION_COST + RANGE_COST)
        if query.revision > 0:
            reader = yield from self._open_reader_at_revision(query)
            count = reader.count()
            pages = _iter_reader_pages(reader, reverse=collector.needs_reverse_scan)
        elif is_single_key:
            rows = self._get_row_as_mapping(start)
            count = len(rows)
            pages = paginate_rows(rows.items())
        else:
            pages = self._iter_pages_metered(start, end, reverse=collector.needs_reverse_scan)
            count = yield from self._overlay.count_keys(start, end)
        items = yield from self._collect_items(collector, pages)
        return EtcdResult(self.revision, items, count, collector.has_more)

    def _collect_items(self, collector: RangeCollector, pages: Iterator[ScanPage]) -> Sliced[KeyItemPairs]:
        """Feed ``pages`` to ``collector`` until it has enough rows, and return its (key, item) pairs.

        A large result is the collector itself, which decodes the rows lazily.
        """
        size_bytes = 0
        while rows_needed := collector.rows_needed:
            page = next(pages, None)
            if page is None:
                break
            # Split the page further, because it may have large values.
            for rows in paginate_rows(page[:rows_needed]):
                matches = collector.add_rows(rows)
                matched_bytes = collector.count_payload_bytes(matches)
                self._budget.spend((ROW_VISIT_COST + ROW_FETCH_COST) * len(rows) + read_cost(matched_bytes))
                size_bytes += matched_bytes
            # The whole page was scanned, so it counts toward the time slice, even if few rows were needed.
            yield from self._budget.maybe_yield(uncharged_steps=SCAN_PAGE_ROWS)
        return tuple(collector) if size_bytes <= _MAX_COPIED_BYTES else collector

    def _open_reader_at_revision(self, query: EtcdRange) -> Sliced[RangeReader]:
        """Return a view of the range at ``query.revision``, built by scanning the changes since then."""
        if query.revision > self._store.revision:
            raise TxnFailed(
                self._build_rejection(RejectionCode.FUTURE_REVISION, "the revision doesn't exist yet")
            )
        reader = RangeReader(self._store, query.revision, query.start, query.end)
        is_ready = False
        while not is_ready:
            # Each ``catch_up`` scans a limited number of changes, charged like a scan of the overlay.
            self._budget.spend(uncommitted_changes_scan_cost(MAX_CHANGES_PER_CATCH_UP))
            previous_count = reader.changed_key_count
            try:
                is_ready = reader.catch_up()
            except CompactedError as error:
                raise TxnFailed(self._build_rejection(RejectionCode.COMPACTED, str(error))) from None
            self._budget.spend(ROW_FETCH_COST * (reader.changed_key_count - previous_count))
            yield from self._budget.maybe_yield()
        return reader


def _iter_reader_pages(reader: RangeReader, *, reverse: bool) -> Iterator[ScanPage]:
    page, resume_key = reader.read_rows(SCAN_PAGE_ROWS, resume_key=None, reverse=reverse)
    yield page
    while resume_key is not None:
        page, resume_key = reader.read_rows(SCAN_PAGE_ROWS, resume_key, reverse=reverse)
        yield page
