"""Limits each WebSocket to the methods that its client can also send over HTTP.

A proxy that filters by method only sees a socket's handshake, which is a GET. So a new socket only carries
GET calls, and each other method is unlocked like this:

1. The node declines a call with ``STATUS_USE_REST``, and includes the socket's id.
2. The client resends the call over HTTP, with that id.
3. If that request reaches this node, the socket carries its method from then on.

A ticket that all nodes accept would need a shared secret, which an open cluster lacks.
"""

import secrets
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager

from raftkv.protocol.packed_headers import SOCKET_ID_HEADER

# A load balancer may never send a client's writes to its socket's node, and each miss costs a connection. So
# after this many declined calls with one method, only one in this many gets the id. It is a prime, so that
# those calls don't keep in step with a round-robin balancer.
_UNLOCK_ATTEMPTS = 31


class SocketMethods:
    """The methods that one socket may carry."""

    def __init__(self) -> None:
        # Random, so that a request that is meant for one socket can't unlock another, on any node.
        self.socket_id = secrets.token_hex(16)
        self.unlocked = {"GET"}
        self._declined_counts: Counter[str] = Counter()

    def decline_call(self, method: str) -> dict[str, str]:
        """Count a call whose method is still locked, and return the headers of its response."""
        self._declined_counts[method] += 1
        count = self._declined_counts[method]
        if count < _UNLOCK_ATTEMPTS or count % _UNLOCK_ATTEMPTS == 0:
            return {SOCKET_ID_HEADER: self.socket_id}
        return {}


class SocketMethodRegistry:
    """The ``SocketMethods`` of all open sockets on one port."""

    def __init__(self) -> None:
        self._by_socket_id: dict[str, SocketMethods] = {}

    @contextmanager
    def register(self, methods: SocketMethods) -> Iterator[None]:
        self._by_socket_id[methods.socket_id] = methods
        try:
            yield
        finally:
            del self._by_socket_id[methods.socket_id]

    def unlock(self, socket_id: str, method: str) -> bool:
        """Let a socket carry ``method``. Return False if this port has no such socket."""
        methods = self._by_socket_id.get(socket_id)
        if methods is not None:
            methods.unlocked.add(method)
        return methods is not None
