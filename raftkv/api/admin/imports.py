"""``/v1/import``: what ``raftkv import`` sends. ``kv/machine/etcd/importing.py`` describes the parts."""

from __future__ import annotations

import msgpack
from aiohttp.web import Response

from raftkv.api.http.formats import MSGPACK
from raftkv.api.http.parameters import TIMEOUT, WRITE_ERRORS
from raftkv.api.http.request import Body, Request
from raftkv.api.http.routes import Routes, structured
from raftkv.api.http.schema import FLAG, number, record
from raftkv.errors import BadRequest, DiskFull, QuotaExceeded, TooCostly

routes = Routes("nodes", are_large=True)

_OVERHEAD_BYTES = 1 << 10  # a part may have the largest value that etcd accepts
_MAX_VALUES = 40_000


@routes.add(
    "POST /v1/import",
    TIMEOUT,
    body=Body({MSGPACK: {}}),
    returns=structured("Applied. `more`: send it again", record({"revision": number(), "more": FLAG})),
    errors=(*WRITE_ERRORS, DiskFull, QuotaExceeded, TooCostly),
)
async def import_part(request: Request) -> Response:
    """Apply one part of an import from etcd.

    Only for `raftkv import`: the format may change.
    """
    etcd = request.database.etcd
    etcd.require_admin()
    body = await request.body(
        request.limits.max_request_bytes + _OVERHEAD_BYTES, "the part (--max-request-bytes)"
    )
    try:
        part = msgpack.unpackb(body, max_array_len=_MAX_VALUES)
    except (ValueError, TypeError, msgpack.UnpackException):
        part = None
    match part:
        case [int(), int(), int()] | [int(), int(), int(), int()]:
            done = await etcd.import_part(part, 0, request.deadline)
        case [int(), int(), int(), list(values)] if set(map(type, values)) <= {int, bytes, type(None)}:
            done = await etcd.import_part(part, len(body), request.deadline)
        case _:
            raise BadRequest("the body isn't a part of an import")
    return request.respond({"revision": done.revision, "more": done.more})
