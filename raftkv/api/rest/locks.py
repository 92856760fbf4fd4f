"""``/v1/locks`` and ``/v1/elections``. An election is a lock whose holder is the leader, and publishes a
value. How both work is in ``database/locks.py``.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import islice
from operator import attrgetter, itemgetter
from typing import Any

from aiohttp import web

from raftkv.api.http.formats import Fields, bytes_of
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
from raftkv.api.http.routes import Routes, fields, structured
from raftkv.api.http.schema import (
    DELETED,
    FLAG,
    LEASE_FIELD,
    NAME_FIELD,
    TTL_FIELD,
    Schema,
    array,
    component,
    number,
    or_null,
    record,
    text,
)
from raftkv.api.http.streams import States, open_watch, states, stream, streamed
from raftkv.api.rest.parts import read_parts
from raftkv.database import QueueRequest, prefix_end
from raftkv.database.rejections import text_or_base64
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
_TOKEN = attrgetter("token")
_Queues = tuple[dict[bytes, list[Place]], bool]  # places by name, and whether there are more

LEASE_OR_TTL: Schema = {"oneOf": [{"required": ["lease"]}, {"required": ["ttl"]}]}
_FIELDS = record(optional={"ttl": TTL_FIELD, "lease": LEASE_FIELD}, optional_data={"value": text()})
_CANDIDATE = fields(component("Candidate", _FIELDS | LEASE_OR_TTL))
_HOLDER_FIELDS = {"lease": LEASE_FIELD, "fencing_token": number()}
_HOLDER = component("Holder", record(_HOLDER_FIELDS, data={"value": text()}))
_PLACE = component(
    "Place", record(_HOLDER_FIELDS, data={"name": NAME_FIELD, "value": text(), "key": NAME_FIELD})
)
_ACQUIRED = structured(
    "Acquired. Renew the lease to keep it. Later holders have larger fencing tokens", _PLACE
)
_ERRORS = (LockHeld, NoSuchLease, TooManyLeases)
_RELEASED = structured("1, or 0 if it wasn't held", DELETED)


def _queue_schema(holder: str) -> Schema:
    return record(
        {holder: or_null(_HOLDER), "waiters": number(), "revision": number()}, data={"name": NAME_FIELD}
    )


def _queues_schema(plural: str) -> Schema:
    each = record({"queue": array(_HOLDER)}, data={"name": NAME_FIELD})
    return record({plural: array(each), "more": FLAG, "revision": number()})


# -- locks ---------------------------------------------------------------------------------------------------


@routes.add("GET /v1/locks", _ONLY, *READ, returns=structured("The locks", _queues_schema("locks")))
async def list_locks(request: Request) -> web.Response:
    """List the locks that are held, each with its holder and its waiters in order.

    `more`: there are too many for one response. Ask for the others by `name`.
    """
    return await _list_queues(request, LOCK, "locks")


@routes.add(
    "GET /v1/locks/{name}",
    LOCK_NAME,
    *READ,
    returns=structured("The holder", component("Lock", _queue_schema("holder"))),
)
async def get_lock(request: Request) -> web.Response:
    """Show the current holder, and how many wait."""
    return await _show_queue(request, Queue(LOCK, request[LOCK_NAME]), "holder")


@routes.add(
    "POST /v1/locks/{name}",
    LOCK_NAME,
    _WAIT,
    _KEEP_PLACE,
    *WRITE,
    body=_CANDIDATE,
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


@election_routes.add(
    "GET /v1/elections", _ONLY, *READ, returns=structured("The elections", _queues_schema("elections"))
)
async def list_elections(request: Request) -> web.Response:
    """List the elections, each with its leader and the other candidates in order."""
    return await _list_queues(request, ELECTION, "elections")


@election_routes.add(
    "GET /v1/elections/{name}",
    ELECTION_NAME,
    *READ,
    returns=structured("The leader", component("Election", _queue_schema("leader"))),
)
async def get_election(request: Request) -> web.Response:
    """Show the current leader, and how many wait."""
    return await _show_queue(request, Queue(ELECTION, request[ELECTION_NAME]), "leader")


@election_routes.add(
    "POST /v1/elections/{name}",
    ELECTION_NAME,
    _WAIT,
    _KEEP_PLACE,
    *WRITE,
    body=_CANDIDATE,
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
    body=fields(component("Proclamation", record(optional_data={"value": text()})), required=False),
    returns=structured("Changed", _PLACE),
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
    value = bytes_of(await request.document(), "value") or b""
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
    returns=streamed(
        "A stream of events",
        states("LeaderEvent", "leader", record({"leader": or_null(_HOLDER)}, data={"name": NAME_FIELD})),
    ),
)
async def observe(request: Request) -> web.StreamResponse:
    """Watch the leader and its value."""
    await request.refresh()
    queue = Queue(ELECTION, request[ELECTION_NAME])

    def leader() -> dict[str, Any]:
        first = request.database.queues.places(queue).first
        held = _holder_fields(first, text_or_base64) if first else None
        return {**text_or_base64("name", queue.name), "leader": held}

    with open_watch(request, queue.prefix, queue.end) as watch:
        return await stream(request, States(request, watch, "leader", leader))


# -- both ----------------------------------------------------------------------------------------------------


async def _show_queue(request: Request, queue: Queue, holder: str) -> web.Response:
    """``holder``: the name of the field that shows the first place."""
    await request.refresh()
    places, form = request.database.queues.places(queue), request.form
    return request.respond(
        {
            **form.fields("name", queue.name),
            holder: _holder_fields(first, form.fields) if (first := places.first) else None,
            "waiters": max(0, len(places) - 1),
            "revision": request.database.revision,
        }
    )


async def _list_queues(request: Request, kind: bytes, plural: str) -> web.Response:
    database, fields = request.database, request.form.fields

    async def read() -> _Queues:
        page = await database.view(kind, prefix_end(kind), partial=True).page(_MAX_PLACES)
        queues: dict[bytes, list[Place]] = {}
        for key, item in page.items:
            place = Place(key, item.lease, item.create_revision, item.mod_revision, item.value)
            queues.setdefault(key[len(kind) :].partition(b"\0")[0], []).append(place)
        if page.rest is not None and queues:
            queues.popitem()  # its holder may be on the next page
        return queues, page.rest is not None

    def decode(part: dict[str, Any]) -> _Queues:
        return {each["name"]: list(map(_place_in, each["queue"])) for each in part[plural]}, part["more"]

    if (only := request[_ONLY]) is None:
        queues, more = _first_queues(await read_parts(request, read, decode))
    else:
        queue = Queue(kind, only)
        database.sharding.require_range(queue.prefix, queue.end)
        await request.refresh()
        queued = database.queues.places(queue)
        queues, more = {only: list(islice(queued, _MAX_PLACES))} if queued else {}, len(queued) > _MAX_PLACES
    listed = [
        {
            **fields("name", name),
            "queue": [_holder_fields(each, fields) for each in sorted(places, key=_TOKEN)],
        }
        for name, places in queues.items()
    ]
    return request.respond({plural: listed, "more": more, "revision": database.revision})


def _first_queues(parts: Sequence[_Queues]) -> _Queues:
    """As many of all groups' queues as one response may have, by name."""
    found: dict[bytes, list[Place]] = {}
    count = 0
    for name, places in sorted((each for queues, _ in parts for each in queues.items()), key=itemgetter(0)):
        if (count := count + len(places)) > _MAX_PLACES:
            return found, True
        found[name] = places
    return found, any(more for _, more in parts)


def _place_in(holder: dict[str, Any]) -> Place:
    """As much of a place as ``_holder_fields`` shows."""
    return Place(b"", holder["lease"], holder["fencing_token"], 0, holder["value"])


async def _acquire(request: Request, queue: Queue) -> web.Response:
    body = await request.document()
    lease, lasts_ms = lease_or_ttl(body)
    value = bytes_of(body, "value") or b""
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
    return request.respond({"deleted": result.deleted, "revision": result.revision})


def _respond_with_place(request: Request, queue: Queue, place: Place) -> web.Response:
    fields = request.form.fields
    return request.respond(
        {**fields("name", queue.name), **_holder_fields(place, fields), **fields("key", place.key)}
    )


def _holder_fields(place: Place, fields: Fields) -> dict[str, Any]:
    return {"lease": place.lease, "fencing_token": place.token, **fields("value", place.value)}


def lease_or_ttl(body: dict[str, Any]) -> tuple[int, int]:
    """(lease, 0) or (0, TTL in ms)."""
    if ("lease" in body) == ("ttl" in body):
        raise BadRequest('give either "ttl", like "10s", or "lease", the id of an existing lease')
    return (0, ttl_ms(body["ttl"])) if "ttl" in body else (body["lease"], 0)
