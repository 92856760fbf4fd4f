"""``/v1/locks`` and ``/v1/elections``. An election is a lock whose holder is the leader, and publishes a
value. How both work is in ``database/locks.py``.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from operator import attrgetter, itemgetter
from typing import Any, ClassVar

from aiohttp import web
from msgspec import UNSET, UnsetType

from raftkv.api.http.documents import Base64, Data, Deleted, Document, LeaseId, Natural, Schema, Ttl, bytes_of
from raftkv.api.http.parameters import (
    ELECTION_NAME,
    IDEMPOTENCY_KEY,
    LOCK_NAME,
    MAX_REVISION,
    READ,
    WRITE,
    Parameter,
    duration,
    flag,
    integer,
    lease_id,
    parse_name,
    ttl_ms,
)
from raftkv.api.http.request import Request
from raftkv.api.http.response import Holder
from raftkv.api.http.routes import Routes, fields, structured
from raftkv.api.http.streams import States, open_watch, states, stream, streamed
from raftkv.api.rest.parts import read_parts
from raftkv.database import QueueRequest, prefix_end
from raftkv.errors import BadRequest, LockHeld, NoSuchLease, NotHolder, TooManyLeases
from raftkv.kv.store.claims import ELECTION, LOCK, Place, Queue

routes = Routes("locks")
election_routes = Routes("elections")

_WAIT = duration(
    "wait",
    0,
    3_600_000,
    "How long to wait in the queue, up to an hour. Default: don't wait",
    component="QueueWait",
)
_KEEP_PLACE = flag(
    "keep_place",
    "With `lease` and `wait`: stay in the queue if the wait ends or the connection closes. Repeat the "
    "request to go on waiting",
)
_HOLDER_LEASE = lease_id("lease", None, "The holder's lease", component="HolderLease")
_FENCING_TOKEN = integer("fencing_token", 1, MAX_REVISION, None, "The holder's fencing token")
_UNCHANGED = integer(
    "if_revision",
    1,
    MAX_REVISION,
    0,
    "Only if the place was last requested or changed at this revision",
    component="PlaceRevision",
)
_RELEASE = (_HOLDER_LEASE, _FENCING_TOKEN, _UNCHANGED, *WRITE)
_ONLY: Parameter[bytes | None] = Parameter(
    "name",
    "List only this one",
    LOCK_NAME.schema,
    parse_name,
    None,
    errors=LOCK_NAME.errors,
    component="OnlyName",
)
_MAX_PLACES = 1_000
_TOKEN = attrgetter("fencing_token")
_Queues = tuple[dict[bytes, list[Holder]], bool]  # by name, and whether there are more


class Leased(Document, kw_only=True):
    """What lasts as long as an existing `lease`, or a new one of this `ttl`."""

    rules: ClassVar[Schema] = {"oneOf": [{"required": ["lease"]}, {"required": ["ttl"]}]}

    ttl: Ttl | UnsetType = UNSET
    lease: LeaseId | UnsetType = UNSET

    def lease_or_ttl(self) -> tuple[int, int]:
        """(lease, 0) or (0, TTL in ms). Raises ``BadRequest``."""
        if (self.lease is UNSET) == (self.ttl is UNSET):
            raise BadRequest('give either "ttl", like "10s", or "lease", the id of an existing lease')
        if self.lease == 0:
            raise BadRequest("lease can't be 0")
        return (0, ttl_ms(self.ttl)) if self.lease is UNSET else (self.lease, 0)


class Candidate(Leased, kw_only=True):
    """Who wants a lock, or to lead. Others can read its `value`."""

    value: Data = UNSET
    value_base64: Base64 = UNSET


class Proclamation(Document):
    """The leader's new value."""

    value: Data = UNSET
    value_base64: Base64 = UNSET


class Held(Document):
    """A lock or leadership, for its holder. `key` exists as long as it is held."""

    name: bytes
    lease: LeaseId
    fencing_token: Natural
    value: bytes
    key: bytes


class Lock(Document):
    name: bytes
    holder: Holder | None
    waiters: Natural
    revision: Natural


class Leadership(Document):
    name: bytes
    leader: Holder | None


class Election(Leadership):
    waiters: Natural
    revision: Natural


class NamedQueue(Document):
    """The holder, and then those who wait, in order."""

    name: bytes
    queue: list[Holder]


class Locks(Document):
    locks: list[NamedQueue]
    more: bool
    revision: Natural


class Elections(Document):
    elections: list[NamedQueue]
    more: bool
    revision: Natural


_ACQUIRED = structured("Acquired. Renew the lease to keep it. Later holders have larger fencing tokens", Held)
_ERRORS = (LockHeld, NoSuchLease, TooManyLeases)
_RELEASED = structured("1, or 0 if it wasn't held", Deleted)


# -- locks ---------------------------------------------------------------------------------------------------


@routes.add("GET /v1/locks", _ONLY, *READ, returns=structured("The locks", Locks))
async def list_locks(request: Request) -> web.Response:
    """List the locks that are held, each with its holder and its waiters in order.

    `more`: there are too many for one response. Ask for the others by `name`.
    """
    return request.respond(Locks(*await _list_queues(request, LOCK, "locks")))


@routes.add(
    "GET /v1/locks/{name}",
    LOCK_NAME,
    *READ,
    returns=structured("The holder", Lock),
)
async def get_lock(request: Request) -> web.Response:
    """Show the current holder, and how many wait."""
    return await _show_queue(request, Queue(LOCK, request[LOCK_NAME]), Lock)


@routes.add(
    "POST /v1/locks/{name}",
    LOCK_NAME,
    _WAIT,
    _KEEP_PLACE,
    *WRITE,
    body=fields(Candidate),
    returns=_ACQUIRED,
    errors=_ERRORS,
)
async def acquire_lock(request: Request) -> web.Response:
    """Acquire the lock, or wait for it in the queue."""
    return await _acquire(request, Queue(LOCK, request[LOCK_NAME]))


@routes.add("DELETE /v1/locks/{name}", LOCK_NAME, *_RELEASE, returns=_RELEASED)
async def release_lock(request: Request) -> web.Response:
    """Release the lock, or leave the queue. Requires `lease` or `fencing_token`."""
    return await _release(request, Queue(LOCK, request[LOCK_NAME]))


# -- elections -----------------------------------------------------------------------------------------------


@election_routes.add("GET /v1/elections", _ONLY, *READ, returns=structured("The elections", Elections))
async def list_elections(request: Request) -> web.Response:
    """List the elections, each with its leader and the other candidates in order."""
    return request.respond(Elections(*await _list_queues(request, ELECTION, "elections")))


@election_routes.add(
    "GET /v1/elections/{name}",
    ELECTION_NAME,
    *READ,
    returns=structured("The leader", Election),
)
async def get_election(request: Request) -> web.Response:
    """Show the current leader, and how many wait."""
    return await _show_queue(request, Queue(ELECTION, request[ELECTION_NAME]), Election)


@election_routes.add(
    "POST /v1/elections/{name}",
    ELECTION_NAME,
    _WAIT,
    _KEEP_PLACE,
    *WRITE,
    body=fields(Candidate),
    returns=_ACQUIRED,
    errors=_ERRORS,
)
async def campaign(request: Request) -> web.Response:
    """Become the leader, or wait for it in the queue."""
    return await _acquire(request, Queue(ELECTION, request[ELECTION_NAME]))


@election_routes.add(
    "PUT /v1/elections/{name}",
    ELECTION_NAME,
    _HOLDER_LEASE,
    *WRITE,
    body=fields(Proclamation, required=False),
    returns=structured("Changed", Held),
    errors=(NotHolder,),
)
async def proclaim(request: Request) -> web.Response:
    """Change the leader's value.

    Requires `lease`, the leader's lease.
    """
    lease = request[_HOLDER_LEASE]
    if lease is None:
        raise BadRequest("give ?lease=, the leader's lease")
    queue = Queue(ELECTION, request[ELECTION_NAME])
    body = await request.document(Proclamation)
    value = bytes_of("value", body.value, body.value_base64) or b""
    place = await request.database.queues.proclaim(queue, lease, value, **request.write_options)
    return _respond_with_place(request, queue, place)


@election_routes.add("DELETE /v1/elections/{name}", ELECTION_NAME, *_RELEASE, returns=_RELEASED)
async def resign(request: Request) -> web.Response:
    """Resign, or leave the queue. Requires `lease` or `fencing_token`."""
    return await _release(request, Queue(ELECTION, request[ELECTION_NAME]))


@election_routes.add(
    "GET /v1/elections/{name}/observe",
    ELECTION_NAME,
    *READ,
    returns=streamed("A stream of events", states("leader", Leadership)),
)
async def observe(request: Request) -> web.StreamResponse:
    """Watch the leader and its value."""
    await request.refresh()
    queue = Queue(ELECTION, request[ELECTION_NAME])

    def leader() -> Leadership:
        first = request.database.queues.places(queue).first
        return Leadership(queue.name, _holder(first) if first else None)

    with open_watch(request, queue.prefix, queue.end) as watch:
        return await stream(request, States(request, watch, "leader", leader))


# -- both ----------------------------------------------------------------------------------------------------


async def _show_queue(request: Request, queue: Queue, kind: type[Lock | Election]) -> web.Response:
    await request.refresh()
    places = request.database.queues.places(queue)
    holder = _holder(first) if (first := places.first) else None
    return request.respond(kind(queue.name, holder, max(0, len(places) - 1), request.database.revision))


async def _list_queues(request: Request, kind: bytes, plural: str) -> tuple[list[NamedQueue], bool, int]:
    """The queues, whether there are more, and the revision. ``plural``: their field in a response."""
    database = request.database

    async def read() -> _Queues:
        page = await database.view(kind, prefix_end(kind), partial=True).page(_MAX_PLACES)
        queues: dict[bytes, list[Holder]] = {}
        for key, item in page.items:
            holder = Holder(item.lease, item.create_revision, item.value)
            queues.setdefault(key[len(kind) :].partition(b"\0")[0], []).append(holder)
        if page.rest is not None and queues:
            queues.popitem()  # its holder may be on the next page
        return queues, page.rest is not None

    def decode(part: dict[str, Any]) -> _Queues:
        return {each["name"]: list(map(_holder_in, each["queue"])) for each in part[plural]}, part["more"]

    if (only := request[_ONLY]) is None:
        queues, more = _first_queues(await read_parts(request, read, decode))
    else:
        queue = Queue(kind, only)
        database.sharding.require_range(queue.prefix, queue.end)
        await request.refresh()
        places = database.queues.places(queue)
        queues = {only: list(map(_holder, islice(places, _MAX_PLACES)))} if places else {}
        more = len(places) > _MAX_PLACES
    return (
        [NamedQueue(name, sorted(each, key=_TOKEN)) for name, each in queues.items()],
        more,
        database.revision,
    )


def _first_queues(parts: Sequence[_Queues]) -> _Queues:
    """As many of all groups' queues as one response may have, by name."""
    found: dict[bytes, list[Holder]] = {}
    count = 0
    for name, places in sorted((each for queues, _ in parts for each in queues.items()), key=itemgetter(0)):
        if (count := count + len(places)) > _MAX_PLACES:
            return found, True
        found[name] = places
    return found, any(more for _, more in parts)


def _holder(place: Place) -> Holder:
    return Holder(place.lease, place.token, place.value)


def _holder_in(fields: dict[str, Any]) -> Holder:
    """Of another group's response."""
    return Holder(fields["lease"], fields["fencing_token"], fields["value"])


async def _acquire(request: Request, queue: Queue) -> web.Response:
    body = await request.document(Candidate)
    lease, lasts_ms = body.lease_or_ttl()
    value = bytes_of("value", body.value, body.value_base64) or b""
    if request[_KEEP_PLACE] and not (lease and request[_WAIT]):
        raise BadRequest('keep_place requires wait, and a "lease" that the client renews')
    candidate = QueueRequest(
        value, lease, lasts_ms, request[IDEMPOTENCY_KEY], request[_KEEP_PLACE], request_id=request.id
    )
    acquired = request.database.queues.acquire(
        queue, candidate, wait_ms=request[_WAIT] or 0, timeout_ms=request.timeout_s * 1000
    )
    return _respond_with_place(request, queue, await request.while_connected(acquired))


async def _release(request: Request, queue: Queue) -> web.Response:
    lease, token = request[_HOLDER_LEASE], request[_FENCING_TOKEN]
    if (lease is None) == (token is None):
        raise BadRequest("give either ?lease= or ?fencing_token=")
    result = await request.database.queues.release(
        queue, lease=lease or 0, token=token or 0, if_revision=request[_UNCHANGED], **request.write_options
    )
    return request.respond(Deleted(result.deleted, result.revision))


def _respond_with_place(request: Request, queue: Queue, place: Place) -> web.Response:
    return request.respond(Held(queue.name, place.lease, place.token, place.value, place.key))
