"""Responses: common headers, values and problem documents."""

from __future__ import annotations

from http import HTTPStatus
from typing import Any

import orjson
from aiohttp.web import Response

from raftkv.api.http.schema import ERROR_CODE, LEASE_FIELD, component, number, or_null, record, text
from raftkv.base.cluster_id import MOVED
from raftkv.database import Freshness, NodeInterface
from raftkv.errors import KeyNotFound, Outcome, RaftkvError, ShardMoved
from raftkv.kv.commands.results import PutResult
from raftkv.kv.store.row import Item

KEY_PATH = "/v1/kv/"
KEY_ROUTE = "/v1/kv/{key}"
PROBLEM_JSON = "application/problem+json"

Headers = dict[str, str]
"""By name. A name always has the same upper and lower case."""

CHALLENGE = 'Bearer realm="raftkv", Basic realm="raftkv", charset="UTF-8"'


def common_headers(
    service: NodeInterface, revision: int, content_type: str | None, freshness: Freshness | None = None
) -> Headers:
    """``revision``: the store's. ``content_type``: None: leave it out. ``freshness``: of a read."""
    headers = {
        "Raftkv-Revision": str(revision),
        "Raftkv-Node": service.node_id,
        "Cache-Control": "no-cache",  # caches must check that a stored response is still valid
    }
    if content_type is not None:
        headers["Content-Type"] = content_type
    leader = service.leader
    if leader is not None:
        headers["Raftkv-Leader"] = leader
    if freshness is not None:
        headers["Raftkv-Consistency"] = freshness.level
        if freshness.staleness_ms is not None:
            headers["Raftkv-Staleness-Ms"] = str(round(freshness.staleness_ms))
    return headers


# -- keys and values ---------------------------------------------------------------------------------------


def put_response(service: NodeInterface, key: dict[str, Any], result: PutResult) -> Response:
    """``key``: the field of the body that shows it."""
    revision, version, lease = result.revision, result.version, result.lease
    body = {**key, "revision": revision, "version": version, "created": version == 1}
    if lease:
        body["lease"] = lease
    headers = common_headers(service, revision, "application/json") | {"ETag": f'"{revision}"'}
    return Response(headers=headers, body=orjson.dumps(body) + b"\n", status=201 if version == 1 else 200)


def no_such_key(service: NodeInterface, revision: int, freshness: Freshness) -> KeyNotFound:
    """The error for a missing key. It may be as stale as any value."""
    headers = common_headers(service, revision, "application/json", freshness)
    return KeyNotFound("there is no such key", extra={"revision": revision}, headers=headers)


def item_headers(item: Item, variant: str = "") -> Headers:
    """The headers that describe an item, without its content type.

    ``variant`` is a part of the entity tag, which distinguishes the formats of a response. Otherwise a
    browser's cache would mistake one for another.
    """
    _, created, modified, version, _, lease = item
    headers = {
        "ETag": f'"{modified}{variant}"',
        "Vary": "Accept, Origin",
        "Raftkv-Create-Revision": str(created),
        "Raftkv-Mod-Revision": str(modified),
        "Raftkv-Version": str(version),
    }
    if lease:
        headers["Raftkv-Lease"] = str(lease)
    return headers


def content_headers(content_type: str | None) -> Headers:
    """The headers for a value's content type.

    A value may be a page, script or image from any client. Displayed as a page, it must not have the rights
    of the node's origin (``sandbox``). And pages of other sites must not load it: browsers don't always say
    that a request comes from one (see ``origin_check.py``).
    """
    if not content_type:
        return {"Content-Type": "application/octet-stream", "X-Content-Type-Options": "nosniff"}
    return {
        "Content-Type": content_type,
        "X-Content-Type-Options": "nosniff",
        "Content-Security-Policy": "sandbox",
        "Cross-Origin-Resource-Policy": "same-origin",
    }


def json_response(body: Any, status: int = 200) -> Response:
    """Indented, for people."""
    headers = {"Content-Type": "application/json", "Cache-Control": "no-cache"}
    return Response(
        headers=headers, body=orjson.dumps(body, option=orjson.OPT_INDENT_2) + b"\n", status=status
    )


# -- errors ------------------------------------------------------------------------------------------------

component(
    "Problem",
    record(
        {
            "type": text(pattern="^urn:raftkv:error:"),
            "title": text(),
            "status": {"type": "integer"},
            "detail": text(),
            "code": ERROR_CODE,
            "outcome": text(enum=[outcome.value for outcome in Outcome]),
        },
        {
            "leader": text(),
            "retry_after_ms": number(),
            "revision": number(),
            "mod_revision": number(),
            "oldest": number(),
            "holder": or_null(
                record(
                    {"lease": LEASE_FIELD, "fencing_token": number()},
                    {"value": text(), "value_base64": text()},
                )
            ),
            "allow": text(),
            "staleness_ms": number(),
            "size_bytes": number(),
            "quota_bytes": number(),
        },
        is_open=True,
    ),
)


def problem(error: RaftkvError) -> Response:
    """The response for ``error`` (RFC 9457)."""
    body: dict[str, object] = {
        "type": f"urn:raftkv:error:{error.code}",
        "title": error.title,
        "status": error.status,
        # It may quote what a client sent, which may not be valid text.
        "detail": error.detail.encode("utf-8", "backslashreplace").decode(),
        "code": error.code,
        "outcome": error.outcome.value,
    }
    headers = {**error.headers, "Content-Type": PROBLEM_JSON}
    if error.leader is not None:
        body["leader"] = error.leader
    if error.retry_after_ms is not None:
        body["retry_after_ms"] = error.retry_after_ms
        headers["Retry-After"] = str(-(-error.retry_after_ms // 1000))
    body |= error.extra
    if error.status == HTTPStatus.UNAUTHORIZED:
        headers.setdefault("WWW-Authenticate", CHALLENGE)
    if isinstance(error, ShardMoved):
        headers[MOVED] = "true"
    if allow := error.extra.get("allow"):
        headers["Allow"] = str(allow)
    return Response(headers=headers, body=orjson.dumps(body) + b"\n", status=error.status)
