"""Receives and decodes the bodies of requests. ``Request.read_body`` documents the arguments and errors."""

import asyncio
from collections.abc import Callable, Mapping

from aiohttp import web
from multidict import MultiMapping

from raftkv.api.http.documents import ApiDocument
from raftkv.api.http.exchange import HttpExchange
from raftkv.api.http.formats import MSGPACK, format_expected_fields, get_body_media_type, parse_document
from raftkv.api.http.limits import format_size_hint
from raftkv.base.json_fields import RepeatedFieldError, reject_repeated_fields
from raftkv.base.text import format_size, format_size_over_limit
from raftkv.config import MAX_BODY_BYTES
from raftkv.errors import BadRequest, RequestTimeout, TooLarge, UnsupportedMediaType


async def receive_body(
    exchange: HttpExchange,
    max_bytes: int,
    label: str,
    limit_option: str,
    *,
    deadline: float,
    on_chunk: Callable[[int, int], float] | None,
) -> bytes:
    """Return the body. Usually it has arrived together with the headers, and ``on_chunk`` is None.

    Otherwise, that is called with each chunk's size and the total, and returns the next deadline.
    """
    http = exchange.aiohttp_request
    # A call over a WebSocket arrives with its whole body. For plain HTTP, this is None.
    websocket_body = exchange.body
    length = get_content_length(exchange.headers) if websocket_body is None else len(websocket_body)
    if length is not None and length > max_bytes:
        hint = format_size_hint(limit_option, length, MAX_BODY_BYTES)
        raise TooLarge(f"{label} is {format_size_over_limit(length, max_bytes)} ({hint})")
    if websocket_body is not None:
        return websocket_body
    if not http.body_exists:
        return b""
    exchange.send_100_continue_if_expected()
    chunks: list[bytes] = []
    try:
        if on_chunk is None:
            body = http.content.read_nowait()
        else:
            size_bytes = 0
            async with asyncio.timeout_at(deadline) as timeout:
                while size_bytes <= max_bytes and (chunk := await http.content.readany()):
                    size_bytes += len(chunk)
                    timeout.reschedule(on_chunk(len(chunk), size_bytes))
                    chunks.append(chunk)
            body = b"".join(chunks)
    except TimeoutError:
        raise RequestTimeout("the body did not arrive within the request's timeout") from None
    except web.RequestPayloadError as error:
        raise BadRequest(f"the body can't be read: {' '.join(str(error).split())[:200]}") from None
    finally:
        # aiohttp stores the exception for a broken body, and its traceback refers to this frame. Clear the
        # locals so that this reference cycle doesn't keep the chunks alive.
        chunks = []
        chunk = b""
        if on_chunk is not None:
            exchange.audit_record.end_phase("upload")
    # Reading a body makes aiohttp resume the transport, even if the connection had paused it.
    exchange.connection.reapply_read_pause()
    if len(body) > max_bytes:
        hint = format_size_hint(limit_option, len(body), MAX_BODY_BYTES)
        raise TooLarge(f"{label} is over the limit of {format_size(max_bytes)} ({hint})")
    return body


def decode_body[D: ApiDocument](
    headers: MultiMapping[str], body: bytes, document_type: type[D], *, is_required: bool
) -> D:
    if not is_required and not body.strip():
        return document_type()
    if not body:
        raise BadRequest(
            f"the body is empty, but must be a JSON object. {format_expected_fields(document_type)}"
        )
    document = parse_document(headers, body, document_type)
    if get_body_media_type(headers) != MSGPACK:
        try:
            reject_repeated_fields(body)
        except RepeatedFieldError as error:
            raise BadRequest(f"the body is invalid: {error}") from None
    return document


def get_content_length(headers: Mapping[str, str]) -> int | None:
    """Return the Content-Length, which the HTTP parser has already validated, or None if it is absent."""
    digits = headers.get("Content-Length")

    # The header may have any number of leading zeros, and int() rejects strings with thousands of digits.
    return None if digits is None else int(digits.lstrip("0") or "0")


def reject_compressed_body(headers: MultiMapping[str]) -> None:
    """Raise ``UnsupportedMediaType`` for a compressed body.

    The encoding isn't stored with a value, so a read would return the compressed bytes as if they were the
    content (RFC 9110 section 8.4).
    """
    for name, allowed_coding in (("Content-Encoding", "identity"), ("Transfer-Encoding", "chunked")):
        if name not in headers:
            continue
        for coding in ",".join(headers.getall(name)).split(","):
            if coding.strip().lower() not in ("", allowed_coding):
                raise UnsupportedMediaType(
                    f"{name} {coding.strip()[:40]!r} isn't supported: send the body uncompressed. To store "
                    "compressed bytes, leave this header out, and name their format in Content-Type, like "
                    "application/gzip",
                    headers={"Accept-Encoding": "identity"},
                )
