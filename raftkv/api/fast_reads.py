"""Simple reads that arrive in the same iteration of the event loop are answered together.

They wait for the same barrier (see ``barrier``), and have common header lines, which are created
once.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from time import perf_counter

from raftkv.api.http.budget import SMALL_BYTES
from raftkv.api.http.connection import Connection
from raftkv.api.http.logins import user_headers
from raftkv.api.http.response import (
    KEY_ROUTE,
    Response,
    Traffic,
    content_lines,
    item_lines,
    no_such_key,
    path_of,
    value_head,
)
from raftkv.database import Database, Freshness
from raftkv.database.sharding.sharding import Forwarded
from raftkv.errors import ShardMoved

METHOD = "GET"

_Reads = list[tuple[Connection, Database, bytes, str | None]]


class FastReads:
    """The reads of one consistency level."""

    def __init__(
        self,
        database: Database,
        traffic: Traffic,
        *,
        barrier: Callable[[], Awaitable[None]] | None,
        freshness: Callable[[], Freshness],
        forward: Callable[[ShardMoved, Forwarded, bytes, float, Callable[[Response], None]], None],
    ) -> None:
        """``barrier``: what they wait for; None: only for each other, since alternating between reading
        requests and writing responses takes a third longer (docs/operations/performance.md). ``freshness``:
        of a response that is created now. ``forward``: see ``FastPath.forward``.
        """
        self._database = database
        self._traffic = traffic
        self._barrier = barrier
        self._freshness = freshness
        self._forward = forward
        self._arrived: _Reads = []
        self._began_s = 0.0

    def add(self, connection: Connection, database: Database, key: bytes, authorization: str | None) -> None:
        """Respond to ``connection`` with the value of ``key``. ``database``: of the user with the header
        ``authorization``.
        """
        if not self._arrived:
            self._began_s = perf_counter()
            asyncio.get_running_loop().call_soon(self._start)
        self._arrived.append((connection, database, key, authorization))

    def _start(self) -> None:
        # NB: a barrier doesn't cover writes that are acknowledged after it was requested: all reads that wait
        # for it must have arrived before.
        reads, began_s, self._arrived = self._arrived, self._began_s, []
        if self._barrier is None:
            self._answer(reads, began_s)
            return
        try:
            barrier = asyncio.ensure_future(self._barrier())
        except Exception as error:
            self._fail(reads, began_s, error)
        else:
            barrier.add_done_callback(lambda barrier: self._answer(reads, began_s, barrier))

    def _answer(self, reads: _Reads, began_s: float, barrier: asyncio.Future[None] | None = None) -> None:
        traffic = self._traffic
        try:
            if barrier is not None:
                barrier.result()
        except Exception as error:
            self._fail(reads, began_s, error)
            return
        freshness = self._freshness()
        service, revision = self._database.service, self._database.revision
        head = value_head(service, revision, freshness)
        for connection, database, key, authorization in reads:
            try:
                item = database.item(key)
                if item is None:
                    raise no_such_key(service, revision, freshness)
                if len(item.value) > SMALL_BYTES:  # earlier reads may have used up the memory
                    connection.clients.budget.check()
                response = Response(f"{content_lines(item.content_type)}{head}{item_lines(item)}", item.value)
            except ShardMoved as moved:  # meanwhile
                path = f"{path_of(key)}?consistency={freshness.level}"
                answer = partial(traffic.answer, connection, method=METHOD, key=key, database=database)
                headers = user_headers(connection, authorization)
                request = Forwarded(METHOD, path, headers, b"", is_repeatable=True)
                self._forward(moved, request, key, began_s, answer)
                continue
            except Exception as error:
                response = traffic.failed(error, METHOD, path_of(key))
            traffic.answer(connection, response, METHOD, key, database)
        traffic.timed(METHOD, KEY_ROUTE, began_s, len(reads))

    def _fail(self, reads: _Reads, began_s: float, error: Exception) -> None:
        """Call it in the ``except`` block."""
        traffic = self._traffic
        for connection, database, key, _ in reads:
            traffic.answer(connection, traffic.failed(error, METHOD, path_of(key)), METHOD, key, database)
        traffic.timed(METHOD, KEY_ROUTE, began_s, len(reads))
