"""The fast path: a simple GET or PUT of a key, without conditions; or a simple call of etcd's API.

Most requests of a busy client are like this. They are answered without a task, by a callback of the future
that they wait for. Requests with any unusual header or parameter take the general path (``kv.py``), and so do
requests whose body hasn't arrived completely, or that would be rejected.

Clients send the same headers with each request. So parsed headers are remembered, and not parsed again.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from time import perf_counter
from typing import TYPE_CHECKING, Any, NamedTuple

from aiohttp import HttpVersion11

from raftkv.api.fast_reads import FastReads
from raftkv.api.http.budget import ByteBudget
from raftkv.api.http.connection import HEAD_END, Connection, length_of
from raftkv.api.http.forwarding import Forwarding
from raftkv.api.http.limits import ApiLimits
from raftkv.api.http.logins import HEADER as AUTHORIZATION
from raftkv.api.http.logins import Logins, count, user_headers
from raftkv.api.http.origin_check import Guard
from raftkv.api.http.parameters import IDEMPOTENCY_KEY
from raftkv.api.http.request import timeout_s
from raftkv.api.http.response import KEY_PATH, KEY_ROUTE, Response, Traffic, lines_of, path_of, put_response
from raftkv.api.rest.kv import content_type_of, envelope_form, shows_pages
from raftkv.base.cluster_id import CERTIFIED, FORWARDED, HEADER, RECEIVER, SENDER
from raftkv.database import Database, Freshness
from raftkv.database.authorized import UserDatabase
from raftkv.database.consistency import CURRENT
from raftkv.database.sharding.sharding import Forwarded
from raftkv.errors import RaftkvError, ShardMoved
from raftkv.kv.store.ring import shard_of

if TYPE_CHECKING:
    from raftkv.etcd.api.gateway import Gateway

# NB: ``++`` doesn't backtrack, which could take long: a key may be as long as the received data.
_TARGET = KEY_PATH.encode() + rb"([A-Za-z0-9._~!$&'()*+,;=:@/-]++)(?:\?consistency=(lease|stale))?"
_PATH = re.compile(_TARGET)
_REQUEST_LINE = re.compile(rb"(GET|PUT) " + _TARGET + rb" HTTP/1\.1(?=\r\n)")
_ETCD_LINE = re.compile(rb"(POST) (/v3/[a-z/]++) HTTP/1\.1(?=\r\n)")
_UNUSUAL = (  # headers that change how a request is handled
    "If-Match",
    "If-None-Match",
    "Expect",
    "Content-Encoding",
    "Content-Range",
    "Grpc-Metadata-Hasleader",
    "Origin",
    "Sec-Fetch-Site",
    IDEMPOTENCY_KEY.name,
    *(CERTIFIED, FORWARDED, RECEIVER, SENDER),
)
_MAX_BODY_BYTES = 128 << 10  # larger bodies seldom arrive in one piece, and aiohttp may pause reading them
_MAX_CALL_BYTES = 32 << 10  # of etcd's API. NB: they don't count towards the byte budget while they wait
_MAX_HEADS = 8_192  # remembered, of all clients together: each access token makes another one
_MAX_LINES_BYTES = 512  # of each


class _Head(NamedTuple):
    """A simple request without its path."""

    method: str
    body_bytes: int
    content_type: str | None = None  # of a value
    authorization: str | None = None  # the header
    database: UserDatabase | None = None  # of the user that it belongs to


class FastPath:
    """Answers the simple requests of a node."""

    def __init__(
        self,
        database: Database,
        limits: ApiLimits,
        *,
        guard: Guard,
        logins: Logins,
        traffic: Traffic,
        budget: ByteBudget,
        forwarding: Forwarding,
    ) -> None:
        self.database = database
        self.service = service = database.service
        self.traffic = traffic
        self._accounts = database.accounts
        self._guard = guard
        self._logins = logins
        self.common_lines = lines_of({HEADER: service.cluster_id})
        self.timeout_s = timeout_s(limits)
        self.time = asyncio.get_running_loop().time
        self._budget = budget
        self._max_key_bytes = limits.max_key_bytes
        self._max_body_bytes = min(_MAX_BODY_BYTES, limits.max_value_bytes)
        self._sharding = database.sharding
        self._forwarding = forwarding
        self.gateway: Gateway | None = None  # once it is loaded
        self._heads: dict[bytes, _Head] = {}  # by the method and all lines after the first
        self._known_s = float("-inf")  # when the accounts were last known for a write
        self._reads = self._make_reads()

    def _make_reads(self) -> dict[bytes | None, FastReads]:
        """By consistency level. None: the default."""
        service, database, traffic = self.service, self.database, self.traffic

        linearizable = FastReads(
            database,
            traffic,
            barrier=lambda: service.barrier(self.deadline()),
            freshness=lambda: CURRENT,
            forward=self.forward,
        )
        leased = FastReads(
            database,
            traffic,
            barrier=lambda: service.barrier(self.deadline(), by_lease=True),
            freshness=lambda: Freshness("lease", None),
            forward=self.forward,
        )
        stale = FastReads(
            database,
            traffic,
            barrier=None,
            freshness=lambda: Freshness("stale", service.staleness_ms()),
            forward=self.forward,
        )
        return {None: linearizable, b"lease": leased, b"stale": stale}

    def deadline(self) -> float:
        """The deadline of a request that arrives now."""
        return self.time() + self.timeout_s

    def forward(
        self,
        moved: ShardMoved,
        request: Forwarded,
        key: bytes,
        began_s: float,
        answer: Callable[[Response], None],
    ) -> None:
        """See ``Forwarding.answer_later``. ``began_s``: when the request arrived, by ``perf_counter``."""
        self._forwarding.answer_later(
            moved, request, key, self.deadline() - (perf_counter() - began_s), answer
        )

    def take(self, connection: Connection, message: Any, payload: Any, whole: bytes | None) -> bool:
        """Handle a parsed request, and call ``connection.answer`` later. Returns False if it needs the
        general path. ``whole``: its bytes; None if other requests arrived with it.
        """
        if message.method == "POST":
            return self._take_call(connection, message, payload, whole)
        target = _PATH.fullmatch(message.path.encode("utf-8", "surrogateescape"))
        if target is None or not payload.is_eof():
            return False
        head = self._head_of(message)
        if head is None:
            return False
        key, level = target.groups()
        if not self._admits(head, key, level):
            return False
        database = self.database if self._accounts.is_open else self._database_for(head, connection)
        if database is None:
            return False
        if whole is not None:  # NB: clients without credentials mustn't displace the heads of others
            self._remember(whole, head)
        self._begin(connection, head, key, level, payload.read_nowait(), database=database)
        return True

    def take_unparsed(self, connection: Connection, data: bytes) -> bool:
        """Like ``take``, for ``data`` that begins with a request. Returns False if it must be parsed."""
        line = _REQUEST_LINE.match(data)
        if line is None:
            return self._take_unparsed_call(connection, data)
        method, key, level = line.groups()
        lines_at = line.end()
        body_at = data.find(HEAD_END, lines_at) + len(HEAD_END)
        head = self._heads.get(method + data[lines_at:body_at])
        if head is None or len(data) != body_at + head.body_bytes or not self._admits(head, key, level):
            return False
        database = self.database if self._accounts.is_open else self._database_for(head, connection)
        if database is None:
            return False
        self._begin(connection, head, key, level, data[body_at:], database=database)
        return True

    def _take_call(self, connection: Connection, message: Any, payload: Any, whole: bytes | None) -> bool:
        gateway, path = self.gateway, message.path.encode("utf-8", "surrogateescape")
        if gateway is None or path not in gateway.simple or not payload.is_eof():
            return False
        if (head := self._head_of(message)) is None:
            return False
        if whole is not None and (
            self._accounts.is_open or self._logins.knows_etcd_token(head.authorization or "")
        ):
            self._remember(whole, head)
        gateway.take(connection, path, head.authorization or "", payload.read_nowait())
        return True

    def _take_unparsed_call(self, connection: Connection, data: bytes) -> bool:
        gateway = self.gateway
        if gateway is None or (line := _ETCD_LINE.match(data)) is None or line[2] not in gateway.simple:
            return False
        body_at = data.find(HEAD_END, line.end()) + len(HEAD_END)
        head = self._heads.get(line[1] + data[line.end() : body_at])
        if head is None or len(data) != body_at + head.body_bytes:
            return False
        gateway.take(connection, line[2], head.authorization or "", data[body_at:])
        return True

    def _head_of(self, message: Any) -> _Head | None:
        """None if the request needs the general path."""
        if message.should_close or message.version != HttpVersion11 or message.chunked:
            return None
        headers = message.headers
        if any(header in headers for header in _UNUSUAL):
            return None
        size = length_of(headers)
        user = headers.get(AUTHORIZATION), self._logins.known(headers)
        try:
            self._guard.check(message)
            if message.method == "GET":
                is_raw = envelope_form(headers) is None and not shows_pages(headers)
                return _Head("GET", size or 0, None, *user) if is_raw else None
            if message.method == "PUT" and size is not None:
                return _Head("PUT", size, content_type_of(headers), *user)
            if message.method == "POST" and size is not None and size <= _MAX_CALL_BYTES:
                return _Head("POST", size, None, headers.get(AUTHORIZATION))
        except RaftkvError:  # the general path reports it
            pass
        return None

    def _remember(self, data: bytes, head: _Head) -> None:
        """``data`` is a complete request, which was parsed to ``head``."""
        line = _REQUEST_LINE.match(data) or _ETCD_LINE.match(data)
        if line is None:
            return
        lines = data[line.end() : len(data) - head.body_bytes]
        if len(lines) <= _MAX_LINES_BYTES:
            if len(self._heads) >= _MAX_HEADS:
                self._heads.clear()
            self._heads[line[1] + lines] = head

    def _database_for(self, head: _Head, connection: Connection) -> Database | None:
        """The database as the user may use it. None: the general path must check the credentials.

        NB: this counts the request, so the fast path must take it afterwards.
        """
        if not self._accounts.required:
            return self.database if self._accounts.settles() else None
        is_write, now_s = head.method == "PUT", self.time()
        # uvloop's time stands still while it handles what has arrived together, so one check is enough.
        if not is_write or now_s != self._known_s:
            if not self._accounts.are_known(for_write=is_write):
                return None
            self._known_s = now_s if is_write else self._known_s
        found = head.database
        try:
            if head.authorization is None:
                found = self._logins.of_certificate(connection.transport)
            if found is None:
                return None
            _ = found.session.access  # raises ``Unauthenticated``
            if found.session.usage is not None:
                count(found.session.usage, connection)
        except RaftkvError:  # the general path reports it
            return None
        return found

    def _admits(self, head: _Head, key: bytes, level: bytes | None) -> bool:
        """Whether the request can be handled here now."""
        if len(key) > self._max_key_bytes or self.traffic.is_draining or self._budget.is_used_up:
            return False
        shards = self._sharding.shards
        if shards is not None and not shards.serving[shard_of(key)]:
            return False
        if head.method == "GET":
            return level != b"stale" or self.service.staleness_ms() is not None
        return head.body_bytes <= self._max_body_bytes and level is None

    def _begin(
        self,
        connection: Connection,
        head: _Head,
        key: bytes,
        level: bytes | None,
        body: bytes,
        *,
        database: Database,
    ) -> None:
        self.traffic.begun += 1
        if head.method == "PUT":
            _Write(self, connection, database, key).begin(body, head)
        else:
            self._reads[level].add(connection, database, key, head.authorization)


class _Write:
    """A PUT in progress."""

    __slots__ = ("_began_s", "_connection", "_database", "_fast_path", "_head", "_key", "_value")

    def __init__(self, fast_path: FastPath, connection: Connection, database: Database, key: bytes) -> None:
        self._fast_path = fast_path
        self._connection = connection
        self._database = database
        self._key = key
        self._began_s = perf_counter()

    def begin(self, value: bytes, head: _Head) -> None:
        fast_path, self._value, self._head = self._fast_path, value, head
        try:
            result = self._database.put(
                self._key, value, deadline=fast_path.deadline(), content_type=head.content_type
            )
            if not isinstance(result, asyncio.Future):  # NB: rare, and ensure_future is slow to find out
                result = asyncio.ensure_future(result)
        except Exception as error:
            self._answer(self._failed(error))
        else:
            result.add_done_callback(self._done)

    def _done(self, result: asyncio.Future[Any]) -> None:
        try:
            response = put_response(self._fast_path.service, {"key": self._key.decode()}, result.result())
        except ShardMoved as moved:  # meanwhile
            content_type = self._head.content_type
            headers = user_headers(self._connection, self._head.authorization)
            headers |= {} if content_type is None else {"Content-Type": content_type}
            request = Forwarded("PUT", path_of(self._key), headers, self._value)
            self._fast_path.forward(moved, request, self._key, self._began_s, self._answer)
            return
        except Exception as error:
            response = self._failed(error)
        self._answer(response)

    def _failed(self, error: Exception) -> Response:
        return self._fast_path.traffic.failed(error, "PUT", path_of(self._key))

    def _answer(self, response: Response) -> None:
        traffic = self._fast_path.traffic
        traffic.answer(self._connection, response, "PUT", self._key, self._database)
        traffic.timed("PUT", KEY_ROUTE, self._began_s)
