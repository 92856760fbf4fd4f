"""The ``Response`` type, and builders for common headers and error responses (RFC 9457 problem details)."""

from collections.abc import Mapping
from http import HTTPStatus
from typing import Annotated, Any, ClassVar
from urllib.parse import quote

import msgspec
from aiohttp import web
from msgspec import UNSET, Struct, UnsetType

from raftkv.api.http.documents import ApiDocument, ErrorCode, LeaseId, NonNegativeInt, json_schema_extra
from raftkv.database import ReadFreshness, UnprivilegedNode
from raftkv.errors import KeyNotFound, Outcome, RaftkvError, ShardMoved
from raftkv.protocol.cluster_id import MOVED_HEADER
from raftkv.state_machine.store.row import Item, to_client_key

KEY_PATH_PREFIX = "/v1/kv/"
KEY_PATH_TEMPLATE = "/v1/kv/{key}"
PROBLEM_JSON = "application/problem+json"

Headers = dict[str, str]
"""Headers by name. The dict is case-sensitive, so each name must always be spelled the same way."""

AUTH_CHALLENGE = 'Bearer realm="raftkv", Basic realm="raftkv", charset="UTF-8"'


class Response(Struct, kw_only=True):
    """A complete response as plain data, which can be sent over HTTP or a WebSocket.

    ``prepared``, ``content_length`` and ``force_close`` mirror aiohttp's ``StreamResponse``, so that callers
    can handle both types alike.
    """

    status: int = 200
    headers: Headers = {}
    body: bytes | None = None

    # Whether the connection is closed after this response.
    closes_connection: bool = False

    # Whether the headers have been sent. Always False, because this response isn't streamed.
    prepared: ClassVar[bool] = False

    @property
    def content_length(self) -> int:
        return len(self.body or b"")

    def force_close(self) -> None:
        self.closes_connection = True

    def to_aiohttp(self) -> web.Response:
        response = web.Response(status=self.status, headers=self.headers, body=self.body)
        if self.closes_connection:
            response.force_close()
        return response


AnyResponse = Response | web.StreamResponse


def build_store_headers(
    node: UnprivilegedNode, revision: int, content_type: str | None, freshness: ReadFreshness | None = None
) -> Headers:
    """Return the headers common to all responses about the store.

    ``revision`` is the store's revision. Content-Type is omitted if ``content_type`` is None. Only reads have
    a ``freshness``: their consistency level and staleness.
    """
    headers = {"Raftkv-Revision": str(revision), "Raftkv-Node": node.node_id}
    if content_type is not None:
        headers["Content-Type"] = content_type
    leader = node.leader
    if leader is not None:
        headers["Raftkv-Leader"] = leader
    if freshness is not None:
        headers["Raftkv-Consistency"] = freshness.level
        if freshness.staleness_ms is not None:
            headers["Raftkv-Staleness-Ms"] = str(round(freshness.staleness_ms))
    return headers


# -- keys and values ---------------------------------------------------------------------------------------


def build_key_not_found_error(
    node: UnprivilegedNode, key: bytes, revision: int, freshness: ReadFreshness | None
) -> KeyNotFound:
    """Return the error for a missing key, which is given in its stored form.

    The error carries a read's headers, because a miss can be stale too.
    """
    detail = "there is no such key"
    if key.endswith(b"/"):
        # Don't look for such keys: the user may not be allowed to know whether there are any.
        detail += f". To list the keys that begin with it, use /v1/kv?prefix={quote(to_client_key(key))}"
    headers = build_store_headers(node, revision, "application/json", freshness)
    return KeyNotFound(detail, extra={"revision": revision}, headers=headers)


def build_item_headers(item: Item, etag: str) -> Headers:
    """Return the ETag and metadata headers of an item, without its content type."""
    _value, create_revision, mod_revision, version, _content_type, lease = item
    headers = {
        "ETag": etag,
        "Vary": "Accept, Origin",
        "Raftkv-Create-Revision": str(create_revision),
        "Raftkv-Mod-Revision": str(mod_revision),
        "Raftkv-Version": str(version),
    }
    if lease:
        headers["Raftkv-Lease"] = str(lease)
    return headers


def build_raw_value_headers(content_type: str | None) -> Headers:
    """Return the Content-Type and security headers for serving a raw value.

    Any client can store a page, script or image as a value. ``sandbox`` stops such a page from running with
    the privileges of the node's origin. The resource policy stops other sites from loading the value, which
    is needed because browsers don't always identify cross-site requests (see ``origin_check.py``).
    """
    if not content_type:
        return {"Content-Type": "application/octet-stream", "X-Content-Type-Options": "nosniff"}
    return {
        "Content-Type": content_type,
        "X-Content-Type-Options": "nosniff",
        "Content-Security-Policy": "sandbox",
        "Cross-Origin-Resource-Policy": "same-origin",
    }


def json_response(body: ApiDocument | Mapping[str, Any], status: int = 200) -> Response:
    """Return a response with pretty-printed JSON."""
    headers = {"Content-Type": "application/json"}
    return Response(
        headers=headers, body=msgspec.json.format(msgspec.json.encode(body)) + b"\n", status=status
    )


# -- errors ------------------------------------------------------------------------------------------------


class LockHolder(ApiDocument):
    """A client that holds a lock or is the leader of an election, or that waits in the queue."""

    lease: LeaseId
    fencing_token: NonNegativeInt
    value: bytes


class ProblemDetails(Struct):
    """An error (RFC 9457). Which of the optional fields it has depends on its `code`."""

    type: Annotated[str, json_schema_extra(pattern="^urn:raftkv:error:")]
    title: str
    status: int
    detail: str
    code: ErrorCode
    outcome: Annotated[str, json_schema_extra(enum=list(Outcome))]
    leader: str | UnsetType = UNSET
    retry_after_ms: NonNegativeInt | UnsetType = UNSET
    revision: NonNegativeInt | UnsetType = UNSET
    mod_revision: NonNegativeInt | UnsetType = UNSET
    # After compaction: where the retained history starts.
    oldest: NonNegativeInt | UnsetType = UNSET
    # After an interrupted long poll: the revision from which to resume it.
    since: NonNegativeInt | UnsetType = UNSET
    holder: LockHolder | UnsetType | None = UNSET
    allow: str | UnsetType = UNSET
    members: list[str] | UnsetType = UNSET
    groups: list[str] | UnsetType = UNSET
    staleness_ms: NonNegativeInt | UnsetType = UNSET
    size_bytes: NonNegativeInt | UnsetType = UNSET
    quota_bytes: NonNegativeInt | UnsetType = UNSET


def _build_problem_details(error: RaftkvError) -> dict[str, object]:
    """Return the ``ProblemDetails`` fields for ``error``, including its ``extra`` fields."""
    body: dict[str, object] = {
        "type": f"urn:raftkv:error:{error.code}",
        "title": error.title,
        "status": error.status,
        # The detail may quote client input, which may not be valid Unicode.
        "detail": error.detail.encode("utf-8", "backslashreplace").decode(),
        "code": error.code,
        "outcome": error.outcome.value,
    }
    if error.leader is not None:
        body["leader"] = error.leader
    if error.retry_after_ms is not None:
        body["retry_after_ms"] = error.retry_after_ms
    return body | error.extra


def error_response(error: RaftkvError) -> Response:
    """Return a self-contained response for ``error``, which can be sent even without an ``HttpExchange``."""
    headers = {**error.headers, "Content-Type": PROBLEM_JSON, "Cache-Control": "no-cache"}
    if error.retry_after_ms is not None:
        # Round up to whole seconds.
        headers["Retry-After"] = str((error.retry_after_ms + 999) // 1000)
    if error.status == HTTPStatus.UNAUTHORIZED:
        headers.setdefault("WWW-Authenticate", AUTH_CHALLENGE)
    if isinstance(error, ShardMoved):
        headers[MOVED_HEADER] = "true"
    if allowed_methods := error.extra.get("allow"):
        headers["Allow"] = str(allowed_methods)
    return Response(
        headers=headers, body=msgspec.json.encode(_build_problem_details(error)) + b"\n", status=error.status
    )


def disable_keepalive_if_body_may_follow(http_request: web.BaseRequest, response: Response) -> Response:
    """Return ``response``, set to close the connection if the request has an ``Expect`` header."""
    if "Expect" in http_request.headers:
        # The client may or may not send the body after this response, so the next bytes on the connection
        # would be ambiguous.
        response.force_close()
    return response
