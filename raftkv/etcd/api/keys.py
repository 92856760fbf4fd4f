"""Implements etcd's gRPC service ``KV``.

Requests are checked as etcd does, and turned into operations of ``state_machine.engine.etcd``.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Awaitable, Iterable, Iterator, Sequence
from itertools import starmap
from typing import Any, assert_never

from raftkv.api.http.parameters import parse_key
from raftkv.database import Consistency
from raftkv.database.large_requests import LARGE_BYTES, TimeSlice, let_others_run, pause_if_large
from raftkv.errors import QuotaExceeded, RevisionCompacted, TooCostly
from raftkv.etcd.api.calls import EtcdCall, method
from raftkv.etcd.api.maintenance import check_alarms, raise_no_space
from raftkv.etcd.api.status import invalid
from raftkv.etcd.formats.messages import Fields, Message, Repeated, key_value, key_values, slices
from raftkv.state_machine.commands import cost
from raftkv.state_machine.commands.commands import Compact, Etcd
from raftkv.state_machine.commands.etcd import (
    MAX_DEPTH,
    EtcdDelete,
    EtcdOperation,
    EtcdPut,
    EtcdRange,
    EtcdTxn,
    SortOrder,
    SortTarget,
)
from raftkv.state_machine.commands.operations import Compare, CompareOperator, CompareTarget, Put
from raftkv.state_machine.commands.results import CompactResult, KeyItemPairs, TxnResult
from raftkv.state_machine.engine.etcd.ranges import PAGE_ROWS, KeyItem, RangeCollector, RowPage
from raftkv.state_machine.store.row import to_stored_key

Span = tuple[bytes, bytes | None]

# This limits a whole transaction. etcd allows 128 operations in each list, and more in nested transactions.
MAX_OPERATIONS = 5_000
_STALE = Consistency("stale")
_SORTINGS = {(int(order), int(by)): (order, by) for order in SortOrder for by in SortTarget}
_RELATIONS = dict(
    enumerate(
        [CompareOperator.EQUAL, CompareOperator.GREATER, CompareOperator.LESS, CompareOperator.NOT_EQUAL]
    )
)
_TARGETS = dict(
    enumerate(
        [
            CompareTarget.VERSION,
            CompareTarget.CREATE_REVISION,
            CompareTarget.MOD_REVISION,
            CompareTarget.VALUE,
            CompareTarget.LEASE,
        ]
    )
)
_OPERANDS = {target: target.name.lower() for target in _TARGETS.values()}


@method("etcdserverpb.KV.Range", "kv/range", is_read=True)
async def get(call: EtcdCall, request: Message) -> Fields:
    query = call.operation = _query(request)
    await _refresh(call, is_serializable=request.serializable)
    kvs: list[Fields] | Repeated = []
    if (found := call.database.etcd.read_key(query)) is None:
        found = await call.database.etcd.read(query, call.held_rows())
        kvs = await _key_values(call, found.items)
    else:
        for key, item in found.items:
            call.allowance.reserve(len(item.value))
            call.hold(1, len(item.value))
            kvs = [key_value(key, item)]
    return {"header": call.header(found.revision), "kvs": kvs, "more": found.more, "count": found.count}


@method("etcdserverpb.KV.RangeStream", is_read=True)
async def get_in_chunks(call: EtcdCall, request: Message) -> None:
    """Sends the keys of ``Range`` in several messages. As in etcd, only the last has the other fields."""

    async def send(page: Iterable[KeyItem], **others: Any) -> None:
        response = {"range_response": {"kvs": _converted(page), **others}}
        await call.write([call.format.encode(call.method.response, response)])

    query = call.operation = _query(request)
    await _refresh(call, is_serializable=request.serializable)
    found = await call.database.etcd.read(query, call.held_rows())
    pace = TimeSlice()
    pages = _pages(found.items)
    last = next(pages, ())
    for page in pages:
        await send(last)
        await pace.step()
        last = page
    await send(last, header=call.header(found.revision), more=found.more, count=found.count)


@method("etcdserverpb.KV.Put", "kv/put")
async def put(call: EtcdCall, request: Message) -> Fields:
    operation = _put(request, call)
    if request.prev_kv:
        _reserve(call, operation)
    result = await write(call, operation, operation.added_bytes)
    header = call.header(result.revision)
    return await _response(call, operation, result, header) if request.prev_kv else {"header": header}


@method("etcdserverpb.KV.DeleteRange", "kv/deleterange")
async def delete(call: EtcdCall, request: Message) -> Fields:
    operation = call.operation = _delete(request)
    _reserve(call, operation)
    await check_alarms(call, adds=False)
    result = await _counted(call, await call.database.etcd.write(operation, call.deadline))
    return await _response(call, operation, result, call.header(result.revision))


@method("etcdserverpb.KV.Txn", "kv/txn")
async def transact(call: EtcdCall, request: Message) -> Fields:
    parsed = _TxnParser(call)
    operation = call.operation = await parsed.txn(request)
    if parsed.writes:
        call.check_write_size()
        _reserve(call, operation)
        if parsed.writes > 1:
            if (steps := operation.min_cost) > (budget := call.context.limits.work_budget):
                raise TooCostly(cost.format_budget_error(budget, steps))
            await _written([operation], TimeSlice())
        if call.request_bytes > LARGE_BYTES:
            await pause_if_large(call.request_bytes)
        result = await write(call, operation, parsed.adds_bytes)
    else:
        await _refresh(call, is_serializable=parsed.serializable == {True})
        result = await call.database.etcd.read_txn(operation, call.held_rows())
    return await _response(call, operation, result, call.header(result.revision))


@method("etcdserverpb.KV.Compact", "kv/compaction")
async def compact(call: EtcdCall, request: Message) -> Fields:
    database = call.database
    database.etcd.require_admin()
    await database.service.barrier(call.deadline)
    if request.revision <= (database.etcd.compacted or -1):
        raise RevisionCompacted("it is compacted already")
    result: CompactResult = await database.execute(Compact(request.revision), deadline=call.deadline)
    return {"header": call.header(result.revision)}


async def write(call: EtcdCall, operation: EtcdOperation, adds_bytes: int) -> Any:
    """Apply a put or transaction, unless there is an alarm."""
    database = call.database
    call.operation = operation
    if database.etcd.alarms:
        await check_alarms(call, adds=adds_bytes > 0)
    try:
        match operation:
            # A plain put costs every node less.
            case EtcdPut() if (
                operation.value is not None and operation.lease == 0 and not operation.with_previous
            ):
                return await database.execute(Put(operation.key, operation.value), deadline=call.deadline)
        return await _counted(call, await database.etcd.write(operation, call.deadline, adds_bytes))
    except QuotaExceeded:
        await raise_no_space(call)
        raise


def _reserve(call: EtcdCall, operation: EtcdOperation) -> None:
    call.allowance.reserve(call.database.result_bytes(Etcd(operation)))


async def _counted(call: EtcdCall, result: Any) -> Any:
    """Counts the memory of a write's result. A read's result is counted while it is read."""
    if type(result) is TxnResult:
        for each in result.results or ():
            await _counted(call, each)
    elif items := result.items:
        # A selection only refers to its rows.
        if isinstance(items, RangeCollector):
            sizes = await TimeSlice().collect(items.page_size_bytes(each) for each in items.pages())
            # Count enough items for the response to be encoded in pieces.
            call.count(min(len(items), 2 * PAGE_ROWS), sum(sizes))
        else:
            call.count(len(items), sum(map(_size_of, items)))
    return result


def _refresh(call: EtcdCall, *, is_serializable: bool) -> Awaitable[Any]:
    if is_serializable:
        return call.database.refresh(_STALE, call.deadline)
    return call.barrier or call.context.service.barrier(call.deadline)


# -- requests ----------------------------------------------------------------------------------------------


def span_of(key: bytes, range_end: bytes) -> Span:
    """The first key and the end of a range, as they are stored."""
    if not key:
        raise invalid("key is not provided")
    start = key if key[0] else to_stored_key(key)
    if not range_end:
        return start, start + b"\0"
    return start, None if range_end == b"\0" else max(start, to_stored_key(range_end))


def check_key(call: EtcdCall, key: bytes) -> bytes:
    """The stored form of a client's key. Raises an error unless it can be written."""
    if not key:
        raise invalid("key is not provided")
    return parse_key(key, call.context.limits)


def _query(request: Message) -> EtcdRange:
    start, end = span_of(request.key, request.range_end)
    order, sort_by = _SORTINGS.get((request.sort_order, request.sort_target)) or _SORTINGS[0, 0]
    return EtcdRange(
        start,
        end,
        request.limit,
        request.revision,
        order,
        sort_by,
        request.keys_only,
        request.count_only,
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    )


def _put(request: Message, call: EtcdCall) -> EtcdPut:
    key = check_key(call, request.key)
    value = request.value
    lease = request.lease
    if request.ignore_value:
        if value:
            raise invalid("value is provided")
        value = None
    if request.ignore_lease:
        if lease:
            raise invalid("lease is provided")
        lease = None
    return EtcdPut(key, value, lease, request.prev_kv)


def _delete(request: Message) -> EtcdDelete:
    return EtcdDelete(*span_of(request.key, request.range_end), request.prev_kv)


def _compare(compare: Message) -> Compare:
    start, end = span_of(compare.key, compare.range_end)
    target = _TARGETS.get(compare.target)
    relation = _RELATIONS.get(compare.result)
    if target is None or relation is None:
        # For etcd, an unknown target is equal, and an unknown result holds. No version is below -1.
        relation = CompareOperator.LESS if compare.result in (1, 2, 3) else CompareOperator.GREATER
        return Compare(start, CompareTarget.VERSION, relation, -1)
    end = None if end == start + b"\0" else end or b""
    return Compare(start, target, relation, getattr(compare, _OPERANDS[target]), end)


class _TxnParser:
    """Reads a transaction, and notes what all of its branches do."""

    def __init__(self, call: EtcdCall) -> None:
        self._call = call
        self._pace = TimeSlice()
        self.writes = self.adds_bytes = self._operations = 0
        # This has the ``serializable`` flags of the transaction's ranges.
        self.serializable: set[bool] = set()

    async def txn(self, request: Message, depth: int = 0) -> EtcdTxn:
        compares = request.compare
        then = request.success
        otherwise = request.failure
        self._operations += len(compares) + len(then) + len(otherwise)
        if self._operations > MAX_OPERATIONS or depth == MAX_DEPTH:
            raise invalid("too many operations in txn request")
        return EtcdTxn(
            list(map(_compare, compares)),
            await self._branch(then, depth),
            await self._branch(otherwise, depth),
        )

    async def _branch(self, requests: Sequence[Message], depth: int) -> list[EtcdOperation]:
        branch: list[EtcdOperation] = []
        for request in requests:
            if self._pace.is_due:
                await self._pace.step()
            if (kind := request.WhichOneof("kind")) == "request_txn":
                branch.append(await self.txn(request.request_txn, depth + 1))
            else:
                branch.append(self._operation(kind, request))
        return branch

    def _operation(self, kind: str | None, request: Message) -> EtcdOperation:
        match kind:
            case "request_put":
                operation = _put(request.request_put, self._call)
                self.writes += 1
                self.adds_bytes += operation.added_bytes
                return operation
            case "request_delete_range":
                self.writes += 1
                return _delete(request.request_delete_range)
            case "request_range":
                query = request.request_range
                self.serializable.add(query.serializable)
                return _query(query)
            case _:
                raise invalid("key not found")


async def _written(branch: Sequence[EtcdOperation], pace: TimeSlice) -> tuple[set[bytes], list[Span]]:
    """The keys that a branch may put, and the ranges that it may delete. Raises an error if one of its
    operations puts a key that another one puts or deletes.
    """
    parts: list[tuple[set[bytes], list[Span]]] = []
    for operation in branch:
        match operation:
            case EtcdPut():
                parts.append(({operation.key}, []))
            case EtcdDelete():
                parts.append((set(), [(operation.start, operation.end)]))
            case EtcdRange():
                pass
            case EtcdTxn():
                then, otherwise = [
                    await _written(each, pace) for each in (operation.then, operation.otherwise)
                ]
                await pace.step()
                parts.append((then[0] | otherwise[0], then[1] + otherwise[1]))
            case _:
                assert_never(operation)
    if len(parts) == 1:
        return parts[0]
    puts = sorted(key for keys, _ in parts for key in keys)
    has_conflict = len(set(puts)) < len(puts)
    for keys, spans in parts:
        own = sorted(keys)
        has_conflict |= any(_count(puts, *span) > _count(own, *span) for span in spans)
    if has_conflict:
        raise invalid("duplicate key given in txn request")
    return set(puts), [span for _, spans in parts for span in spans]


def _count(keys: list[bytes], start: bytes, end: bytes | None) -> int:
    return (len(keys) if end is None else bisect_left(keys, end)) - bisect_left(keys, start)


# -- responses ---------------------------------------------------------------------------------------------

_RESPONSES = {
    EtcdPut: "response_put",
    EtcdDelete: "response_delete_range",
    EtcdRange: "response_range",
    EtcdTxn: "response_txn",
}


async def _response(call: EtcdCall, operation: EtcdOperation, result: Any, header: Fields) -> Fields:
    if isinstance(operation, EtcdTxn):
        responses = []
        for each, its in zip(
            operation.then if result.succeeded else operation.otherwise, result.results, strict=True
        ):
            inner = {} if isinstance(each, EtcdTxn) else {"revision": its.revision}
            responses.append({_RESPONSES[type(each)]: await _response(call, each, its, inner)})
        return {"header": header, "succeeded": result.succeeded, "responses": responses}
    items = result.items
    call.count(1, 0)
    kvs = await _key_values(call, items) if items else None
    match operation:
        case EtcdPut():
            return {"header": header, "prev_kv": next(starmap(key_value, items), None)}
        case EtcdDelete():
            return {"header": header, "deleted": result.count, "prev_kvs": kvs}
        case EtcdRange():
            return {"header": header, "kvs": kvs, "more": result.more, "count": result.count}
        case _:
            assert_never(operation)


async def _key_values(call: EtcdCall, items: KeyItemPairs) -> list[Fields] | Repeated:
    if len(items) >= 100:
        # Many calls may have waited for the same command.
        await let_others_run()
    return Repeated(_pages(items), _converted) if call.is_in_pieces and items else _converted(items)


def _pages(items: KeyItemPairs) -> Iterator[Iterable[KeyItem]]:
    return items.pages() if isinstance(items, RangeCollector) else slices(items, _size_of)


def _size_of(pair: KeyItem) -> int:
    return len(pair[0]) + len(pair[1].value)


def _converted(pairs: Iterable[KeyItem]) -> list[Fields]:
    if isinstance(pairs, RowPage):
        return key_values(pairs.keys, pairs.rows, keys_only=pairs.keys_only)
    return list(starmap(key_value, pairs))
