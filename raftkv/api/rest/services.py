"""``/v1/services/{name}``: instances that are listed as long as their lease exists."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from heapq import merge
from typing import Any

import orjson
from aiohttp import web

from raftkv.api.http.formats import IN_JSON
from raftkv.api.http.parameters import INSTANCE_ID, READ, SERVICE_NAME, WRITE, flag, parse_name
from raftkv.api.http.request import Request
from raftkv.api.http.routes import Routes, fields, structured
from raftkv.api.http.schema import (
    DELETED,
    LEASE_FIELD,
    NAME_FIELD,
    TTL_FIELD,
    array,
    component,
    number,
    record,
    text,
)
from raftkv.api.http.streams import States, open_watch, states, stream
from raftkv.api.rest.locks import LEASE_OR_TTL, lease_or_ttl
from raftkv.api.rest.parts import read_parts
from raftkv.database import prefix_end
from raftkv.database.large_requests import TimeSlice
from raftkv.database.rejections import text_or_base64
from raftkv.errors import BadRequest, DiskFull, NoSuchLease, QuotaExceeded, TooCostly, TooManyLeases
from raftkv.kv.store.claims import SERVICE, Place, Queue

routes = Routes("services")

_WATCH = flag("watch", "Return a stream of the instances, now and after each change")
_REGISTRATION = record(
    {"id": text(minLength=1, pattern="^[^\\x00]+$"), "address": text(minLength=1)},
    {"meta": {}, "ttl": TTL_FIELD, "lease": LEASE_FIELD},
)
_INSTANCES = array(
    record(
        {
            "id": NAME_FIELD,
            "address": NAME_FIELD,
            "meta": {},
            "lease": LEASE_FIELD,
            "create_revision": number(),
        }
    )
)
_LISTED = structured(
    "The running instances, or with `watch=true` a stream of events",
    component(
        "Instances", record({"instances": _INSTANCES, "revision": number()}, data={"name": NAME_FIELD})
    ),
)
_EVENTS = states("InstancesEvent", "instances", record({"instances": _INSTANCES}, data={"name": NAME_FIELD}))


@routes.add(
    "GET /v1/services",
    *READ,
    returns=structured(
        "The services",
        component(
            "Services", record({"services": array(record(data={"name": NAME_FIELD})), "revision": number()})
        ),
    ),
)
async def list_services(request: Request) -> web.Response:
    """List services that have instances."""

    async def read() -> tuple[list[bytes], int]:
        view = request.database.view(SERVICE, prefix_end(SERVICE), partial=True)
        # Instances are keys below their service's name, which ends with a NUL byte (``kv/store/claims.py``).
        folders = (await view.page(None, prefix=SERVICE, delimiter=b"\0")).folders
        return [each[len(SERVICE) : -1] for each in folders], view.revision

    parts = await read_parts(request, read, lambda part: ([each["name"] for each in part["services"]], 0))
    found, revision = merge(*(names for names, _ in parts)), parts[0][1]
    names = await TimeSlice().collect(request.form.fields("name", name) for name in found)
    return request.respond({"services": names, "revision": revision}, revision)


@routes.add(
    "GET /v1/services/{name}",
    SERVICE_NAME,
    _WATCH,
    *READ,
    returns=replace(_LISTED, content={**_LISTED.content, **_EVENTS}),
)
async def list_instances(request: Request) -> web.StreamResponse:
    """List the instances of a service."""
    await request.refresh()
    queue, form = Queue(SERVICE, request[SERVICE_NAME]), request.form

    def instances() -> dict[str, Any]:
        places = request.database.queues.places(queue)
        found = [_instance_fields(queue, place, orjson.Fragment) for place in places]  # it needn't be parsed
        return {**text_or_base64("name", queue.name), "instances": found}

    if not request[_WATCH]:
        places, revision = list(request.database.queues.places(queue)), request.database.revision
        read = orjson.Fragment if form is IN_JSON else orjson.loads
        found = await TimeSlice().collect(_instance_fields(queue, place, read) for place in places)
        return request.respond(
            {**form.fields("name", queue.name), "instances": found, "revision": revision}, revision
        )
    with open_watch(request, queue.prefix, queue.end) as watch:
        return await stream(request, States(request, watch, "instances", instances))


@routes.add(
    "POST /v1/services/{name}",
    SERVICE_NAME,
    *WRITE,
    body=fields(component("Registration", _REGISTRATION | LEASE_OR_TTL)),
    returns=structured(
        "Registered",
        component(
            "Registered",
            record({"id": text(), "lease": LEASE_FIELD, "revision": number()}, data={"name": NAME_FIELD}),
        ),
        status=201,
    ),
    errors=(QuotaExceeded, DiskFull, NoSuchLease, TooManyLeases, TooCostly),
)
async def register_instance(request: Request) -> web.Response:
    """Register an instance, or replace the one with the same id."""
    body = await request.document()
    lease, ttl_ms = lease_or_ttl(body)
    if not body["address"]:
        raise BadRequest("address is empty")
    queue = Queue(SERVICE, request[SERVICE_NAME])
    try:
        value = orjson.dumps({"address": body["address"], "meta": body.get("meta")})
    except orjson.JSONEncodeError as error:  # msgpack has more types
        raise BadRequest(f"meta can't be encoded as JSON: {error}") from None
    key = queue.key(parse_name(body["id"].encode(), request.limits))
    request.database.queues.require_room(queue, key, value)
    result = await request.database.put(key, value, lease=lease, ttl_ms=ttl_ms, **request.write_options)
    registered = {"id": body["id"], "lease": result.lease, "revision": result.revision}
    return request.respond(
        {**request.form.fields("name", queue.name), **registered}, result.revision, status=201
    )


@routes.add(
    "DELETE /v1/services/{name}/{id}",
    SERVICE_NAME,
    INSTANCE_ID,
    *WRITE,
    returns=structured("1, or 0 if it didn't exist", DELETED),
)
async def deregister_instance(request: Request) -> web.Response:
    """Remove an instance."""
    result = await request.database.delete(
        Queue(SERVICE, request[SERVICE_NAME]).key(request[INSTANCE_ID]), **request.write_options
    )
    return request.respond({"deleted": result.deleted, "revision": result.revision}, result.revision)


def _instance_fields(queue: Queue, place: Place, read: Callable[[bytes], Any]) -> dict[str, Any]:
    """``read``: makes a field of JSON."""
    address, _, meta = place.value[len(b'{"address":') : -1].partition(b',"meta":')  # strings escape quotes
    return {
        "id": place.key[len(queue.prefix) :].decode(),
        "address": read(address),
        "meta": read(meta),
        "lease": place.lease,
        "create_revision": place.token,
    }
