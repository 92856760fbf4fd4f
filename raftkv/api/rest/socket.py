"""``GET /v1/socket``: opens a WebSocket that carries calls (``http/call_socket.py``)."""

from __future__ import annotations

from aiohttp import web

from raftkv.api.http.exchange import is_handshake
from raftkv.api.http.origin_check import is_cross_site
from raftkv.api.http.request import Request
from raftkv.api.http.response import AnyResponse
from raftkv.api.http.routes import Returns, Routes
from raftkv.base.socket_messages import MAX_MESSAGE_BYTES, PATH
from raftkv.errors import BadRequest, CrossSite

routes = Routes("nodes", served_by="own_cluster")

# The node waits this long for a client to confirm that a socket is closed.
_CLOSING_S = 1.0

# Sending never waits: the byte budget counts what the client hasn't read.
_NO_LIMIT = 1 << 62


@routes.add(f"GET {PATH}", returns=Returns("The connection is a WebSocket now", {}, status=101))
async def open_socket(request: Request) -> AnyResponse:
    """Open a WebSocket that carries requests for keys, transactions, leases and locks.

    The Python clients use it, because it is faster. It offers nothing that ordinary requests don't.
    """
    if not request.limits.websocket:
        raise BadRequest(
            "this node accepts no calls over a WebSocket (--no-websocket): send ordinary requests"
        )

    # Browsers add the user's cookies, password and certificate to a handshake, whatever CORS allows.
    if is_cross_site(request.headers, request.http.host):
        raise CrossSite("web pages of other sites can't open a WebSocket here: send ordinary requests")
    socket = web.WebSocketResponse(
        timeout=_CLOSING_S,
        autoping=False,
        compress=False,
        max_msg_size=MAX_MESSAGE_BYTES,
        writer_limit=_NO_LIMIT,
    )

    # aiohttp would log an unknown subprotocol, in which some clients send their token.
    has_subprotocol = "Sec-WebSocket-Protocol" in request.headers
    if has_subprotocol or request.is_forwarded or not is_handshake(request.http, socket):
        raise BadRequest(
            f"{PATH} needs the handshake of a WebSocket (RFC 6455), without a subprotocol. A proxy must pass "
            "on the headers Upgrade and Connection"
        )
    return socket
