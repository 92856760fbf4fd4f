"""Limits of HTTP itself, and the errors for requests that can't be parsed."""

from __future__ import annotations

from http import HTTPStatus

from aiohttp.http_exceptions import LineTooLong

from raftkv.base.logs import get_logger
from raftkv.errors import BadRequest, Outcome, RaftkvError, UriTooLong

logger = get_logger(__name__)

MAX_HEADER_BYTES = 16_384
MAX_HEAD_BYTES = 131_072  # of all headers
MAX_LINE_BYTES = 32_768  # a key of 8 KiB may take 24 KiB percent-encoded


def error_of(status: int, exc: BaseException | None, message: str | None) -> RaftkvError:
    """For what aiohttp reports."""
    if isinstance(exc, ConnectionError):  # the client is gone: the response isn't read
        return RaftkvError("the connection broke", outcome=Outcome.UNKNOWN)
    if status >= HTTPStatus.INTERNAL_SERVER_ERROR:
        logger.error("Connection failed", error=repr(exc))
        return RaftkvError("internal error", outcome=Outcome.UNKNOWN)
    reason = " ".join((message or str(exc) or "unreadable").split())[:200]
    if isinstance(exc, LineTooLong) and exc.args[1] == MAX_LINE_BYTES:
        return UriTooLong(f"the path and query are too long: at most {MAX_LINE_BYTES} bytes")
    if isinstance(exc, LineTooLong):
        return BadRequest(f"a header is too long: at most {MAX_HEADER_BYTES} bytes")
    return BadRequest(f"this isn't a valid HTTP request: {reason}")
