"""REST handler for the WebSocket handshake (``GET /v1/socket``).

The API calls that a client then sends over the socket are handled by ``api/http/call_socket.py``.
"""

from aiohttp import web

from raftkv.api.http.exchange import is_websocket_handshake
from raftkv.api.http.origin_check import is_cross_site
from raftkv.api.http.request import Request
from raftkv.api.http.response import AnyResponse
from raftkv.api.http.routes import ResponseSpec, RouteTable
from raftkv.errors import BadRequest, CrossSite
from raftkv.protocol.socket_messages import MAX_MESSAGE_BYTES, SOCKET_PATH

routes = RouteTable("nodes", served_by="own_cluster")

# How long to wait for the client to acknowledge that the socket is closed.
_CLOSE_TIMEOUT_S = 1.0

# Disables aiohttp's write backpressure. Data that the client hasn't read counts against the node's memory
# limit for requests and responses (``--max-buffer-bytes``) instead.
_UNLIMITED_WRITE_BUFFER_BYTES = 1 << 62


@routes.add(f"GET {SOCKET_PATH}", returns=ResponseSpec("The connection is a WebSocket now", {}, status=101))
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
        timeout=_CLOSE_TIMEOUT_S,
        autoping=False,
        compress=False,
        max_msg_size=MAX_MESSAGE_BYTES,
        writer_limit=_UNLIMITED_WRITE_BUFFER_BYTES,
    )

    # Reject subprotocols here, because aiohttp logs unknown ones, and some clients put their token in them.
    has_subprotocol = "Sec-WebSocket-Protocol" in request.headers
    if has_subprotocol or request.is_forwarded or not is_websocket_handshake(request.http, socket):
        raise BadRequest(
            f"{SOCKET_PATH} needs a WebSocket handshake (RFC 6455), without a subprotocol. A proxy must "
            "forward the headers Upgrade and Connection"
        )
    return socket
