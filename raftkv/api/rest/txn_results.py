"""The results of the operations of a transaction or batch, as documents."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from raftkv.api.http.formats import Fields, bytes_of, envelope
from raftkv.api.http.schema import (
    ENVELOPE,
    ERROR_CODE,
    FLAG,
    KEY_ONLY,
    LEASE_FIELD,
    array,
    component,
    number,
    or_null,
    record,
    ref,
    text,
)
from raftkv.api.rest.operations import named
from raftkv.database.rejections import rejection
from raftkv.errors import NotANumber, NumberTooLarge, RaftkvError
from raftkv.kv.commands.operations import MAX_NUMBER
from raftkv.kv.commands.results import (
    ConditionNotMet,
    DeleteResult,
    GetResult,
    IncrementResult,
    Malformed,
    PutResult,
    RangeResult,
    Rejected,
    TxnResult,
)

_NAMED_KEYS = 5  # in an error


def txn_outcome(
    document: Mapping[str, Any], result: TxnResult, fields: Fields, revision: int | None = None
) -> dict[str, Any]:
    """``document``: the requested transaction, which is valid. ``revision``: of the transaction around it."""
    if result.results is None:
        return {"succeeded": result.succeeded, "results": None}
    branch = document.get("then" if result.succeeded else "else", [])
    # NB: if nothing was changed in the end, a put's own revision will belong to another request.
    applied_at = result.revision if revision is None else revision
    return {"succeeded": result.succeeded, "results": outcomes(branch, result.results, fields, applied_at)}


def outcomes(
    documents: Sequence[Mapping[str, Any]],
    results: Sequence[Any],
    fields: Fields,
    revision: int | None = None,
) -> list[dict[str, Any]]:
    """The outcome of each operation. ``revision``: their common one; None: each has its own."""
    pairs = zip(documents, results, strict=True)
    return [
        _put_outcome(result, revision)
        if type(result) is PutResult
        else _outcome(*named(document), result, fields, revision)
        for document, result in pairs
    ]


def name_keys(error: RaftkvError, name: str, requested: Mapping[str, Any]) -> None:
    """Add the key to the error of an increment, or the candidates if the operation increments several.

    NB: the state machine knows the key, but its text is stored for retries and counts toward their limit. So
    it must be the same in all releases.
    """
    if isinstance(error, NotANumber | NumberTooLarge):
        keys = list(dict.fromkeys(_incremented(name, requested)))
        shown = [repr(key.decode("utf-8", "backslashreplace")) for key in keys[:_NAMED_KEYS]]
        more = ", ..." if len(keys) > _NAMED_KEYS else ""
        error.detail += f" ({'key' if len(keys) == 1 else 'one of the keys'} {', '.join(shown)}{more})"


def _incremented(name: str, requested: Mapping[str, Any]) -> Iterator[bytes]:
    if name == "increment":
        yield bytes_of(requested, "key") or b""
    elif name == "txn":
        for each in (*requested.get("then", ()), *requested.get("else", ())):
            yield from _incremented(*named(each))


def _put_outcome(result: PutResult, revision: int | None) -> dict[str, Any]:
    applied_at, version, lease = result.revision, result.version, result.lease
    outcome: dict[str, Any] = {
        "revision": applied_at if revision is None else revision,
        "version": version,
        "created": version == 1,
    }
    if lease:
        outcome["lease"] = lease
    return {"put": outcome}


def _outcome(
    name: str, requested: Mapping[str, Any], result: Any, fields: Fields, revision: int | None
) -> dict[str, Any]:
    """``{"get": {...}}`` and the like, or ``{"error": {"code", "detail"}}``."""
    match result:
        case dict():  # of another group
            return result
        case GetResult():
            key = bytes_of(requested, "key") or b""
            return {name: {"item": None if result.item is None else envelope(key, result.item, fields)}}
        case RangeResult():
            if requested.get("keys_only"):
                items = [fields("key", key) for key, _ in result.items]
            else:
                items = [envelope(key, item, fields) for key, item in result.items]
            return {name: {"items": items, "more": result.more}}
        case DeleteResult():
            return {name: {"deleted": result.deleted}}
        case IncrementResult():
            return {name: {"value": result.value, "version": result.version}}
        case TxnResult():
            return {name: txn_outcome(requested, result, fields, revision)}
        case ConditionNotMet() | Malformed() | Rejected():
            error = rejection(result)
            name_keys(error, name, requested)
            return {"error": {"code": error.code, "detail": error.detail}}
        case _:
            raise TypeError(f"not the result of an operation: {result!r}")


RESULT = component(
    "Result",
    {
        "anyOf": [
            record({name: schema})
            for name, schema in {
                "put": record(
                    {"revision": number(), "version": number(1), "created": FLAG}, {"lease": LEASE_FIELD}
                ),
                "get": {
                    "anyOf": [
                        record({"item": or_null(ENVELOPE)}),
                        record({"items": array({"anyOf": [ENVELOPE, KEY_ONLY]}), "more": FLAG}),
                    ]
                },
                "delete": record({"deleted": number()}),
                "increment": record({"value": number(-MAX_NUMBER), "version": number(1)}),
                "txn": record({"succeeded": FLAG, "results": array(ref("Result"))}),
                "error": record({"code": ERROR_CODE, "detail": text()}),
            }.items()
        ]
    },
)
