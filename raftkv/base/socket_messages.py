"""The messages of the WebSocket at ``/v1/socket``, which carries REST requests as calls (decision 130).

All messages are binary, in msgpack. The node begins with a ``ServerHello``. Each message of the client is a list of
calls. A number in that list cancels the call with that number, as closing its connection cancels a request.
Each further message of the node is a list of answers, in any order. Every call gets exactly one answer.
"""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta, Struct

SOCKET_PATH = "/v1/socket"

MAX_MESSAGE_BYTES = 64 << 10
"""A client's message must be smaller than this."""

STATUS_USE_REST = 0
"""The status of a call that the node hasn't executed, because it must be sent as a request."""

STATUS_CANCELLED = 499
"""The status of a call whose wait was cancelled."""

# These are the values that HTTP carries unchanged. A call's headers may be forwarded to another group.
_HeaderValue = Annotated[str, Meta(pattern=r"\A(?! )[ -~]*(?<! )\Z", max_length=16 << 10)]


class ServerHello(Struct):
    """The node's first message. At most ``max_calls`` calls of this socket may be without an answer.

    A message may list twice as many calls and numbers.
    """

    max_calls: Annotated[int, Meta(ge=1)]


class CallRequest(Struct, array_like=True, gc=False):
    """A request. ``target`` is its percent-encoded path and query.

    Its credentials are those of the request that has opened the socket.
    """

    number: int
    method: Literal["GET", "PUT", "POST", "DELETE"]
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
