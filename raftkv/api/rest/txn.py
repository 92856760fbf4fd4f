"""``POST /v1/txn``, ``/v1/batch`` and ``/v1/compact``."""

from __future__ import annotations

from typing import Any

from aiohttp.web import Response, StreamResponse

from raftkv.api.http.parameters import WRITE
from raftkv.api.http.request import Request
from raftkv.api.http.routes import Routes, fields, structured
from raftkv.api.http.schema import FLAG, Schema, array, component, number, or_null, record, text
from raftkv.api.rest.batches import ShardedBatch
from raftkv.api.rest.operations import OPERATION, TRANSACTION, Encoder
from raftkv.api.rest.txn_results import RESULT, name_keys, outcomes, txn_outcome
from raftkv.database.batches import BatchPart, apply_batch
from raftkv.database.large_requests import let_others_run, pause_if_large, read_bytes, within_read_limit
from raftkv.errors import (
    BadRequest,
    DiskFull,
    FutureRevision,
    NoSuchLease,
    NotANumber,
    NumberTooLarge,
    QuotaExceeded,
    RaftkvError,
    RevisionCompacted,
    TooManyLeases,
)

routes = Routes("transactions", are_large=True)

_RESULTS: Schema = {"results": or_null(array(RESULT))}  # null: see ``_NOT_KEPT``
_OUTCOMES_AT_ONCE = 200  # other requests need several passes of the event loop, each with such a step
_FEW_BYTES = 4 << 10
_NOT_KEPT = (
    "this request was applied at revision {}, but its results were too large to be returned, or stored "
    "for a retry: read what you need again"
)


@routes.add(
    "POST /v1/txn",
    *WRITE,
    body=fields(TRANSACTION),
    returns=structured(
        "The results of the branch that ran",
        component(
            "TransactionOutcome",
            record({"succeeded": FLAG, "revision": number(), **_RESULTS}, {"detail": text()}),
        ),
    ),
    errors=(QuotaExceeded, DiskFull, NotANumber, NumberTooLarge, NoSuchLease, TooManyLeases),
)
async def transact(request: Request) -> StreamResponse:
    """Run a transaction: all operations take effect at once, or none does."""
    limits = request.limits
    document = await request.document(limits.max_request_bytes)
    await pause_if_large(request.http.content_length or 0)
    encoder = Encoder(limits)
    command = encoder.txn(document)
    request.note(command)
    await pause_if_large(encoder.adds_bytes)
    try:
        result = await request.database.transact(
            command, adds_bytes=encoder.adds_bytes, deletes=encoder.deletes, **request.write_options
        )
    except RaftkvError as error:
        name_keys(error, "txn", document)
        raise
    if (size_bytes := read_bytes(result)) > _FEW_BYTES:
        await let_others_run()  # it may be thousands of small keys
    await pause_if_large(size_bytes)
    outcome = txn_outcome(document, result, request.form.fields_for(size_bytes))
    return await _respond(request, {"revision": result.revision, **outcome}, size_bytes)


@routes.add(
    "POST /v1/batch",
    *WRITE,
    body=fields(component("Batch", record({"ops": array(OPERATION)}))),
    returns=structured(
        "The result of each operation, in order",
        component("BatchOutcome", record({"revision": number(), **_RESULTS}, {"detail": text()})),
    ),
    errors=(QuotaExceeded, DiskFull),
)
async def batch(request: Request) -> StreamResponse:
    """Run many independent operations."""
    limits = request.limits
    operations = (await request.document(limits.max_request_bytes))["ops"]
    await pause_if_large(request.http.content_length or 0)
    if not isinstance(operations, list) or set(map(type, operations)) - {dict}:
        raise BadRequest('the body must be like {"ops": [{"put": {...}}, ...]}')
    encoder = Encoder(limits)
    parts: list[BatchPart] = []
    for part in encoder.batch(operations):
        request.note(part.command)
        parts.append(part)
        if len(parts) > 1:
            await let_others_run()
    outcome: dict[str, Any] = {}
    if request.database.sharding.shards is None:
        result = await apply_batch(
            request.database, parts, adds_bytes=encoder.adds_bytes, **request.write_options
        )
    else:
        sharded = ShardedBatch(request, operations)
        result = await sharded.apply(parts)
        if request.is_forwarded:
            outcome["moved"] = sharded.moved
    outcome["revision"] = result.revision
    kept, size_bytes = (None, 0) if result.results is None else within_read_limit(result.results)
    if kept is None:
        return await _respond(request, {**outcome, "results": None}, 0)
    results: list[Any] = []
    for start in range(0, len(operations), _OUTCOMES_AT_ONCE):
        if start:
            await let_others_run()
        some = slice(start, start + _OUTCOMES_AT_ONCE)
        results += outcomes(operations[some], kept[some], request.form.fields_for(size_bytes))
    await pause_if_large(size_bytes)
    return await _respond(request, {**outcome, "results": results}, size_bytes)


async def _respond(request: Request, outcome: dict[str, Any], size_bytes: int) -> StreamResponse:
    revision: int = outcome["revision"]
    if outcome["results"] is None:
        outcome["detail"] = _NOT_KEPT.format(revision)
    return await request.respond_large(outcome, revision, size_bytes)


@routes.add(
    "POST /v1/compact",
    *WRITE,
    body=fields(component("Compaction", record({"revision": number()}))),
    returns=structured(
        "The oldest revision that can still be read",
        component("Compacted", record({"compacted": number(), "revision": number()})),
    ),
    errors=(FutureRevision, RevisionCompacted),
)
async def compact(request: Request) -> Response:
    """Discard old revisions.

    `revision` is the oldest one that can still be read afterwards.
    """
    result = await request.database.compact((await request.document())["revision"], **request.write_options)
    return request.respond({"compacted": result.compacted, "revision": result.revision}, result.revision)
