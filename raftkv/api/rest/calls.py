"""``POST /v1/calls``: independent calls that share a request.

Rules:

- A write is the command that its own route builds, with its own idempotency key. So it may be repeated alone
  or with any other calls, and is applied once.
- All writes are proposed in one step of the event loop, so they share an entry of the log. All reads share
  one confirmation by the leader, which is requested after the request has arrived.
- A call is permitted, limited, counted and recorded as if it were a request.
- Only the usual case is handled here. A call that is invalid, large, or must wait for something of its own is
  answered with ``alone``, and is left to its own route.
"""

from __future__ import annotations

import asyncio
from copy import copy
from http import HTTPStatus
from typing import Annotated, Any, ClassVar
from urllib.parse import quote, urlencode

from msgspec import UNSET, Meta, UnsetType

from raftkv.api.http.admission import count_request
from raftkv.api.http.audit import AuditRecord
from raftkv.api.http.documents import (
    Deleted,
    Document,
    Envelope,
    Natural,
    Schema,
    any_of,
    described,
    has_bytes,
)
from raftkv.api.http.parameters import IDEMPOTENCY_KEY, MAX_REVISION, READ
from raftkv.api.http.request import Request
from raftkv.api.http.response import KEY_PATH, KEY_ROUTE, AnyResponse, Problem, problem_fields
from raftkv.api.http.routes import Routes, fields, structured
from raftkv.api.rest.conditions import condition_of
from raftkv.api.rest.key_ranges import OneKey
from raftkv.api.rest.kv import stored_content_type
from raftkv.api.rest.operations import Parser, PutFields, Transaction
from raftkv.api.rest.txn import TransactionOutcome, transaction_outcome
from raftkv.api.rest.txn_results import FoundItem, Written, name_keys
from raftkv.database.large_requests import pause_if_large
from raftkv.database.rejections import with_condition
from raftkv.errors import BadRequest, KeyNotFound, RaftkvError, ShardMoved
from raftkv.kv.commands.operations import Delete, Get, Put, Txn
from raftkv.kv.commands.results import MAX_KEPT_BYTES, DeleteResult, PutResult, read_bytes
from raftkv.kv.store.row import client_key

routes = Routes("transactions", are_large=True)

MAX_CALLS = 256
# One get may read this many bytes of its key and value, and all gets of a request the second amount.
_GET_BYTES, _REQUEST_BYTES = 16 << 10, 256 << 10
# A transaction may read only what is kept for a retry, because other calls may make the response fail.
_TXN_BYTES = MAX_KEPT_BYTES // 2
# The calls of a request are parsed without a pause, so no transaction is added to this many operations.
_MAX_OPERATIONS = 1_000
_TXN_PATH = "/v1/txn"

_OneKey = Annotated[OneKey, described(**has_bytes("key"))]


class Call(Document):
    """One call, with exactly one of `put`, `get`, `delete` and `txn`.

    `if_revision` and `if_absent` apply to `put` and `delete`. `idempotency_key` applies to all calls except
    `get`.
    """

    rules: ClassVar[Schema] = {"oneOf": [{"required": [name]} for name in ("put", "get", "delete", "txn")]}

    put: Annotated[PutFields, described(allOf=[has_bytes("key"), has_bytes("value")])] | UnsetType = UNSET
    get: _OneKey | UnsetType = UNSET
    delete: _OneKey | UnsetType = UNSET
    txn: Transaction | UnsetType = UNSET
    if_revision: Annotated[int, Meta(ge=0, le=MAX_REVISION)] | None = None
    if_absent: bool = False
    idempotency_key: str | None = None


class Calls(Document):
    """Independent calls that share one request."""

    calls: Annotated[list[Call], Meta(min_length=1, max_length=MAX_CALLS)]


class CallOutcome(Document):
    """The result of a call, in the field that is named like the call, or its `error`.

    If `alone` is true, this request did nothing for the call. Send the call to its own route, with the same
    idempotency key.
    """

    put: Written | UnsetType = UNSET
    get: FoundItem | UnsetType = UNSET
    delete: Deleted | UnsetType = UNSET
    txn: TransactionOutcome | UnsetType = UNSET
    error: Annotated[Any, any_of(Problem)] = UNSET
    alone: bool | UnsetType = UNSET


class CallOutcomes(Document):
    """The result of each call, in the order of the calls."""

    revision: Natural
    results: list[CallOutcome]


Command = Put | Get | Delete | Txn

_ALONE = CallOutcome(alone=True)
# The method and the route of each kind of call, if it is sent alone.
_ROUTES = {
    Put: ("PUT", KEY_ROUTE),
    Get: ("GET", KEY_ROUTE),
    Delete: ("DELETE", KEY_ROUTE),
    Txn: ("POST", _TXN_PATH),
}


@routes.add(
    "POST /v1/calls",
    *READ,
    body=fields(Calls),
    returns=structured("The result or the error of each call, in order", CallOutcomes),
    may_only_read=True,
)
async def answer_calls(request: Request) -> AnyResponse:
    """Answer many independent calls, each as if it were a request of its own.

    The parameters for reads apply to each `get`. The header `Idempotency-Key` is rejected, because each write
    has its own `idempotency_key`.
    """
    if IDEMPOTENCY_KEY.name in request.http.headers:
        raise BadRequest(
            "calls can't share the header Idempotency-Key: give each write its own idempotency_key"
        )
    calls = (await request.document(Calls, request.limits.max_request_bytes)).calls
    await pause_if_large(request.http.content_length or 0)
    joined = JoinedCalls(request, calls)
    await joined.answer()
    revision = request.database.revision
    return await request.respond_large(CallOutcomes(revision, joined.outcomes), revision, joined.read_bytes)


class JoinedCalls:
    """The calls of one request. A call is named by its position."""

    def __init__(self, request: Request, calls: list[Call]) -> None:
        self.outcomes = [_ALONE] * len(calls)
        # The outcomes have this many bytes of keys and values.
        self.read_bytes = 0
        self._request, self._database, self._calls = request, request.database, calls
        self._began_s = request.exchange.record.began_s
        self._commands: dict[int, Command] = {}
        self._adds_bytes: dict[int, int] = {}
        self._writes: dict[int, asyncio.Future[Any]] = {}

        # This is true while an admission is unused: the request's own, or that of a call that is sent alone.
        self._has_admission = True
        self._extra_shares = 0

    async def answer(self) -> None:
        """Run the calls, and store their results in ``outcomes``.

        If this raises ``BadRequest``, no call has run.
        """
        self._parse()
        if self._database.sharding.shards is not None and not self._are_all_served():
            return

        # If this node must first catch up with the accounts, a write does that in its own route.
        may_write = (session := self._database.session) is None or session.is_recent
        try:
            gets = {}
            for at, command in self._commands.items():
                if type(command) is Get:
                    gets[at] = command.key
                elif may_write:
                    self._submit(at, command)
            if gets:
                await self._read(gets)
            for at, write in list(self._writes.items()):
                try:
                    self._written(at, await write)
                except RaftkvError as error:
                    self._failed(at, error)
                del self._writes[at]
        finally:
            if self._extra_shares:
                self._request.context.admission.return_share(self._database.user, self._extra_shares)
            for at, write in self._writes.items():
                write.cancel()
                self._audit(at, None)

    # -- before anything is done ---------------------------------------------------------------------------

    def _parse(self) -> None:
        """Parse the commands of the valid calls. Raises ``BadRequest`` for a call that fits no route."""
        parser = Parser(self._request.limits)
        for at, call in enumerate(self._calls):
            _check_fields(call)
            try:
                if call.txn is UNSET:
                    self._commands[at] = _command_for_key(call, parser)
                elif parser.operations < _MAX_OPERATIONS:
                    own = Parser(self._request.limits)
                    try:
                        self._commands[at], self._adds_bytes[at] = own.txn(call.txn), own.adds_bytes
                    finally:
                        parser.operations += own.operations
            except RaftkvError:
                # The call's own route says what is wrong with it.
                continue

    def _are_all_served(self) -> bool:
        """Whether this group serves the keys of all calls.

        If it doesn't, all calls must be sent alone at once. Otherwise, a call for another group would wait
        for this group, which may be down.
        """
        for at, command in list(self._commands.items()):
            try:
                self._database.sharding.require_command(command)
            except ShardMoved:
                return False
            except RaftkvError:
                del self._commands[at]
        return True

    def _admit(self) -> None:
        """Count a call toward the limits of its user. Raises ``UserLimit``."""
        if (session := self._database.session) is None:
            return
        if self._has_admission:
            self._has_admission = False
            return
        if session.usage is not None:
            count_request(session.usage, self._request.exchange.connection)
        self._request.context.admission.take_share(session.user)
        self._extra_shares += 1

    def _maybe_reserve(self, size_bytes: int) -> bool:
        """Reserve ``size_bytes`` more for the result of a get. Returns False if it is too large or must
        wait.
        """
        total_bytes = self.read_bytes + size_bytes
        if size_bytes > _GET_BYTES or total_bytes > _REQUEST_BYTES:
            return False
        if not self._request.exchange.allowance.maybe_reserve(total_bytes):
            return False
        self.read_bytes = total_bytes
        return True

    # -- reading and writing -------------------------------------------------------------------------------

    def _submit(self, at: int, command: Command) -> None:
        database, key = self._database, self._calls[at].idempotency_key
        try:
            self._admit()
            if type(command) is Txn:
                # A user without the permission must not learn how large the results would be.
                database.authorize(command)
                if database.result_bytes(command) > _TXN_BYTES:
                    self._has_admission = True
                    return
            write = database.maybe_submit(
                command,
                deadline=self._request.deadline,
                # Spaces around the key are ignored, as they would be in a header.
                idempotency_key=key and key.strip(" \t"),
                adds_bytes=self._adds_bytes.get(at, 0),
            )
        except RaftkvError as error:
            self._failed(at, error)
            return
        if write is None:
            self._has_admission = True
        else:
            self._writes[at] = write

    async def _read(self, keys: dict[int, bytes]) -> None:
        try:
            await self._request.refresh()
        except RaftkvError as error:
            for at in keys:
                self._failed(at, copy(error))
            return
        for at, key in keys.items():
            try:
                self._admit()
                item = self._database.item(key)
            except RaftkvError as error:
                self._failed(at, error)
                continue
            if item is None:
                self._failed(at, KeyNotFound("there is no such key"))
                self.outcomes[at] = CallOutcome(get=FoundItem(None))
            elif self._maybe_reserve(len(key) + len(item.value)):
                self._end(at, CallOutcome(get=FoundItem(Envelope.of(key, item))), HTTPStatus.OK)
            else:
                self._has_admission = True

    # -- the end of a call ---------------------------------------------------------------------------------

    def _written(self, at: int, result: Any) -> None:
        status = HTTPStatus.OK
        if type(result) is PutResult:
            revision, version, lease = result.revision, result.version, result.lease
            outcome = CallOutcome(Written(revision, version, version == 1, lease or UNSET))
            status = HTTPStatus.CREATED if version == 1 else status
        elif type(result) is DeleteResult:
            outcome = CallOutcome(delete=Deleted(result.deleted, result.revision))
        else:
            requested = self._calls[at].txn
            assert requested is not UNSET
            self.read_bytes += read_bytes(result)
            outcome = CallOutcome(txn=transaction_outcome(requested, result))
        self._end(at, outcome, status)

    def _failed(self, at: int, error: RaftkvError) -> None:
        if isinstance(error, ShardMoved):
            # The call's own route follows the shard.
            return
        command = self._commands[at]
        if (requested := self._calls[at].txn) is not UNSET:
            name_keys(error, requested)
        error = self._request.context.traffic.failed(with_condition(error, command), *_ROUTES[type(command)])
        self._end(at, CallOutcome(error=problem_fields(error)), error.status, error)

    def _end(self, at: int, outcome: CallOutcome, status: int, error: RaftkvError | None = None) -> None:
        self.outcomes[at] = outcome
        context = self._request.context
        method, route = _ROUTES[type(self._commands[at])]
        context.traffic.timed(method, route, self._began_s)
        if context.audit is not None:
            self._audit(at, status, error)
        if (weight := context.traffic.activity.weigh(self._began_s)) is not None:
            record, exchange = self._record_of(at), self._request.exchange
            record.commands = [self._commands[at]]
            context.traffic.activity.note(
                record,
                weight,
                address=exchange.connection.client,
                forwarded_for=exchange.forwarded_for,
                request=f"{method} {route}",
                key=None,
                status=status,
                is_read=method == "GET",
                waits=False,
            )

    def _audit(self, at: int, status: int | None, error: RaftkvError | None = None) -> None:
        """Write the audit record that the call would have alone. ``status`` is None if it got no answer."""
        if (audit := self._request.context.audit) is not None:
            audit.write(self._record_of(at), status, error)

    def _record_of(self, at: int) -> AuditRecord:
        command, whole = self._commands[at], self._request.exchange.record
        record = AuditRecord(whole.client, _ROUTES[type(command)][0], _TXN_PATH, database=whole.database)
        record.began_s, record.phases = whole.began_s, whole.phases
        if isinstance(command, Txn):
            record.commands.append(command)
        else:
            record.path = KEY_PATH + quote(client_key(command.key))
            record.query = _query_of(self._calls[at])
        return record


def _check_fields(call: Call) -> None:
    """Raise ``BadRequest`` unless the fields of a call fit together."""
    if (call.put is UNSET) + (call.get is UNSET) + (call.delete is UNSET) + (call.txn is UNSET) != 3:
        raise BadRequest('a call has exactly one of put, get, delete and txn, as in {"put": {...}}')
    if (call.if_absent or call.if_revision is not None) and call.put is UNSET and call.delete is UNSET:
        raise BadRequest("if_revision and if_absent are only for a put or a delete")
    if call.get is not UNSET and call.idempotency_key is not None:
        raise BadRequest("a get has no idempotency_key: it can always be repeated")


def _command_for_key(call: Call, parser: Parser) -> Put | Get | Delete:
    """Return the command of a put, get or delete. Raises ``BadRequest`` and ``TooLarge``."""
    if call.get is not UNSET:
        return Get(parser.key(call.get))
    condition = condition_of(call.if_revision, if_absent=call.if_absent)
    if call.put is not UNSET:
        if call.put.content_type is not None:
            call.put.content_type = stored_content_type(call.put.content_type.strip(" \t"))
        return parser.put(call.put, condition)
    assert call.delete is not UNSET
    return Delete(parser.key(call.delete), condition)


def _query_of(call: Call) -> str:
    """The query with which a put, get or delete would be sent alone."""
    options: dict[str, object] = {"if_revision": call.if_revision, "if_absent": call.if_absent and "true"}
    if call.put is not UNSET:
        options |= {"ttl": call.put.ttl, "lease": call.put.lease}
    given = {name: each for name, each in options.items() if each not in (None, UNSET) and each is not False}
    return urlencode(given)
