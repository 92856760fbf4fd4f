"""``/v1/users``, for administrators. Passwords are never returned. docs/operations/security.md explains
users.
"""

from __future__ import annotations

import asyncio
import re
from typing import Any

from aiohttp.web import Response

from raftkv.api.http.limits import ApiLimits
from raftkv.api.http.parameters import READ, TIMEOUT, WRITE_ERRORS, Parameter, decoded
from raftkv.api.http.request import Request
from raftkv.api.http.routes import Routes, fields, structured
from raftkv.api.http.schema import (
    FLAG,
    array,
    check_fields,
    component,
    number,
    or_null,
    record,
    text,
)
from raftkv.database.auth.account_rows import NAME, User
from raftkv.database.auth.passwords import MAX_CHARS, hashed
from raftkv.database.auth.usage import UserLimits
from raftkv.database.large_requests import TimeSlice
from raftkv.errors import BadRequest, NotFound, TimedOut

routes = Routes("accounts")

_MIN_PASSWORD_CHARS = 8
_MAX_LIMIT = 1_000_000_000


def account_name(
    name: str,
    component: str,
    of: str,
    pattern: str = NAME,
    form: str = "has 1 to 64 letters, digits, dots, underscores and hyphens",
) -> Parameter[str]:
    """A part of the path that names a user, role or token. ``form``: ``pattern`` in words."""

    def parse(data: bytes, _: ApiLimits) -> str:
        if re.fullmatch(pattern, decoded(data)) is None:
            raise BadRequest(f"{of} {form}, got {decoded(data)[:100]!r}")
        return decoded(data)

    return Parameter(name, of, text(pattern=f"^{pattern}$"), parse, "", "path", component=component)


NAME_FIELD = text(pattern=f"^{NAME}$")
_USER_NAME = account_name("name", "UserName", "The user's name")
_PASSWORD = text(minLength=_MIN_PASSWORD_CHARS, maxLength=MAX_CHARS)
_LIMITS = component("UserLimits", record(optional=dict.fromkeys(UserLimits._fields, number(0, _MAX_LIMIT))))
UNCONFIRMED = {
    "unconfirmed_groups": array(text())
    | {"description": "After a change in a sharded store: the groups that may not have applied it yet"}
}
ACCOUNT_DELETED = component(
    "AccountDeleted", record({"deleted": number(), "revision": number()}, UNCONFIRMED)
)
_USER = component(
    "User",
    record({"name": text(), "roles": array(text()), "has_password": FLAG, "limits": _LIMITS}, UNCONFIRMED),
)


@routes.add(
    "GET /v1/users",
    *READ,
    returns=structured("The users", component("Users", record({"users": array(_USER)}))),
)
async def list_users(request: Request) -> Response:
    """List the users."""
    await request.refresh()
    users = await TimeSlice().collect(map(_user_fields, request.database.accounts.users()))
    return request.respond({"users": users})


@routes.add(
    "GET /v1/users/{name}", _USER_NAME, *READ, returns=structured("The user", _USER), errors=(NotFound,)
)
async def get_user(request: Request) -> Response:
    """Show a user."""
    await request.refresh()
    user = request.database.accounts.user(request[_USER_NAME])
    if user is None:
        raise NotFound(f"there is no user {request[_USER_NAME]!r}")
    return request.respond(_user_fields(user))


@routes.add(
    "PUT /v1/users/{name}",
    _USER_NAME,
    TIMEOUT,
    body=fields(
        component(
            "NewUser",
            record(optional={"roles": array(NAME_FIELD), "password": or_null(_PASSWORD), "limits": _LIMITS}),
        )
    ),
    returns=(structured("Replaced", _USER), structured("Created", _USER, status=201)),
    errors=(*WRITE_ERRORS, NotFound),
)
async def put_user(request: Request) -> Response:
    """Create a user, or change its roles and password.

    What isn't given stays as it is. `"password": null` removes it: then the user can only use tokens.
    `limits` are for each node; 0: unlimited.
    """
    accounts, name = request.database.accounts, request[_USER_NAME]
    body = await request.document()
    roles, password = body.get("roles"), body.get("password", "")
    if "roles" in body and not (isinstance(roles, list) and all(isinstance(each, str) for each in roles)):
        raise BadRequest("roles must be a list of names")
    stored: str | None = None
    if password is None:
        stored = ""
    elif "password" in body:
        if not _MIN_PASSWORD_CHARS <= len(password) <= MAX_CHARS:
            raise BadRequest(f"a password has {_MIN_PASSWORD_CHARS} to {MAX_CHARS} characters")
        stored = await asyncio.to_thread(hashed, password)
        if asyncio.get_running_loop().time() >= request.deadline:
            raise TimedOut("hashing the password took longer than the request's timeout: allow more time")
    limits = body.get("limits", {})
    if not isinstance(limits, dict):
        raise BadRequest("limits must be an object")
    check_fields(limits, _LIMITS)
    is_new = await accounts.put_user(
        name, roles=roles, password=stored, limits=limits, deadline=request.deadline
    )
    user = accounts.user(name) or User(name)  # NB: it may be deleted by now
    return await changed(request, _user_fields(user), status=201 if is_new else 200)


@routes.add(
    "DELETE /v1/users/{name}",
    _USER_NAME,
    TIMEOUT,
    returns=structured("1, or 0 if it didn't exist", ACCOUNT_DELETED),
    errors=WRITE_ERRORS,
)
async def delete_user(request: Request) -> Response:
    """Delete a user and its tokens."""
    accounts = request.database.accounts
    return await deleted(request, await accounts.delete_user(request[_USER_NAME], deadline=request.deadline))


def _user_fields(user: User) -> dict[str, Any]:
    return {
        "name": user.name,
        "roles": list(user.roles),
        "has_password": bool(user.password),
        "limits": user.limits._asdict(),
    }


@routes.add(
    "PUT /v1/credentials",
    TIMEOUT,
    body=fields(component("CredentialsRule", record({"required": FLAG}))),
    returns=structured(
        "Whether this node requires them now",
        component("Credentials", record({"required": FLAG}, UNCONFIRMED)),
    ),
    errors=WRITE_ERRORS,
)
async def require_credentials(request: Request) -> Response:
    """Require credentials at all nodes, or no longer.

    Nodes with a root token always require them.
    """
    accounts, required = request.database.accounts, (await request.document())["required"]
    await request.database.service.barrier(request.deadline)
    if required and not any(accounts.access(user.name).is_admin for user in accounts.users()):
        raise BadRequest(
            "the cluster would have no administrator: first create a user with the permission admin"
        )
    if required and request.database.sharding.shards is not None:
        request.database.shard_admin.require_node_credentials()
    await accounts.require_everywhere(request.deadline, required=required)
    return await changed(request, {"required": accounts.required})


async def changed(request: Request, document: dict[str, Any], status: int = 200) -> Response:
    """The response to a change of the accounts, once the other groups that can be reached have applied it."""
    database = request.database
    if database.sharding.is_home and (names := await database.shard_admin.copy_accounts(request.deadline)):
        document = {**document, "unconfirmed_groups": names}
    return request.respond(document, status=status)


async def deleted(request: Request, existed: bool) -> Response:
    """The response to a deletion."""
    return await changed(request, {"deleted": int(existed), "revision": request.database.revision})
