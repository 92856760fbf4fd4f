"""``/v1/leases``: grant, list, show, renew and revoke leases."""

from __future__ import annotations

from operator import itemgetter
from typing import Any

from aiohttp.web import Response, StreamResponse

from raftkv.api.http.formats import bytes_of
from raftkv.api.http.parameters import (
    LEASE_ID,
    READ,
    TIMEOUT,
    WRITE,
    WRITE_ERRORS,
    integer,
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
    array,
    component,
    number,
    or_null,
    record,
)
from raftkv.api.rest.parts import read_parts
from raftkv.database.large_requests import TimeSlice, pause_if_large
from raftkv.database.types import LeaseState
from raftkv.errors import LeaseExists, NoSuchLease, TooManyLeases
from raftkv.kv.store.lease import MAX_CHOSEN_ID, MAX_ID, MIN_ID

routes = Routes("leases")

_MAX_PAGE = 1_000
_LIMIT = integer("limit", 1, _MAX_PAGE, _MAX_PAGE, "The maximum number of leases", component="LeasesLimit")
_AFTER = integer("after", MIN_ID, MAX_ID, MIN_ID, "Start after this lease")
_STATE = {"lease": LEASE_FIELD, "ttl_ms": number(), "remaining_ms": number(), "exact": FLAG}


@routes.add(
    "GET /v1/leases",
    _LIMIT,
    _AFTER,
    *READ,
    returns=structured(
        "A page of leases. Send `after` to get the next one; `null`: this is the last",
        component("Leases", record({"leases": array(record(_STATE)), "after": or_null(LEASE_FIELD)})),
    ),
)
async def list_leases(request: Request) -> Response:
    """List leases."""
    limit = request[_LIMIT]

    async def read() -> tuple[list[dict[str, Any]], bool]:
        found = request.database.leases(request[_AFTER], limit + 1)
        return [_fields(each) for each in found[:limit]], len(found) > limit

    parts = await read_parts(request, read, lambda page: (page["leases"], page["after"] is not None))
    found = sorted((each for leases, _ in parts for each in leases), key=itemgetter("lease"))
    more, found = len(found) > limit or any(more for _, more in parts), found[:limit]
    return request.respond({"leases": found, "after": found[-1]["lease"] if more else None})


@routes.add(
    "POST /v1/leases",
    *WRITE,
    body=fields(
        component(
            "Grant",
            record(
                {"ttl": TTL_FIELD},
                {"id": or_null(number(1, MAX_CHOSEN_ID))},
                optional_data={"key": NAME_FIELD},
            ),
        )
    ),
    returns=structured(
        "Granted",
        component("Granted", record({"lease": LEASE_FIELD, "ttl_ms": number(), "revision": number()})),
        status=201,
    ),
    errors=(LeaseExists, TooManyLeases),
)
async def grant_lease(request: Request) -> Response:
    """Grant a lease.

    In a sharded store, `key` is one of the keys that it is for: the others must have the same tag.
    """
    body = await request.document()
    result = await request.database.grant_lease(
        ttl_ms(body["ttl"]), lease=body.get("id") or 0, key=bytes_of(body, "key"), **request.write_options
    )
    granted = {"lease": result.lease, "ttl_ms": result.ttl_ms, "revision": request.database.revision}
    return request.respond(granted, status=201)


@routes.add(
    "GET /v1/leases/{id}",
    LEASE_ID,
    *READ,
    returns=structured(
        "The lease",
        component("LeaseState", record({**_STATE, "keys": array(record(data={"key": NAME_FIELD}))})),
    ),
)
async def get_lease(request: Request) -> StreamResponse:
    """Show a lease's remaining time and its keys."""
    await request.refresh()
    database, lease = request.database, request[LEASE_ID]
    state = database.lease(lease)
    if state is None:
        raise NoSuchLease(f"there is no lease {lease}; it may have expired or been revoked")
    leased = database.leased_keys(lease)
    await pause_if_large(size_bytes := sum(map(len, leased)))
    keys = await TimeSlice().collect(request.form.fields("key", key) for key in leased)
    return await request.respond_large({**_fields(state), "keys": keys}, database.revision, size_bytes)


@routes.add(
    "DELETE /v1/leases/{id}", LEASE_ID, *WRITE, returns=structured("The number of deleted keys", DELETED)
)
async def revoke_lease(request: Request) -> Response:
    """Revoke a lease, and delete its keys."""
    result = await request.database.revoke_lease(request[LEASE_ID], **request.write_options)
    return request.respond({"deleted": result.deleted, "revision": result.revision})


@routes.add(
    "POST /v1/leases/{id}/keepalive",
    LEASE_ID,
    TIMEOUT,
    body=fields(record(), required=False),
    returns=structured("Renewed", component("KeptAlive", record({"lease": LEASE_FIELD, "ttl_ms": number()}))),
    errors=WRITE_ERRORS,
    is_repeatable=True,
)
async def keep_lease_alive(request: Request) -> Response:
    """Renew a lease."""
    await request.document()
    result = await request.database.renew_lease(request[LEASE_ID], deadline=request.deadline)
    return request.respond({"lease": request[LEASE_ID], "ttl_ms": result.ttl_ms})


def _fields(state: LeaseState) -> dict[str, Any]:
    lease, duration_ms, remaining_ms, is_exact = state
    return {"lease": lease, "ttl_ms": duration_ms, "remaining_ms": remaining_ms, "exact": is_exact}
