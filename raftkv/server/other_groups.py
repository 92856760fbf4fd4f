"""Connections to the nodes of other groups, for the movers of shards and for requests that are forwarded.

A node identifies itself with its certificate, and with its root token if it has one.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any

import msgpack

from raftkv.api.logins import ACTING_USER
from raftkv.client.caller import Caller
from raftkv.client.connections import Connections, Response, too_many_connections
from raftkv.client.credentials import Credentials
from raftkv.client.endpoints import Endpoints
from raftkv.client.errors import Unreachable
from raftkv.client.http1 import NoReply, NotSent
from raftkv.client.requests import Request
from raftkv.client.tls import CurrentContext, TlsSettings
from raftkv.database.groups import GroupApi
from raftkv.database.sharding import Answer, Forwarded
from raftkv.errors import NoQuorum, Outcome, TimedOut
from raftkv.kv.owners import GroupIdentity

CALLS_PATH = "/v1/shards/calls"
_MSGPACK = {"Content-Type": "application/msgpack", "Accept": "application/msgpack"}
_LATE_S = 0.5  # a node that can't do it says so at the deadline
_STALL_S = 60.0  # without a byte of the response; watches report their progress every 15 s


class HttpGroups:
    """``database.sharding.OtherGroups``."""

    def __init__(
        self, tls: CurrentContext | None, root_tokens: Callable[[], Sequence[str]], max_connections: int
    ) -> None:
        """``tls``: has this node's certificate, if any. ``max_connections``: to all groups together."""
        self._has_certificate = tls is not None
        self._credentials = Credentials(root_tokens)
        settings = tls or TlsSettings()
        # Calls that move shards have their own. Streams stay open, so they get only a part of the rest.
        self._max_streams = max_connections // 2
        self._streams: set[object] = set()
        self._for_calls = Connections(settings, limit=max_connections // 4)
        self._connections = Connections(settings, limit=max_connections - max_connections // 4)
        self._groups: dict[tuple[str, ...], _HttpGroup] = {}

    def connect(self, urls: Sequence[str], identity: GroupIdentity | None) -> GroupApi:
        cluster_id = "" if identity is None else identity.incarnation
        known = self._groups.get((cluster_id, *urls))
        if known is None:
            caller = Caller(
                Endpoints(urls),
                5,
                learn=False,
                idempotent=False,
                credentials=self._credentials,
                connections=self._for_calls,
            )
            known = self._groups[cluster_id, *urls] = _HttpGroup(caller)
        known.caller.cluster.id = cluster_id  # NB: without one, it may have learned that of a former cluster
        return known

    async def send(self, url: str, request: Forwarded, deadline: float) -> Answer:
        headers = dict(request.headers)
        if request.user and (self._has_certificate or self._credentials.headers()):
            headers |= {ACTING_USER: request.user, **self._credentials.headers()}
        elif self._has_certificate:  # NB: without this header, it would be an administrator's
            headers[ACTING_USER] = ""
        is_repeatable = request.method in ("GET", "HEAD") or "Idempotency-Key" in headers
        sent = Request(
            request.method, request.path, headers=headers, body=request.body, repeatable=is_repeatable
        )
        left_s = max(0.001, deadline - asyncio.get_running_loop().time())
        try:
            head_s = left_s + _LATE_S
            response = await self._connections.open(sent, url, head_s=head_s, stall_s=_STALL_S)
        except NotSent as error:
            raise NoQuorum(f"{url}: {error}") from None
        except NoReply as error:
            raise TimedOut(f"{url}: {error}", outcome=Outcome.UNKNOWN) from None
        is_stream = request.method == "GET" and "transfer-encoding" in response.headers
        return Answer(*(self._counted(response) if is_stream else response))

    def _counted(self, stream: Response) -> Response:
        """Raises ``Overloaded`` if there are too many streams."""
        if len(self._streams) >= self._max_streams:
            stream.close()
            raise too_many_connections()
        self._streams.add(stream.pieces)

        def close() -> None:
            self._streams.discard(stream.pieces)
            stream.close()

        return stream._replace(close=close)

    async def close(self) -> None:
        for group in self._groups.values():
            await group.caller.close()
        await self._connections.close()


class _HttpGroup:
    """``database.groups.GroupApi``."""

    def __init__(self, caller: Caller) -> None:
        self.caller = caller

    async def call(self, method: str, *arguments: Any, deadline: float) -> Any:
        body = bytes(msgpack.packb((method, *arguments)))
        # Steps of moves may come twice, but a client's batch may have no idempotency key.
        is_repeatable = method != "batch"
        request = Request("POST", CALLS_PATH, headers=_MSGPACK, body=body, repeatable=is_repeatable)
        left_s = max(0.001, deadline - asyncio.get_running_loop().time())
        try:
            reply = await self.caller.call(request, left_s)
        except Unreachable as error:
            raise NoQuorum(error.detail, outcome=error.outcome) from None
        return msgpack.unpackb(reply.body, strict_map_key=False)
