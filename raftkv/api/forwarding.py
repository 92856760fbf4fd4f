"""Requests about keys that another group has. Any node accepts them, and forwards them to a node of that
group.

A request is checked, and its user is authenticated, before it is forwarded; the other node knows both. Its
response is returned as it is, streams included. A request isn't forwarded twice.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from http import HTTPStatus
from typing import cast

from aiohttp import web

from raftkv.api.budget import SMALL_BYTES
from raftkv.api.connection import Connection
from raftkv.api.guard import is_of_page
from raftkv.api.parameters import ELECTION_NAME, IDEMPOTENCY_KEY, KEY, LEASE_ID, LOCK_NAME, SERVICE_NAME
from raftkv.api.request import Request
from raftkv.api.response import EXTRA_HEADERS, MOVED, Response, Traffic
from raftkv.database import Database
from raftkv.database.sharding import Answer, Forwarded
from raftkv.errors import NoQuorum, Outcome, Overloaded, RaftkvError, ShardMoved, WrongCluster
from raftkv.known_cluster import FORWARDED, HEADER, REFUSED
from raftkv.kv.owners import Group
from raftkv.kv.ring import shard_of

_NAMES = (KEY, LOCK_NAME, ELECTION_NAME, SERVICE_NAME)
_HOME = frozenset({"accounts", "groups"})  # what the home cluster manages, by tag
_PAUSE_S = 0.005  # while a shard is served by no group; doubled each time
_MAX_PAUSE_S = 0.08
_OF_ONE_HOP = frozenset({"connection", "keep-alive", "content-length", "transfer-encoding", "raftkv-cluster"})
# Request headers that are for one connection, too, or that this node has checked.
_NOT_SENT = _OF_ONE_HOP | {"host", "expect", "upgrade", "te", "trailer", "origin", "raftkv-user"}
_NOT_RETURNED = _OF_ONE_HOP | {"date", "access-control-allow-origin", "access-control-expose-headers"}


class Forwarding:
    def __init__(self, database: Database, traffic: Traffic, timeout_s: float) -> None:
        """``timeout_s``: of simple requests."""
        self._sharding = database.sharding
        self._others = database.other_groups
        self._cluster_id = database.service.cluster_id
        self._traffic = traffic
        self._timeout_s = timeout_s
        self._tasks: set[asyncio.Task[None]] = set()
        self._preferred: dict[str, str] = {}  # the node that answered last, by group

    async def handle(self, request: Request) -> web.StreamResponse:
        """Call the request's handler, or have a node of another group do it."""
        sharding, route = self._sharding, request.route
        is_forwarded = FORWARDED in request.headers
        if (route.group.tag in _HOME or self._is_old_lease(request)) and not (
            sharding.is_home or is_forwarded
        ):
            return await self._at_home(request)
        shard = self._shard_of(request)
        if request.answer_by > request.deadline:
            request.identify()  # a place in a queue moves along with its shard, and is found again by this
        pause_s = _PAUSE_S
        while True:
            try:
                sharding.require(shard)
                return await route.handler(request)
            except ShardMoved as error:
                moved = error
            if is_forwarded or self._others is None:
                raise moved
            if moved.shard is not None:
                answer = await self._ask_owner(await _forwarded(request), moved.shard, request.answer_by)
                if answer is not None:
                    return await _returned(request, answer)
            if asyncio.get_running_loop().time() + pause_s >= request.deadline:
                raise moved
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, _MAX_PAUSE_S)

    def answer_later(
        self, moved: ShardMoved, request: Forwarded, key: bytes, answer: Callable[[Response], None]
    ) -> None:
        """Have another group answer a simple request whose shard has moved since it was accepted. Call it in
        the ``except`` block.
        """
        if self._others is None or self._sharding.shards is None:
            answer(self._traffic.failed(moved, request.method, request.path))
            return
        deadline = asyncio.get_running_loop().time() + self._timeout_s

        async def forward() -> None:
            try:
                response = await self._forward_simple(request, shard_of(key), deadline)
            except Exception as error:
                response = self._traffic.failed(error, request.method, request.path)
            answer(response)

        task = asyncio.create_task(forward())
        self._tasks.add(task)  # the loop itself holds tasks weakly
        task.add_done_callback(self._tasks.discard)

    async def _forward_simple(self, request: Forwarded, shard: int, deadline: float) -> Response:
        marked = request._replace(headers={**request.headers, FORWARDED: self._cluster_id})
        pause_s = _PAUSE_S
        while asyncio.get_running_loop().time() + pause_s < deadline:
            answer = await self._ask_owner(marked, shard, deadline, with_own=True)
            if answer is not None:
                return Response(_headers(answer), await _read(answer), answer.status)
            await asyncio.sleep(pause_s)
            pause_s = min(2 * pause_s, _MAX_PAUSE_S)
        raise self._sharding.moved(shard)

    def _shard_of(self, request: Request) -> int | None:
        """The shard that a request's path tells. Others are found when its handler uses the database."""
        first = request.route.in_path[:1]
        if first and first[0] in _NAMES:
            return shard_of(request[first[0]])
        if first == [LEASE_ID] and (shards := self._sharding.shards) is not None:
            return shards.shard_of_lease(request[LEASE_ID])
        return None

    def _is_old_lease(self, request: Request) -> bool:
        """Whether a request is about a lease that is older than the shards: the home cluster has it."""
        shards = self._sharding.shards
        if shards is None or LEASE_ID not in request.route.in_path:
            return False
        return shards.shard_of_lease(request[LEASE_ID]) is None

    async def _at_home(self, request: Request) -> web.StreamResponse:
        table = self._sharding.table
        if table is None or self._others is None:  # it has joined a moment ago
            raise NoQuorum("this node doesn't know the home cluster yet", retry_after_ms=1000)
        home = table.groups[table.home]
        answer = await self._send(await _forwarded(request), table.home, home, request.answer_by)
        return await _returned(request, answer)

    async def _ask_owner(
        self, request: Forwarded, shard: int, deadline: float, *, with_own: bool = False
    ) -> Answer | None:
        """The response of the group that serves ``shard``; None if none does now. ``with_own``: ask this
        group, too.
        """
        table, shards = self._sharding.table, self._sharding.shards
        if table is None or shards is None:
            return None
        owner = table.owners[shard]
        for name in filter(None, (owner.group, owner.target)):
            if name == shards.group and not with_own:
                continue
            answer = await self._send(request, name, table.groups[name], deadline)
            if MOVED not in answer.headers:
                return answer
            await _read(answer)  # so that its connection can be used again
        return None

    async def _send(self, request: Forwarded, name: str, group: Group, deadline: float) -> Answer:
        """Ask one node of a group after the other. Raises a ``RaftkvError`` if none answers."""
        assert self._others is not None
        failure: RaftkvError | None = None
        preferred = self._preferred.get(name, "")
        # A new cluster at the group's addresses isn't the group.
        request = request._replace(headers={**request.headers, HEADER: group.cluster_id})
        for url in sorted(group.urls, key=lambda url: url != preferred):
            try:
                answer = await self._others.send(url, request, deadline)
            except RaftkvError as error:
                may_be_applied = error.outcome is Outcome.UNKNOWN and request.method not in ("GET", "HEAD")
                if may_be_applied or isinstance(error, Overloaded):
                    raise
                failure = error
            else:
                if answer.status != REFUSED:
                    self._preferred[name] = url
                    return answer._replace(headers={**answer.headers, FORWARDED.lower(): name})
                answer.close()
                failure = WrongCluster(f"{url} belongs to another cluster")
        detail = "it has no nodes" if failure is None else failure.detail
        raise NoQuorum(f"group {name} doesn't answer: {detail}", retry_after_ms=1000)


async def _forwarded(request: Request) -> Forwarded:
    """``request`` as another node gets it."""
    http, database = request.http, request.database
    # NB: names in one form, as others are added or replaced.
    headers = {name.title(): value for name, value in http.headers.items() if name.lower() not in _NOT_SENT}
    if is_of_page(http.headers):  # this node has allowed the page. The rules for its body still apply
        headers["Sec-Fetch-Site"] = "same-origin"
    headers[FORWARDED] = database.service.cluster_id
    if IDEMPOTENCY_KEY in request.route.parameters and (key := request[IDEMPOTENCY_KEY]) is not None:
        headers[IDEMPOTENCY_KEY.name] = key
    body = await request.body(request.limits.max_request_bytes, "the body")
    return Forwarded(http.method, http.rel_url.raw_path_qs, headers, body, user_of(database))


def user_of(database: Database) -> str:
    """The user whose database it is; "": authentication is off."""
    return "" if database.session is None else database.session.user


def _headers(answer: Answer) -> dict[str, str]:
    return {name.title(): value for name, value in answer.headers.items() if name not in _NOT_RETURNED}


async def _read(answer: Answer) -> bytes:
    try:
        return b"".join([piece async for piece in answer.pieces])
    finally:
        answer.close()


async def _returned(request: Request, answer: Answer) -> web.StreamResponse:
    """Return ``answer`` to the client. A large one is passed on piece by piece, so it needs no memory."""
    length = answer.headers.get("content-length", "0" if answer.status == HTTPStatus.NOT_MODIFIED else None)
    if request.http.method == "HEAD" or (length is not None and int(length) <= SMALL_BYTES):
        size = {"Content-Length": length} if request.http.method == "HEAD" and length is not None else {}
        return Response(_headers(answer) | size, await _read(answer), answer.status)
    database, connection = request.database, cast(Connection, request.http.protocol)
    connection.is_watcher = length is None
    headers = _headers(answer) | {HEADER: database.service.cluster_id} | request.http.get(EXTRA_HEADERS, {})
    response = web.StreamResponse(status=answer.status, headers=headers)
    response.content_length = None if length is None else int(length)

    async def pass_on() -> None:
        await response.prepare(request.http)
        async for piece in answer.pieces:
            if length is None and database.session is not None and not database.session.is_valid:
                return  # NB: the other node knows the user, but not by which token
            await response.write(piece)

    try:
        await (request.while_connected(pass_on()) if length is None else pass_on())
    except (Exception, asyncio.CancelledError) as error:
        # It is too late for a problem document: that would become a part of the body.
        if request.http.transport is not None:
            request.http.transport.abort()
        if isinstance(error, asyncio.CancelledError):
            raise
        raise ConnectionResetError("the response of the other group broke off") from error
    finally:
        answer.close()
    if length is None:
        response.force_close()
    return response
