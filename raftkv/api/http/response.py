"""Responses: common headers, values, problem documents, and the counting of requests.

``Response`` replaces ``aiohttp.web.Response``, which builds the headers from three mappings and takes four
times as long: a third of the time of a read. See docs/decisions.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Mapping
from email.utils import formatdate
from functools import lru_cache
from http import HTTPStatus
from time import perf_counter
from typing import TYPE_CHECKING, Any

import orjson
from aiohttp import HttpVersion10, web
from aiohttp.abc import AbstractStreamWriter

from raftkv.api.http.audit import AuditLog, AuditRecord
from raftkv.api.http.schema import ERROR_CODE, LEASE_FIELD, component, number, or_null, record, text
from raftkv.base.cluster_id import MOVED
from raftkv.base.logs import get_logger
from raftkv.base.metrics import NodeHistograms
from raftkv.database import Database, Freshness, NodeInterface
from raftkv.errors import KeyNotFound, Outcome, RaftkvError, ShardMoved
from raftkv.kv.commands.results import PutResult
from raftkv.kv.store.row import Item

if TYPE_CHECKING:
    from raftkv.api.http.connection import Connection

logger = get_logger(__name__)
_standard_logger = logging.getLogger(__name__)

KEY_PATH = "/v1/kv/"
KEY_ROUTE = "/v1/kv/{key}"
PROBLEM_JSON = "application/problem+json"

Headers = dict[str, str]
"""By name. A name always has the same upper and lower case."""

EXTRA_HEADERS = web.RequestKey("extra_headers", dict[str, str])
"""In a request: additional headers for its response."""

CHALLENGE = 'Bearer realm="raftkv", Basic realm="raftkv", charset="UTF-8"'
_STATUS_LINES = {status.value: f"HTTP/1.1 {status.value} {status.phrase}\r\n" for status in HTTPStatus}
_JOINED_BYTES = 64 << 10  # a larger body isn't copied to be sent together with its headers


def lines_of(headers: Mapping[str, str]) -> str:
    """As they are sent. Raises ValueError if one contains a line break."""
    lines = "".join([f"{name}: {value}\r\n" for name, value in headers.items()])
    if lines.count("\n") != len(headers) or lines.count("\r") != len(headers):
        raise ValueError(f"a header has a line break in it: {dict(headers)}")
    return lines


class Response(web.StreamResponse):
    """A complete response, for any request method. Only ``force_close`` changes it."""

    def __init__(
        self, head: Mapping[str, str] | str, body: bytes | list[bytes] = b"", status: int = 200
    ) -> None:
        """``head``: the headers or their lines (``lines_of``), without Content-Length, Date and Connection.
        Raises ValueError if one contains a line break. ``body``: or its pieces, which aren't copied.
        """
        # NB: doesn't call the superclass, which would create objects that nothing here uses.
        self._head = head if isinstance(head, str) else lines_of(head)
        self._response_status = status
        self._complete_body = body
        self.size_bytes = len(body) if isinstance(body, bytes) else sum(map(len, body))  # of its body
        self._closes = False
        self.error: RaftkvError | None = None  # that it is about

    @property
    def status(self) -> int:
        return self._response_status

    @property
    def keep_alive(self) -> bool:
        return not self._closes

    def force_close(self) -> None:
        self._closes = True

    def send(
        self,
        transport: asyncio.WriteTransport,
        common: str = "",
        *,
        is_head: bool = False,
        is_http_1_0: bool = False,
    ) -> None:
        """``common``: header lines of all responses of this server. ``is_head``: the request is a HEAD.
        ``is_http_1_0``: the client expects that the connection ends, unless the response denies it.
        """
        body = self._complete_body
        head = f"{_STATUS_LINES[self._response_status]}{self._head}{common}{_date_line(int(time.time()))}"
        # For a HEAD, it is the length of the GET's body, or left out if unknown (RFC 9110 section 8.6).
        if body or (self._response_status != HTTPStatus.NOT_MODIFIED and not is_head):
            head += f"Content-Length: {self.size_bytes}\r\n"
        if self._closes:
            head += "Connection: close\r\n"
        elif is_http_1_0:
            head += "Connection: keep-alive\r\n"
        head += "\r\n"
        if is_head or not body:
            transport.write(head.encode())
        elif not isinstance(body, bytes):
            transport.writelines((head.encode(), *body))
        elif len(body) <= _JOINED_BYTES:
            transport.write(head.encode() + body)
        else:
            transport.writelines((head.encode(), body))

    async def prepare(self, request: web.BaseRequest) -> AbstractStreamWriter:
        """Send it. Raises ConnectionResetError if the client is gone."""
        transport = request.transport
        if transport is None or transport.is_closing():
            raise ConnectionResetError("the client is gone")
        self._closes = self._closes or not request.keep_alive
        self._head += lines_of(request.get(EXTRA_HEADERS, {}))
        self.send(
            transport,
            getattr(request.protocol, "common_lines", ""),
            is_head=request.method == "HEAD",
            is_http_1_0=request.version == HttpVersion10,
        )
        writer = request.writer
        await writer.drain()
        return writer

    async def write_eof(self, data: bytes = b"") -> None:
        """Do nothing: ``prepare`` has sent everything."""


@lru_cache(maxsize=1)
def _date_line(now_s: int) -> str:
    return f"Date: {formatdate(now_s, usegmt=True)}\r\n"


def common_headers(
    service: NodeInterface, revision: int, content_type: str, freshness: Freshness | None = None
) -> Headers:
    """``revision``: the store's. ``freshness``: of a read."""
    headers = {
        "Content-Type": content_type,
        "Raftkv-Revision": str(revision),
        "Raftkv-Node": service.node_id,
        "Cache-Control": "no-cache",  # caches must check that a stored response is still valid
    }
    leader = service.leader
    if leader is not None:
        headers["Raftkv-Leader"] = leader
    if freshness is not None:
        headers["Raftkv-Consistency"] = freshness.level
        if freshness.staleness_ms is not None:
            headers["Raftkv-Staleness-Ms"] = str(round(freshness.staleness_ms))
    return headers


def common_lines(service: NodeInterface, revision: int) -> str:
    """The lines of ``common_headers`` without the content type, for the hot path."""
    return f"Raftkv-Revision: {revision}\r\n{_node_lines(service.node_id, service.leader)}"


def freshness_lines(freshness: Freshness) -> str:
    level, staleness_ms = freshness
    if staleness_ms is None:
        return f"Raftkv-Consistency: {level}\r\n"
    return f"Raftkv-Consistency: {level}\r\nRaftkv-Staleness-Ms: {round(staleness_ms)}\r\n"


@lru_cache(maxsize=64)
def type_line(content_type: str) -> str:
    """Raises ValueError if it contains a line break."""
    return lines_of({"Content-Type": content_type})


_JSON_LINE = type_line("application/json")


@lru_cache(maxsize=16)
def _node_lines(node: str, leader: str | None) -> str:
    return lines_of(
        {"Raftkv-Node": node, "Cache-Control": "no-cache"}
        | ({} if leader is None else {"Raftkv-Leader": leader})
    )


# -- keys and values ---------------------------------------------------------------------------------------


def put_response(service: NodeInterface, key: dict[str, Any], result: PutResult) -> Response:
    """``key``: the field of the body that shows it."""
    revision, version, lease = result
    body = {**key, "revision": revision, "version": version, "created": version == 1}
    if lease:
        body["lease"] = lease
    head = f'{_JSON_LINE}{common_lines(service, revision)}ETag: "{revision}"\r\n'
    return Response(head, orjson.dumps(body, option=orjson.OPT_APPEND_NEWLINE), 201 if version == 1 else 200)


def value_head(service: NodeInterface, revision: int, freshness: Freshness) -> str:
    """The header lines that all values read at the store's ``revision`` have in common."""
    return f"{common_lines(service, revision)}{freshness_lines(freshness)}Vary: Accept, Origin\r\n"


def no_such_key(service: NodeInterface, revision: int, freshness: Freshness) -> KeyNotFound:
    """The error for a missing key. It may be as stale as any value."""
    headers = common_headers(service, revision, "application/json", freshness)
    return KeyNotFound("there is no such key", extra={"revision": revision}, headers=headers)


def item_lines(item: Item, variant: str = "") -> str:
    """The header lines that describe an item, without its content type.

    ``variant`` is a part of the entity tag, which distinguishes the formats of a response. Otherwise a
    browser's cache would mistake one for another.
    """
    _, created, modified, version, _, lease = item
    lease_line = f"Raftkv-Lease: {lease}\r\n" if lease else ""
    return (
        f'ETag: "{modified}{variant}"\r\n'
        f"Raftkv-Create-Revision: {created}\r\n"
        f"Raftkv-Mod-Revision: {modified}\r\n"
        f"Raftkv-Version: {version}\r\n"
        f"{lease_line}"
    )


@lru_cache(maxsize=64)
def content_lines(content_type: str | None) -> str:
    """The header lines for a value's content type. Raises ValueError if it contains a line break.

    A value may be a page, script or image from any client. Displayed as a page, it must not have the rights
    of the node's origin (``sandbox``). And pages of other sites must not load it: browsers don't always say
    that a request comes from one (see ``guard.py``).
    """
    if not content_type:
        return lines_of({"Content-Type": "application/octet-stream", "X-Content-Type-Options": "nosniff"})
    return lines_of(
        {
            "Content-Type": content_type,
            "X-Content-Type-Options": "nosniff",
            "Content-Security-Policy": "sandbox",
            "Cross-Origin-Resource-Policy": "same-origin",
        }
    )


def json_response(body: Any, status: int = 200) -> Response:
    """Indented, for people."""
    headers = {"Content-Type": "application/json", "Cache-Control": "no-cache"}
    return Response(headers, orjson.dumps(body, option=orjson.OPT_INDENT_2) + b"\n", status)


# -- errors and counters -----------------------------------------------------------------------------------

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
    response = Response(headers, orjson.dumps(body) + b"\n", error.status)
    response.error = error
    return response


def path_of(key: bytes) -> str:
    """The path of a key that needs no percent-encoding."""
    return KEY_PATH + key.decode()


class Traffic:
    """Counts and times the requests of a node."""

    def __init__(self, histograms: NodeHistograms, audit: AuditLog | None) -> None:
        self._histograms = histograms
        self._audit = audit
        self.is_draining = False  # each response is the last on its connection
        self.begun = 0  # requests
        self.ended = 0

    def answer(
        self, connection: Connection, response: Response, method: str, key: bytes, database: Database
    ) -> None:
        """Send the response to a simple request (``fast_path.py``). ``database``: the user's."""
        self.ended += 1
        if self.is_draining:
            response.force_close()
        if self._audit is not None:
            record = AuditRecord(connection.client, method, path_of(key), database=database)
            self._audit.write(record, response.status, response.error)
        connection.answer(response)
        if _standard_logger.isEnabledFor(logging.DEBUG):
            self.log(method, path_of(key), response.status)

    def timed(self, method: str, route: str, began_s: float, requests: int = 1) -> None:
        """Count ``requests`` that were answered together. ``route``: the label that they are counted by.
        ``began_s``: when the first of them arrived, by ``perf_counter``.
        """
        self._histograms.requests[method, route].observe(perf_counter() - began_s, requests)

    def log(self, method: str, path: str, status: int) -> None:
        if _standard_logger.isEnabledFor(logging.DEBUG):  # cheaper than a call for each request
            logger.debug("request", method=method, path=path, status=status)

    def failed(self, error: Exception, method: str, path: str) -> Response:
        """The response to a request that raised ``error``. Call it in the ``except`` block."""
        if isinstance(error, RaftkvError):
            self._histograms.errors[error.code] += 1
            error.__traceback__ = None  # its frames may hold large results
            return problem(error)
        logger.exception("Request failed", method=method, path=path)
        detail = "internal error; the node's log has the details"
        return problem(RaftkvError(detail, outcome=Outcome.UNKNOWN))
