"""Turns the requests of several calls into one for ``POST /v1/calls``, and splits its response. It is pure.

A write keeps its own idempotency key, and means the same to a node as its own request. So it may be repeated
in either form.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from copy import copy
from enum import Enum
from typing import Any, Final

from raftkv.client.encoding import field
from raftkv.client.errors import MAYBE_DONE, Unreachable, error_from
from raftkv.client.requests import Query, Reply, Request, json_request
from raftkv.errors import Outcome, RaftkvError

PATH = "/v1/calls"
MAX_BODY_BYTES = 16 << 10

# A call that is alone would get these statuses, too.
_UNAVAILABLE = frozenset({429, 502, 503, 504})


class Alone(Enum):
    """Marks a call for which the joined request has done nothing. The call must send its own request."""

    ALONE = "alone"


ALONE: Final = Alone.ALONE
Answer = Reply | RaftkvError | Alone


def fits(request: Request) -> bool:
    """Whether the request is small, may be repeated, and means the same as a part of a joined request."""
    return (
        request.may_join
        and request.repeatable
        and len(request.body or b"") <= MAX_BODY_BYTES
        and _is_plain(request.key)
        and _is_plain(request.headers.get("Content-Type"))
    )


def shared_query(request: Request) -> Query:
    """Returns the parameters that apply to a whole joined request, in which all its calls must agree."""
    return () if request.is_write else request.query[1:]


def join(requests: Sequence[Request]) -> Request:
    """Joins requests into one. Raises ``ValueError`` or ``TypeError`` if an argument has the wrong type."""
    document = {"calls": [_call_of(each) for each in requests]}
    gets_whole_timeout = any(each.gets_whole_timeout for each in requests)
    return json_request(
        "POST", PATH, document, query=shared_query(requests[0]), gets_whole_timeout=gets_whole_timeout
    )


def split(response: Reply | RaftkvError, requests: Sequence[Request]) -> list[Answer]:
    """Returns the answer to each of the requests that were joined."""
    if isinstance(response, Reply):
        try:
            results = response.json()["results"]
            return [_answer(result, each, response) for result, each in zip(results, requests, strict=True)]
        except (RaftkvError, AttributeError, LookupError, TypeError, ValueError):
            response = unanswered(response.endpoint, "the response has no results")
    if isinstance(response, Unreachable) or response.status in _UNAVAILABLE:
        return [copy(response) for _ in requests]

    # Any other error may be the fault of one call, or of joining. Each call must find out for itself.
    if response.outcome == Outcome.NOT_APPLIED or not requests[0].is_write:
        return [ALONE] * len(requests)
    return [Unreachable(response.detail, outcome=Outcome.UNKNOWN) for _ in requests]


def unanswered(endpoint: str, reason: str) -> Unreachable:
    """Returns the error for a call that a node may have received, but hasn't answered."""
    return Unreachable(f"{endpoint}: {reason}. {MAYBE_DONE}", outcome=Outcome.UNKNOWN)


def _is_plain(header: str | None) -> bool:
    """Whether a node would read exactly this text from a header."""
    return header is None or (
        header.isascii() and header.isprintable() and header.strip(' "') == header != ""
    )


def _call_of(request: Request) -> dict[str, Any]:
    call: dict[str, Any] = {} if request.key is None else {"idempotency_key": request.key}
    if request.method == "POST":
        call["txn"] = json.loads(request.body or b"")
        return call
    operation: dict[str, Any] = field("key", request.about or b"")
    call[request.method.lower()] = operation
    if request.method == "PUT":
        operation |= field("value", request.body or b"")
        if "Content-Type" in request.headers:
            operation["content_type"] = request.headers["Content-Type"]
    for name, value in request.query:
        match name:
            case "if_revision":
                call[name] = int(value)
            case "if_absent":
                call[name] = True
            case "lease":
                operation[name] = int(value)
            case "ttl":
                operation[name] = value
    return call


def _answer(result: dict[str, Any], request: Request, reply: Reply) -> Answer:
    ((kind, document),) = result.items()
    if kind == "alone":
        return ALONE
    if kind == "error":
        return error_from(document, document["status"], reply.endpoint)
    if kind == "get":
        document = document["item"] or {}
    elif kind == "put":
        document = field("key", request.about or b"") | document
    return Reply(reply.endpoint, reply.status, reply.headers, b"", document)
