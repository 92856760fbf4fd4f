"""Dispatches requests to their handlers, and turns errors into problem documents."""

from __future__ import annotations

import asyncio
import re
from contextlib import suppress
from functools import cache
from importlib import import_module
from time import perf_counter
from typing import TYPE_CHECKING, cast

import orjson
from aiohttp import web

from raftkv.api.admin import (
    cluster,
    dashboard,
    groups,
    imports,
    members,
    metrics,
    roles,
    shards,
    snapshot,
    tokens,
    users,
)
from raftkv.api.fast_path import FastPath
from raftkv.api.http.audit import RECORD, AuditLog, AuditRecord
from raftkv.api.http.budget import SMALL_BYTES, ByteBudget
from raftkv.api.http.client_certificates import certificate_required, is_probe
from raftkv.api.http.connection import Connection
from raftkv.api.http.forwarding import Forwarding
from raftkv.api.http.limits import ApiLimits
from raftkv.api.http.logins import STATE_TIMEOUT_S, Logins, count
from raftkv.api.http.origin_check import Guard
from raftkv.api.http.parameters import REDIRECT
from raftkv.api.http.request import Context, Request, timeout_before_login_s
from raftkv.api.http.response import EXTRA_HEADERS, Response, Traffic
from raftkv.api.http.routes import Match, Route, Router, Routes, json_only
from raftkv.api.rest import kv, leases, locks, ranges, services, terraform, txn, watch
from raftkv.base.cluster_id import CERTIFIED, FORWARDED, SENDER
from raftkv.consensus.types import NodeId
from raftkv.database import Database
from raftkv.database.auth.usage import require_share
from raftkv.errors import (
    BadRequest,
    MethodNotAllowed,
    NoQuorum,
    NotFound,
    Outcome,
    Overloaded,
    RaftkvError,
    ShuttingDown,
    Unauthenticated,
)
from raftkv.kv.store.fair_share import FairShares

if TYPE_CHECKING:
    from raftkv.etcd.api.gateway import Gateway


_METHODS = frozenset({"GET", "HEAD", "PUT", "POST", "PATCH", "DELETE"})
_OF_THE_CLUSTER = ("nodes", "members")  # the tags of routes that don't concern the other groups
_ETCD_PATH = re.compile(r"/+v3(beta)?(/|$)|/(version|health)$")

routes = Routes("nodes")


@routes.add("GET /openapi.json", returns=json_only("The document", {"type": "object"}), shows_state=True)
async def get_description(request: Request) -> Response:
    """This document."""
    return Response({"Content-Type": "application/json"}, _encoded_document())


@cache
def _encoded_document() -> bytes:
    from raftkv.api.http.openapi import document  # noqa: PLC0415 - rarely requested

    return orjson.dumps(document(ROUTES)) + b"\n"


_MODULES = (
    *(kv, ranges, watch, txn, leases, locks, services, terraform, imports),
    *(cluster, members, metrics, snapshot, users, roles, tokens, shards, groups, dashboard),
)
ROUTES = [
    *routes.all,
    *locks.election_routes.all,
    *(route for module in _MODULES for route in module.routes.all),
]


class Dispatcher:
    """Calls the handler of each request, and turns what it raises into a response."""

    def __init__(
        self, database: Database, limits: ApiLimits, budget: ByteBudget, audit: AuditLog | None = None
    ) -> None:
        service = self._service = database.service
        self._budget = budget
        self._database = database
        self._logins = Logins(database)
        self._audit = audit
        self._router = Router(ROUTES)
        self._in_progress = FairShares()  # requests. A connection with one is never closed to make room
        self._loading: asyncio.Future[None] | None = None
        self._guard = Guard(database, limits.allow_host, limits.allow_origin)
        self.traffic = Traffic(service.histograms, audit)
        self.forwarding = Forwarding(database, self.traffic)
        self._context = Context(limits, self.forwarding, audit)
        self.fast_path = FastPath(
            database,
            limits,
            guard=self._guard,
            logins=self._logins,
            traffic=self.traffic,
            budget=budget,
            forwarding=self.forwarding,
        )

    def load_gateway(self) -> asyncio.Future[None]:
        """Import etcd's API, which costs no memory until it is used. That takes a tenth of a second, so it is
        done in a thread.
        """
        if self._loading is None:
            self._loading = asyncio.get_running_loop().run_in_executor(None, _import_etcd)
        return self._loading

    def gateway(self) -> Gateway:
        """Of etcd's API, after ``load_gateway``."""
        if self.fast_path.gateway is None:
            from raftkv.etcd.api.gateway import Gateway  # noqa: PLC0415
            from raftkv.etcd.api.server import EtcdServer  # noqa: PLC0415

            server = EtcdServer(
                self._database,
                self._context.limits,
                logins=self._logins,
                traffic=self.traffic,
                budget=self._budget,
                audit=self._audit,
            )
            self.fast_path.gateway = Gateway(server, self._guard)
        return self.fast_path.gateway

    async def handle(self, http: web.BaseRequest) -> web.StreamResponse:
        traffic, connection = self.traffic, cast(Connection, http.protocol)
        traffic.begun += 1
        began_s, path = perf_counter(), http.rel_url.raw_path
        connection.handling = asyncio.current_task()
        match = self._router.find(path)
        http[RECORD] = AuditRecord(self._logins.client_of(http), http.method, path)
        response: web.StreamResponse | None = None
        try:
            response = await self._respond(http, match)
        except asyncio.CancelledError:
            response = self._cancelled(http, connection)
        finally:
            if self._audit is not None:
                status = None if response is None else response.status
                self._audit.write(http[RECORD], status, getattr(response, "error", None))
            traffic.ended += 1
            connection.handling = None
            connection.release()
        if traffic.is_draining:
            response.force_close()
        if isinstance(response, Response) and (match.methods or not _ETCD_PATH.match(path)):
            method = http.method if http.method in _METHODS else "other"
            traffic.timed(method, match.label, began_s)
        traffic.log(http.method, path, response.status)
        return response

    def _cancelled(self, http: web.BaseRequest, connection: Connection) -> Response:
        """The response to a request that was cancelled, if its client can still read it."""
        if http.transport is None or not connection.has_ended or connection.is_watcher:
            raise asyncio.CancelledError
        changes_nothing = http.method in ("GET", "HEAD") or not http.content.is_eof()
        outcome = Outcome.NOT_APPLIED if changes_nothing else Outcome.UNKNOWN
        error: RaftkvError = ShuttingDown("this node is stopping; ask another", outcome=outcome)
        if not self.traffic.is_draining:
            detail = "the client closed its side of the connection, which cancels requests that wait"
            error = BadRequest(detail, outcome=outcome)
        response = self.traffic.failed(error, http.method, http.path)
        response.force_close()
        return response

    async def _respond(self, http: web.BaseRequest, match: Match) -> web.StreamResponse:
        try:
            if "Origin" in http.headers:
                http[EXTRA_HEADERS] = self._guard.cors_headers(http.headers)
            if SENDER in http.headers:
                http[EXTRA_HEADERS] = {SENDER: str(self._database.sharding.identity)}
            if self._lacks_certificate(http) and not is_probe(http):
                raise certificate_required()
            if not match.methods and _ETCD_PATH.match(http.rel_url.raw_path):
                await asyncio.shield(self.load_gateway())
                return await self.gateway().handle(http)
            self._guard.check(http._message)
            if http.method == "OPTIONS":
                return await self._options(http, match)
            response = await self._call(http, http.method, match)
            if isinstance(response, Response) and response.size_bytes > SMALL_BYTES:
                self._check_memory(http)
            return response
        except RaftkvError as error:
            if isinstance(error, Unauthenticated) and "X-Requested-With" in http.headers:
                # For Basic, browsers open a dialog.
                error.headers["WWW-Authenticate"] = 'Bearer realm="raftkv"'
            return _closed_if_body_may_follow(http, self.traffic.failed(error, http.method, http.path))
        except (asyncio.CancelledError, ConnectionError):
            raise  # the client is gone
        except Exception as error:
            return self.traffic.failed(error, http.method, http.path)

    def _lacks_certificate(self, http: web.BaseRequest) -> bool:
        """Whether the client has none, although this node requires one. A forwarding node's doesn't count."""
        is_missing = FORWARDED in http.headers and CERTIFIED not in http.headers
        connection = cast(Connection, http.protocol)
        return connection.lacks_certificate or (is_missing and self._context.limits.client_cert_auth)

    def _check_memory(self, http: web.BaseRequest) -> None:
        """Before a large response: thousands of requests may have been admitted while there was room."""
        cast(Connection, http.protocol).release()
        try:
            self._budget.check()
        except Overloaded as error:
            if http.method not in ("GET", "HEAD"):
                error.outcome = Outcome.UNKNOWN
                error.detail = f"the request was executed, but its response was dropped: {error.detail}"
            raise

    async def _options(self, http: web.BaseRequest, match: Match) -> web.StreamResponse:
        """What a web page may send; at ``/``, where load balancers ask, whether this node is ready; or which
        methods a path has. Only the last needs credentials.
        """
        if "Access-Control-Request-Method" in http.headers:
            return self._guard.preflight(http.headers)
        if http.rel_url.raw_path in ("/", "*"):
            return await self._call(http, "GET", self._router.find("/readyz"))
        await self._database_for(http, None)
        if not match.methods:
            raise _not_found(http)
        return Response({"Allow": ", ".join([*sorted(match.methods), "OPTIONS"])})

    async def _database_for(self, http: web.BaseRequest, route: Route | None) -> Database:
        """The database as the user may use it who sends the request. ``route``: None if there is none. Raises
        ``Unauthenticated``, ``TooManyLogins`` and ``UserLimit``; ``PermissionDenied`` for a user without any
        role.
        """
        accounts = self._database.accounts
        if route is not None and route.is_open:
            http[RECORD].is_written = True  # it would only say that someone looks after the node
            return self._database
        if accounts.is_open:
            http[RECORD].database = self._database
            return self._database
        shows_state = route is not None and route.shows_state
        wait_s = STATE_TIMEOUT_S if shows_state else timeout_before_login_s(http, self._context.limits)
        deadline = asyncio.get_running_loop().time() + wait_s
        if not (accounts.required or shows_state):
            await accounts.settle(deadline)
        if not accounts.required:
            http[RECORD].database = self._database
            return self._database
        database = await self._logins.check(http, deadline, shows_state=shows_state)
        http[RECORD].database = database
        if not (database.session.is_root or database.sharding.has_accounts):
            database.sharding.require_member()  # the user may have been deleted since
        database.session.require_role()
        if database.session.usage is not None:
            count(database.session.usage, cast(Connection, http.protocol))
        return database

    async def _call(self, http: web.BaseRequest, method: str, match: Match) -> web.StreamResponse:
        route = match.methods.get(method)
        database = await self._database_for(http, route)
        if http.rel_url.raw_fragment:
            # Ignoring it would change the key.
            raise BadRequest("a request has no #fragment; write a literal # as %23")
        if not match.methods:
            raise _not_found(http)
        if route is None:
            allowed = ", ".join(sorted(match.methods))
            raise MethodNotAllowed(
                f"{method} isn't allowed for this path. Allowed methods: {allowed}", extra={"allow": allowed}
            )
        if route.group.are_large:
            self._budget.check()
        request = Request(self._context, database, http, route, match.arguments)
        if not route.ignores_query:
            http[RECORD].query = http.rel_url.raw_query_string
        leader = self._service.leader
        if REDIRECT in route.parameters and request[REDIRECT] and leader != self._service.node_id:
            return _closed_if_body_may_follow(http, self._redirected(http, leader))
        user, most = database.user, self._context.limits.max_connections
        require_share(self._in_progress, user, most, "requests in progress (--max-connections)")
        with self._in_progress.holding(user):
            sharding = self._database.sharding
            if sharding.shards is None or sharding.shards.is_member:
                return await self.forwarding.handle(request)
            if not (route.group.tag in _OF_THE_CLUSTER or route.confirms_groups):
                sharding.require_member()
            return await route.handler(request)

    def _redirected(self, http: web.BaseRequest, leader: NodeId | None) -> Response:
        """307 to the leader's advertised URL. Raises ``NoQuorum`` if no leader is known."""
        service = self._service
        url = None if leader is None else service.client_url(leader)
        if url is None:
            raise NoQuorum("this node knows of no leader to redirect to", retry_after_ms=1000)
        # NB: without the parameter: if that node is no longer the leader, it forwards the request.
        parts = http.rel_url.raw_query_string.split("&")
        query = "&".join(part for part in parts if part.partition("=")[0] != REDIRECT.name)
        location = f"{url.rstrip('/')}{http.rel_url.raw_path}{'?' if query else ''}{query}"
        headers = {"Location": location, "Raftkv-Node": service.node_id, "Raftkv-Leader": str(leader)}
        return Response(headers, status=307)


def _import_etcd() -> None:
    import_module("raftkv.etcd.api.gateway")
    with suppress(ImportError):  # it needs an extra
        import_module("raftkv.etcd.api.grpc")


def _not_found(http: web.BaseRequest) -> NotFound:
    return NotFound(
        f"unknown path {http.rel_url.raw_path}. Keys are at /v1/kv/KEY, and the dashboard is at /ui. "
        "/openapi.json lists all paths"
    )


def _closed_if_body_may_follow(http: web.BaseRequest, response: Response) -> Response:
    if "Expect" in http.headers:
        # After this response, the client may send the body or not: what follows would be ambiguous.
        response.force_close()
    return response
