"""Sends a get, put or delete to a node of 0.1.0 if a proxy would change its path (see ``paths``).

Such a node accepts the key in the body of ``POST /v1/calls``. This module is pure.
"""

from __future__ import annotations

from http import HTTPStatus
from typing import Any

from raftkv.client.encoding import field, json_object
from raftkv.client.errors import MAYBE_DONE, Unreachable, error_from
from raftkv.client.requests import Reply, Request, json_bytes, json_request
from raftkv.errors import KeyNotFound, Outcome, RaftkvError

_PARAMETERS = frozenset({"format", "consistency", "timeout", "if_revision", "if_absent", "lease", "ttl"})
_MISSING = json_bytes({"code": KeyNotFound.code, "outcome": Outcome.NOT_APPLIED})


def with_key_in_body(request: Request) -> Request | None:
    """Returns a request that means the same, or None if there is none."""
    query = dict(request.query)
    if request.about is None or not request.path.startswith("/v1/kv/") or query.keys() - _PARAMETERS:
        return None
    if not (_is_plain(request.key) and _is_plain(request.headers.get("Content-Type"))):
        return None
    operation: dict[str, Any] = field("key", request.about)
    call: dict[str, Any] = {request.method.lower(): operation}
    if request.method == "PUT":
        operation |= field("value", request.body or b"")
    if "Content-Type" in request.headers:
        operation["content_type"] = request.headers["Content-Type"]
    if "lease" in query:
        operation["lease"] = _number(query["lease"])
    if "ttl" in query:
        operation["ttl"] = query["ttl"]
    if "if_revision" in query:
        call["if_revision"] = _number(query["if_revision"])
    if "if_absent" in query:
        call["if_absent"] = True
    if request.key is not None:
        call["idempotency_key"] = request.key
    kept = tuple(each for each in request.query if each[0] in ("consistency", "timeout"))
    return json_request("POST", "/v1/calls", {"calls": [call]}, query=kept, repeatable=request.repeatable)


def own_reply(reply: Reply, request: Request) -> Reply | RaftkvError | None:
    """Returns the response that ``request`` would have got, or None if the node has done nothing for it."""
    match (json_object(reply.body) or {}).get("results"):
        case [{"alone": True}]:
            return None
        case [{"error": dict() as problem}]:
            return error_from(problem, problem["status"], reply.endpoint)
        case [{"get": {"item": None}}]:
            return reply._replace(status=HTTPStatus.NOT_FOUND, body=_MISSING)
        case [{"get": {"item": document}}] | [{"delete": document}]:
            return reply._replace(body=json_bytes(document))
        case [{"put": document}]:
            return reply._replace(body=json_bytes(field("key", request.about or b"") | document))
    return Unreachable(f"{reply.endpoint}: the response has no result. {MAYBE_DONE}", outcome=Outcome.UNKNOWN)


def _is_plain(header: str | None) -> bool:
    """Whether a node would read exactly this text from a header."""
    return header is None or (header.isascii() and header.strip(' "') == header != "")


def _number(text: str | bytes) -> object:
    """Anything but a number stays as it is, so that the node rejects it."""
    try:
        return int(text)
    except ValueError:
        return text
