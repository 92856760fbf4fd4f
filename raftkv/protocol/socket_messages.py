"""The WebSocket protocol at ``/v1/socket``, which multiplexes REST requests as *calls*.

All messages are binary msgpack:

- The node first sends a ``ServerHello``.
- Each client message is a list of ``CallRequest`` items and integers. An integer cancels the call with that
  number, just as closing the connection cancels an HTTP request.
- Each later node message is a list of ``CallResponse`` items, in any order. Every call gets exactly one
  response.
"""

from typing import Annotated, Literal

from msgspec import Meta, Struct

SOCKET_PATH = "/v1/socket"

MAX_MESSAGE_BYTES = 64 << 10
"""A client's message must be smaller than this."""

STATUS_USE_REST = 0
"""The status of a call that wasn't executed, because it must be sent as a regular HTTP request."""

STATUS_CANCELLED = 499
"""The status of a call that was cancelled while waiting."""

# Printable ASCII without leading or trailing spaces. HTTP carries such values unchanged, which matters
# because a sharded store may forward a call over HTTP.
_HeaderValue = Annotated[str, Meta(pattern=r"\A(?! )[ -~]*(?<! )\Z", max_length=16 << 10)]


class ServerHello(Struct):
    """The node's first message. ``max_calls`` limits the calls in flight on this socket.

    One client message may contain twice that many calls and cancellations.
    """

    max_calls: Annotated[int, Meta(ge=1)]


class CallRequest(Struct, array_like=True, gc=False):
    """A REST request. ``target`` is its percent-encoded path and query.

    The call uses the credentials of the request that opened the socket.
    """

    # Chosen by the client, to match the response to the call.
    number: int
    method: Literal["GET", "PUT", "POST", "DELETE"]
    # Printable ASCII, except for spaces and "#".
    target: Annotated[str, Meta(pattern=r'\A/[!-"$-~]*\Z', max_length=32 << 10)]
    headers: dict[Literal["Accept", "Content-Type", "Idempotency-Key"], _HeaderValue]
    body: bytes


class CallResponse(Struct, array_like=True, gc=False):
    """The response to the call with this ``number``. ``headers`` have lower-case names.

    With ``connection: close``, the node is stopping, and the client should send no further calls.
    """

    number: int
    status: int
    headers: dict[str, str] = {}
    body: bytes = b""
