"""``/v1/elections/{name}``: a lock whose holder is the leader, and publishes a value."""

from __future__ import annotations

from typing import Any

from aiohttp import web

from raftkv.api.form import bytes_of
from raftkv.api.locks import (
    ACQUIRE_ERRORS,
    ACQUIRED,
    CANDIDATE,
    FENCING_TOKEN,
    HOLDER,
    HOLDER_LEASE,
    ONLY,
    PLACE,
    RELEASED,
    WAIT,
    acquire,
    holder_fields,
    list_queues,
    queue_schema,
    queues_schema,
    release,
    respond_with_place,
    show_queue,
)
from raftkv.api.parameters import ELECTION_NAME, IDEMPOTENCY_KEY, READ, WRITE
from raftkv.api.request import Request
from raftkv.api.response import Response
from raftkv.api.routes import Routes, fields, structured
from raftkv.api.schema import NAME_FIELD, component, or_null, record, text
from raftkv.api.streams import States, open_watch, states, stream, streamed
from raftkv.database.rejections import text_or_base64
from raftkv.errors import BadRequest, NotHolder
from raftkv.kv.places import ELECTION, Queue

routes = Routes("elections")


@routes.add("GET /v1/elections", ONLY, *READ, returns=structured("The elections", queues_schema("elections")))
async def list_elections(request: Request) -> Response:
    """List the elections, each with its leader and the other candidates in order."""
    return await list_queues(request, ELECTION, "elections")


@routes.add(
    "GET /v1/elections/{name}",
    ELECTION_NAME,
    *READ,
    returns=structured("The leader", component("Election", queue_schema("leader"))),
)
async def get_election(request: Request) -> Response:
    """Show the current leader, and how many wait."""
    return await show_queue(request, _queue(request), "leader")


@routes.add(
    "POST /v1/elections/{name}",
    ELECTION_NAME,
    WAIT,
    *WRITE,
    body=fields(CANDIDATE),
    returns=ACQUIRED,
    errors=ACQUIRE_ERRORS,
)
async def campaign(request: Request) -> Response:
    """Become the leader, or wait for it in the queue."""
    return await acquire(request, _queue(request))


@routes.add(
    "PUT /v1/elections/{name}",
    ELECTION_NAME,
    HOLDER_LEASE,
    *WRITE,
    body=fields(component("Proclamation", record(optional_data={"value": text()})), required=False),
    returns=structured("Changed", PLACE),
    errors=(NotHolder,),
)
async def proclaim(request: Request) -> Response:
    """Change the leader's value.

    Requires `lease`, the leader's lease.
    """
    lease = request[HOLDER_LEASE]
    if lease is None:
        raise BadRequest("give ?lease=, the leader's lease")
    value = bytes_of(await request.document(), "value") or b""
    place = await request.database.queues.proclaim(
        _queue(request), lease, value, deadline=request.deadline, idempotency_key=request[IDEMPOTENCY_KEY]
    )
    return respond_with_place(request, _queue(request), place)


@routes.add(
    "DELETE /v1/elections/{name}", ELECTION_NAME, HOLDER_LEASE, FENCING_TOKEN, *WRITE, returns=RELEASED
)
async def resign(request: Request) -> Response:
    """Resign, or leave the queue. Requires `lease` or `fencing_token`."""
    return await release(request, _queue(request))


@routes.add(
    "GET /v1/elections/{name}/observe",
    ELECTION_NAME,
    *READ,
    returns=streamed(
        "A stream of events",
        states("LeaderEvent", "leader", record({"leader": or_null(HOLDER)}, data={"name": NAME_FIELD})),
    ),
)
async def observe(request: Request) -> web.StreamResponse:
    """Watch the leader and its value."""
    await request.refresh()
    queue = _queue(request)

    def leader() -> dict[str, Any]:
        first = request.database.queues.places(queue).first
        held = holder_fields(first, text_or_base64) if first else None
        return {**text_or_base64("name", queue.name), "leader": held}

    with open_watch(request, queue.prefix, queue.end) as watch:
        return await stream(request, States(request, watch, "leader", leader, queue.prefix))


def _queue(request: Request) -> Queue:
    return Queue(ELECTION, request[ELECTION_NAME])
