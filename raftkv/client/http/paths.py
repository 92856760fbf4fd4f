"""Gets a request to its key or name if a proxy might change its path.

Such a request is sent in its named form (``base.named_paths``). A node of 0.1.0 rejects that form. It gets
the ordinary path instead, but only after a harmless request has shown that this path arrives unchanged.

Nothing is remembered about an endpoint, because a load balancer may have old and new nodes behind it.
"""

from __future__ import annotations

import re
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import closing
from http import HTTPStatus
from typing import Protocol, TypeVar
from urllib.parse import unquote_to_bytes

from raftkv.base.named_paths import API, NAMED, named_target, segments_of
from raftkv.client.encoding import json_object
from raftkv.client.http.transport import NoReply, NotSent, Response
from raftkv.client.requests import Request

T = TypeVar("T")

# No node has routes below this path, so it responds with the path that it has received.
_CHECK = "/v1/path-check/"
_UNKNOWN_PATH = re.compile(r"unknown path (\S*)\. ")


class PathChanged(NotSent):
    """The node needs the key or name in the path, and a proxy would change that path."""


class Send(Protocol):
    """Sends a request to one endpoint, and returns the result of ``take`` for the response."""

    async def __call__(self, request: Request, take: Callable[[Response], Awaitable[T]]) -> T: ...


async def send_by_name(request: Request, send: Send, take: Callable[[Response], Awaitable[T]]) -> T:
    """Like ``send``, for a path that isn't stable. Raises ``NotSent`` or ``NoReply``."""
    named = request._replace(path=named_target(request.path))

    async def take_unless_rejected(response: Response) -> list[T]:
        if response.status != HTTPStatus.NOT_FOUND:
            return [await take(response)]
        with closing(response):
            body = await response.read()

        # The response to a HEAD request doesn't say what is missing.
        if request.method == "HEAD":
            unknown = await send(named._replace(method="GET"), _read_unknown_path)
        else:
            unknown = _unknown_path(body)
        if unknown.startswith(NAMED):
            return []
        return [await take(response._replace(pieces=_once(body), close=lambda: None))]

    if taken := await send(named, take_unless_rejected):
        return taken[0]
    await _check_path(request, send)
    return await send(request, take)


async def _check_path(request: Request, send: Send) -> None:
    """Raises ``NotSent`` unless the request's path reaches the node with its meaning."""
    path = request.path.partition("?")[0]

    # If a proxy turns this into the path of a route, that rejects the unknown parameter.
    check = request._replace(
        method="GET", path=_CHECK + path.removeprefix(API), query=(("check", "path"),), body=None
    )
    try:
        arrived = await send(check, _read_unknown_path)
    except NoReply as error:
        raise NotSent(str(error)) from None
    if not arrived.startswith(_CHECK) or _meaning(API + arrived.removeprefix(_CHECK)) != _meaning(path):
        raise PathChanged(
            f"the request wasn't made, because a proxy may change its path {path}. Upgrade the node, or "
            "let the proxy pass on paths and queries as they are"
        )


def _meaning(path: str) -> list[bytes]:
    return [unquote_to_bytes(segment) for segment in segments_of(path)]


async def _read_unknown_path(response: Response) -> str:
    with closing(response):
        return _unknown_path(await response.read()) if response.status == HTTPStatus.NOT_FOUND else ""


def _unknown_path(body: bytes) -> str:
    """Returns the path that a node's error calls unknown, or "" for any other body."""
    found = _UNKNOWN_PATH.match(str((json_object(body) or {}).get("detail")))
    return found[1] if found else ""


async def _once(body: bytes) -> AsyncGenerator[bytes]:
    yield body
