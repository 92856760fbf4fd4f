"""``/v1/locks/{name}``: acquire, show and release a lock. How locks work is in ``database/queues.py``."""

from __future__ import annotations

from itertools import islice
from operator import attrgetter
from typing import Any

from raftkv.api.form import Fields, bytes_of
from raftkv.api.parameters import (
    IDEMPOTENCY_KEY,
    LOCK_NAME,
    MAX_REVISION,
    READ,
    WRITE,
    Parameter,
    duration,
    integer,
    lease_id,
    parse_name,
    ttl_ms,
)
from raftkv.api.request import Request
from raftkv.api.response import Response
from raftkv.api.routes import Routes, fields, structured
from raftkv.api.schema import (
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
from raftkv.database import QueueRequest, prefix_end
from raftkv.errors import BadRequest, LockHeld, NoSuchLease, TooManyLeases
from raftkv.kv.places import LOCK, Place, Queue

routes = Routes("locks")

WAIT = duration(
    "wait",
    0,
    3_600_000,
    "How long to wait in the queue, up to an hour. Default: don't wait",
    component="QueueWait",
)
HOLDER_LEASE = lease_id("lease", None, "The holder's lease", component="HolderLease")
FENCING_TOKEN = integer("fencing_token", 1, MAX_REVISION, None, "The holder's fencing token")
ONLY: Parameter[bytes | None] = Parameter(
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

LEASE_OR_TTL: Schema = {"oneOf": [{"required": ["lease"]}, {"required": ["ttl"]}]}
_CANDIDATE = record(optional={"ttl": TTL_FIELD, "lease": LEASE_FIELD}, optional_data={"value": text()})
CANDIDATE = component("Candidate", _CANDIDATE | LEASE_OR_TTL)
_HOLDER = {"lease": LEASE_FIELD, "fencing_token": number()}
HOLDER = component("Holder", record(_HOLDER, data={"value": text()}))
PLACE = component("Place", record(_HOLDER, data={"name": NAME_FIELD, "value": text(), "key": NAME_FIELD}))
ACQUIRED = structured("Acquired. Renew the lease to keep it. Later holders have larger fencing tokens", PLACE)
ACQUIRE_ERRORS = (LockHeld, NoSuchLease, TooManyLeases)
RELEASED = structured("1, or 0 if it wasn't held", DELETED)


def queue_schema(holder: str) -> Schema:
    return record(
        {holder: or_null(HOLDER), "waiters": number(), "revision": number()}, data={"name": NAME_FIELD}
    )


def queues_schema(plural: str) -> Schema:
    each = record({"queue": array(HOLDER)}, data={"name": NAME_FIELD})
    return record({plural: array(each), "more": FLAG, "revision": number()})


@routes.add("GET /v1/locks", ONLY, *READ, returns=structured("The locks", queues_schema("locks")))
async def list_locks(request: Request) -> Response:
    """List the locks that are held, each with its holder and its waiters in order.

    `more`: there are too many for one response. Ask for the others by `name`.
    """
    return await list_queues(request, LOCK, "locks")


@routes.add(
    "GET /v1/locks/{name}",
    LOCK_NAME,
    *READ,
    returns=structured("The holder", component("Lock", queue_schema("holder"))),
)
async def get_lock(request: Request) -> Response:
    """Show the current holder, and how many wait."""
    return await show_queue(request, Queue(LOCK, request[LOCK_NAME]), "holder")


@routes.add(
    "POST /v1/locks/{name}",
    LOCK_NAME,
    WAIT,
    *WRITE,
    body=fields(CANDIDATE),
    returns=ACQUIRED,
    errors=ACQUIRE_ERRORS,
)
async def acquire_lock(request: Request) -> Response:
    """Acquire the lock, or wait for it in the queue."""
    return await acquire(request, Queue(LOCK, request[LOCK_NAME]))


@routes.add("DELETE /v1/locks/{name}", LOCK_NAME, HOLDER_LEASE, FENCING_TOKEN, *WRITE, returns=RELEASED)
async def release_lock(request: Request) -> Response:
    """Release the lock, or leave the queue. Requires `lease` or `fencing_token`."""
    return await release(request, Queue(LOCK, request[LOCK_NAME]))


# -- also for elections ------------------------------------------------------------------------------------


async def show_queue(request: Request, queue: Queue, holder: str) -> Response:
    """``holder``: the name of the field that shows the first place."""
    await request.refresh()
    places, form = request.database.queues.places(queue), request.form
    return request.respond(
        {
            **form.fields("name", queue.name),
            holder: holder_fields(first, form.fields) if (first := places.first) else None,
            "waiters": max(0, len(places) - 1),
            "revision": request.database.revision,
        }
    )


async def list_queues(request: Request, kind: bytes, plural: str) -> Response:
    await request.refresh()
    database, fields, more = request.database, request.form.fields, False
    queues: dict[bytes, list[Place]] = {}
    if (only := request[ONLY]) is None:
        page = await database.view(kind, prefix_end(kind)).page(_MAX_PLACES)
        for key, item in page.items:
            place = Place(key, item.lease, item.create_revision, item.mod_revision, item.value)
            queues.setdefault(key[len(kind) :].partition(b"\0")[0], []).append(place)
        if (more := page.rest is not None) and queues:
            queues.popitem()  # its holder may be on the next page
    elif queued := database.queues.places(Queue(kind, only)):
        queues[only], more = list(islice(queued, _MAX_PLACES)), len(queued) > _MAX_PLACES
    listed = [
        {
            **fields("name", name),
            "queue": [holder_fields(each, fields) for each in sorted(places, key=_TOKEN)],
        }
        for name, places in queues.items()
    ]
    return request.respond({plural: listed, "more": more, "revision": database.revision})


async def acquire(request: Request, queue: Queue) -> Response:
    body = await request.document()
    lease, lasts_ms = lease_or_ttl(body)
    value = bytes_of(body, "value") or b""
    candidate = QueueRequest(value, lease, lasts_ms, request[IDEMPOTENCY_KEY])
    acquired = request.database.queues.acquire(
        queue, candidate, wait_ms=request[WAIT] or 0, timeout_ms=request.timeout_s * 1000
    )
    return respond_with_place(request, queue, await request.while_connected(acquired))


async def release(request: Request, queue: Queue) -> Response:
    lease, token = request[HOLDER_LEASE], request[FENCING_TOKEN]
    if (lease is None) == (token is None):
        raise BadRequest("give either ?lease= or ?fencing_token=")
    result = await request.database.queues.release(
        queue,
        lease=lease or 0,
        token=token or 0,
        deadline=request.deadline,
        idempotency_key=request[IDEMPOTENCY_KEY],
    )
    return request.respond({"deleted": result.deleted, "revision": result.revision})


def respond_with_place(request: Request, queue: Queue, place: Place) -> Response:
    fields = request.form.fields
    return request.respond(
        {**fields("name", queue.name), **holder_fields(place, fields), **fields("key", place.key)}
    )


def holder_fields(place: Place, fields: Fields) -> dict[str, Any]:
    return {"lease": place.lease, "fencing_token": place.token, **fields("value", place.value)}


def lease_or_ttl(body: dict[str, Any]) -> tuple[int, int]:
    """(lease, 0) or (0, TTL in ms)."""
    if ("lease" in body) == ("ttl" in body):
        raise BadRequest('give either "ttl", like "10s", or "lease", the id of an existing lease')
    return (0, ttl_ms(body["ttl"])) if "ttl" in body else (body["lease"], 0)
