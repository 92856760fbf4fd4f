"""``/v1/roles``, for administrators. docs/operations/security.md explains permissions."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from aiohttp.web import Response

from raftkv.api.admin.users import ACCOUNT_DELETED, UNCONFIRMED, account_name, changed, deleted
from raftkv.api.http.formats import Fields, bytes_of
from raftkv.api.http.parameters import READ, TIMEOUT, WRITE_ERRORS
from raftkv.api.http.request import Request
from raftkv.api.http.routes import Routes, fields, structured
from raftkv.api.http.schema import Schema, array, component, record, text
from raftkv.api.rest.operations import range_of
from raftkv.database import prefix_end
from raftkv.database.auth.account_rows import Role
from raftkv.database.auth.accounts import MAX_ROLE_PERMISSIONS
from raftkv.database.auth.permissions import KEY_ACTIONS, Action, Permission
from raftkv.database.large_requests import TimeSlice
from raftkv.errors import BadRequest, NotFound
from raftkv.kv.store.row import FIRST_KEY

routes = Routes("accounts")

_MAX_DOCUMENT_BYTES = 256 << 10
_RANGE_FIELDS = ("key", "prefix", "start", "end")
_ROLE_NAME = account_name("name", "RoleName", "The role's name")
_KEY_ACTIONS = array(text(enum=[str(action) for action in KEY_ACTIONS])) | {"minItems": 1}


def _permission() -> Schema:
    """On one key, the keys with a prefix, those of a range, or (``admin``) everything."""
    admin = record({"actions": array({"const": "admin"}) | {"minItems": 1}})
    some = [
        record({"actions": _KEY_ACTIONS}, data=data, optional_data=more)
        for data, more in (
            ({"key": text(minLength=1, pattern="^[^\\x00]")}, {}),
            ({"prefix": text(pattern="^([^\\x00]|$)")}, {}),
            ({"start": text(pattern="^([^\\x00]|$)")}, {"end": text(minLength=1)}),
        )
    ]
    return {"anyOf": [admin, *some]}


_PERMISSIONS = array(component("Permission", _permission())) | {"maxItems": MAX_ROLE_PERMISSIONS}
_ROLE = component("Role", record({"name": text(), "permissions": _PERMISSIONS}, UNCONFIRMED))


@routes.add(
    "GET /v1/roles",
    *READ,
    returns=structured("The roles", component("Roles", record({"roles": array(_ROLE)}))),
)
async def list_roles(request: Request) -> Response:
    """List the roles and their permissions."""
    await request.refresh()
    roles = request.database.accounts.roles()
    listed = await TimeSlice().collect(_role_fields(each, request.form.fields) for each in roles)
    return request.respond({"roles": listed})


@routes.add(
    "GET /v1/roles/{name}", _ROLE_NAME, *READ, returns=structured("The role", _ROLE), errors=(NotFound,)
)
async def get_role(request: Request) -> Response:
    """Show a role's permissions."""
    await request.refresh()
    role = request.database.accounts.role(request[_ROLE_NAME])
    if role is None:
        raise NotFound(f"there is no role {request[_ROLE_NAME]!r}")
    return request.respond(_role_fields(role, request.form.fields))


@routes.add(
    "PUT /v1/roles/{name}",
    _ROLE_NAME,
    TIMEOUT,
    body=fields(component("NewRole", record({"permissions": _PERMISSIONS}))),
    returns=(structured("Replaced", _ROLE), structured("Created", _ROLE, status=201)),
    errors=WRITE_ERRORS,
)
async def put_role(request: Request) -> Response:
    """Create a role, or replace its permissions.

    A permission has `actions`, and the keys that they are allowed on: `key`, `prefix`, or `start` and `end`.
    `admin` allows everything.
    """
    accounts, name = request.database.accounts, request[_ROLE_NAME]
    given = (await request.document(_MAX_DOCUMENT_BYTES))["permissions"]
    if not isinstance(given, list) or len(given) > MAX_ROLE_PERMISSIONS:
        raise BadRequest(
            f"permissions must be a list of at most {MAX_ROLE_PERMISSIONS}: grant prefixes, not each key"
        )
    role = Role(name, tuple(_parse_permission(each) for each in given))
    is_new = await accounts.put_role(name, role.permissions, deadline=request.deadline)
    return await changed(request, _role_fields(role, request.form.fields), status=201 if is_new else 200)


@routes.add(
    "DELETE /v1/roles/{name}",
    _ROLE_NAME,
    TIMEOUT,
    returns=structured("1, or 0 if it didn't exist", ACCOUNT_DELETED),
    errors=WRITE_ERRORS,
)
async def delete_role(request: Request) -> Response:
    """Delete a role. Its users lose its permissions."""
    accounts = request.database.accounts
    return await deleted(request, await accounts.delete_role(request[_ROLE_NAME], deadline=request.deadline))


def _parse_permission(given: Any) -> Permission:
    actions = given.get("actions") if isinstance(given, dict) else None
    if not isinstance(actions, list) or not actions or not all(each in list(Action) for each in actions):
        raise BadRequest(
            'a permission is like {"actions": ["read", "write", "watch"], "prefix": "app/"}, or '
            '{"actions": ["admin"]}'
        )
    known = {f"{name}{end}" for name in _RANGE_FIELDS for end in ("", "_base64")}
    if unknown := given.keys() - known - {"actions"}:
        raise BadRequest(f"a permission has no field {min(map(str, unknown))!r}")
    allowed = frozenset(map(Action, actions))
    if Action.ADMIN in allowed:
        if len(given) > 1 or len(allowed) > 1:
            raise BadRequest("admin allows everything: give no other actions, and no keys")
        return Permission(allowed)
    key = bytes_of(given, "key")
    if key is None:
        start, end = range_of(given)
        if end is not None and end <= start:
            raise BadRequest("a permission's range contains no key: start must be before end")
        return Permission(allowed, start, end)
    if not key or not key[0] or len(given) > 2:
        raise BadRequest(
            "give one key that isn't empty and doesn't begin with NUL, or a prefix, or start and end"
        )
    return Permission(allowed, key, key + b"\0")


def _role_fields(role: Role, fields: Fields) -> dict[str, Any]:
    return {"name": role.name, "permissions": [_permission_fields(each, fields) for each in role.permissions]}


def _permission_fields(permission: Permission, fields: Fields) -> Mapping[str, Any]:
    actions, start, end = permission
    shown: dict[str, Any] = {"actions": sorted(actions)}
    if Action.ADMIN in actions:
        return shown
    first = b"" if start == FIRST_KEY else start
    if end == start + b"\0":
        return shown | fields("key", start)
    if end == prefix_end(first):
        return shown | fields("prefix", first)
    return shown | fields("start", first) | ({} if end is None else fields("end", end))
