"""``/v1/terraform/{name}``: the ``http`` backend of Terraform and OpenTofu, with locks.

These tools accept only 200 as a success, repeat a request that got no response, and show the body of a 423 as
the lock's holder.

Their settings can change the method of each request, and settings for another server may be left over. So the
method alone never decides that a state changes: the body must fit the method, too.
"""

from __future__ import annotations

import asyncio
from base64 import b64encode
from collections.abc import Awaitable
from hashlib import md5

from raftkv.api.http.documents import (
    Schema,
)
from raftkv.api.http.formats import JSON
from raftkv.api.http.parameters import STATE_NAME, TIMEOUT, WRITE_ERRORS, string, text
from raftkv.api.http.request import Body, Request, check_encoding
from raftkv.api.http.response import Response, content_headers
from raftkv.api.http.routes import Returns, Routes
from raftkv.database.terraform import MAX_PARTS, PART_BYTES, Locked, TerraformState, is_lock
from raftkv.errors import BadRequest, DiskFull, NotFound, NotHolder, QuotaExceeded

routes = Routes("terraform", are_large=True)

MAX_STATE_BYTES = MAX_PARTS * PART_BYTES
_MAX_LOCK_BYTES = 16 << 10
_PATH = "/v1/terraform/{name}"
_ID = string("ID", "The id of the lock that the client holds", text())
_ANY: dict[str, Schema] = {JSON: {}}
_DONE = (
    Returns("Done", {}),
    Returns("Another client holds the lock. The body is what that client sent", _ANY, status=423),
)
_WRONG_METHOD = (
    "Nothing was changed. Remove lock_method, unlock_method and update_method from the backend's settings: "
    "raftkv uses their defaults"
)
_ERRORS = (*WRITE_ERRORS, NotHolder, DiskFull, QuotaExceeded)


@routes.add(
    f"GET {_PATH}", STATE_NAME, TIMEOUT, returns=Returns("The state", _ANY), errors=(*WRITE_ERRORS, NotFound)
)
async def get_state(request: Request) -> Response:
    """Read a state."""
    await _require_no_body(request)
    if (data := await _state(request).read(request.reserve)) is None:
        raise NotFound("there is no such state")
    headers = {"Content-MD5": await _digest(data), "Cache-Control": "no-store"}
    return Response(headers=content_headers(JSON) | headers, body=data)


@routes.add(f"POST {_PATH}", STATE_NAME, _ID, TIMEOUT, body=Body(_ANY), returns=_DONE, errors=_ERRORS)
async def put_state(request: Request) -> Response:
    """Write a state."""
    check_encoding(request.headers)
    data = await request.body(MAX_STATE_BYTES, "the state")
    if "Content-MD5" in request.headers and request.headers["Content-MD5"] != await _digest(data):
        raise BadRequest("the state doesn't match its Content-MD5: it was damaged on its way")
    if len(data) <= _MAX_LOCK_BYTES and (not data.strip() or is_lock(data)):
        raise BadRequest(f"the body is a lock, or empty, but POST writes a state. {_WRONG_METHOD}")
    return await _unless_locked(_state(request).write(data, request[_ID]))


@routes.add(f"DELETE {_PATH}", STATE_NAME, _ID, TIMEOUT, returns=_DONE, errors=_ERRORS)
async def delete_state(request: Request) -> Response:
    """Delete a state.

    Lock it first, and send the lock's `ID`.
    """
    await _require_no_body(request)
    return await _unless_locked(_state(request).delete(request[_ID]))


@routes.add(f"LOCK {_PATH}", STATE_NAME, TIMEOUT, body=Body(_ANY), returns=_DONE, errors=_ERRORS)
async def lock_state(request: Request) -> Response:
    """Lock a state, until it is unlocked."""
    return await _unless_locked(_state(request).lock(await request.body(_MAX_LOCK_BYTES, "the lock")))


@routes.add(
    f"UNLOCK {_PATH}", STATE_NAME, TIMEOUT, body=Body(_ANY, required=False), returns=_DONE, errors=_ERRORS
)
async def unlock_state(request: Request) -> Response:
    """Unlock a state.

    A request without a body removes the lock, whichever client holds it.
    """
    body = await request.body(_MAX_LOCK_BYTES, "the lock")
    return await _unless_locked(_state(request).unlock(body if body.strip() else None))


def _state(request: Request) -> TerraformState:
    return TerraformState(request.database, request[STATE_NAME], request.timeout_s)


async def _require_no_body(request: Request) -> None:
    if await request.body(MAX_STATE_BYTES, "the body"):
        raise BadRequest(f"{request.http.method} of a state takes no body. {_WRONG_METHOD}")


async def _unless_locked(change: Awaitable[None]) -> Response:
    try:
        await change
    except Locked as locked:
        return Response(headers=content_headers(JSON), body=locked.holder, status=423)
    return Response()


async def _digest(data: bytes) -> str:
    return b64encode((await asyncio.to_thread(md5, data, usedforsecurity=False)).digest()).decode()
