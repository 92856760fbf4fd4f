"""``/v1/roles``, for administrators. docs/operations/security.md explains permissions."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Annotated, Any, ClassVar

from msgspec import UNSET, Meta, UnsetType

from raftkv.api.admin.users import AccountChange, AccountDeleted, account_name, changed, deleted
from raftkv.api.http.documents import Document, Schema, described
from raftkv.api.http.parameters import READ, TIMEOUT, WRITE_ERRORS
from raftkv.api.http.request import Request
from raftkv.api.http.response import Response
from raftkv.api.http.routes import Routes, fields, structured
from raftkv.api.rest.key_ranges import SELECTIONS, Keys
from raftkv.database.auth import account_rows, permissions
from raftkv.database.auth.accounts import MAX_ROLE_PERMISSIONS
from raftkv.database.auth.permissions import Action
from raftkv.database.large_requests import TimeSlicer
from raftkv.errors import BadRequest, NotFound
from raftkv.state_machine.store.row import to_stored_key

routes = Routes("accounts", served_by="home_cluster")

_MAX_DOCUMENT_BYTES = 256 << 10
_ROLE_NAME = account_name("name", "RoleName", "The role's name")
_ADMIN: Schema = {"properties": {"actions": {"contains": {"const": "admin"}}}}


class NewPermission(Keys, kw_only=True):
    """Allows `actions` on one `key`, the keys with a `prefix`, or those from `start` to before `end`. `admin`
    allows everything, and stands alone.
    """

    rules: ClassVar[Schema] = {
        "if": _ADMIN,
        "then": {"maxProperties": 1, "properties": {"actions": {"items": {"const": "admin"}}}},
        "else": {"oneOf": SELECTIONS},
    }

    actions: Annotated[list[Action], Meta(min_length=1)]


class NewRole(Document):
    """The permissions that a role is to have."""

    permissions: Annotated[list[NewPermission], described(maxItems=MAX_ROLE_PERMISSIONS)]


class Permission(Document):
    """Actions, and the keys on which they are allowed."""

    actions: list[Action]
    key: bytes | UnsetType = UNSET
    prefix: bytes | UnsetType = UNSET
    start: bytes | UnsetType = UNSET
    end: bytes | UnsetType = UNSET


class Role(AccountChange):
    """A role and its permissions."""

    name: str
    permissions: list[Permission]


class Roles(Document):
    """The list of all roles."""

    roles: list[Role]


@routes.add("GET /v1/roles", *READ, returns=structured("The roles", Roles))
async def list_roles(request: Request) -> Response:
    """List the roles and their permissions."""
    await request.refresh()
    roles = request.database.accounts.iter_roles()
    return request.respond(Roles(await TimeSlicer().collect(map(_role, roles))))


@routes.add(
    "GET /v1/roles/{name}", _ROLE_NAME, *READ, returns=structured("The role", Role), errors=(NotFound,)
)
async def get_role(request: Request) -> Response:
    """Show a role's permissions."""
    await request.refresh()
    role = request.database.accounts.get_role(request[_ROLE_NAME])
    if role is None:
        raise NotFound(f"there is no role {request[_ROLE_NAME]!r}")
    return request.respond(_role(role))


@routes.add(
    "PUT /v1/roles/{name}",
    _ROLE_NAME,
    TIMEOUT,
    body=fields(NewRole),
    returns=(structured("Replaced", Role), structured("Created", Role, status=201)),
    errors=WRITE_ERRORS,
)
async def put_role(request: Request) -> Response:
    """Create a role, or replace its permissions.

    A permission has `actions`, and the keys that they are allowed on: `key`, `prefix`, or `start` and `end`.
    `admin` allows everything.
    """
    accounts = request.database.accounts
    name = request[_ROLE_NAME]
    given = (await request.document(NewRole, _MAX_DOCUMENT_BYTES)).permissions
    if len(given) > MAX_ROLE_PERMISSIONS:
        raise BadRequest(
            f"permissions must be a list of at most {MAX_ROLE_PERMISSIONS}: grant prefixes, not each key"
        )
    role = account_rows.Role(name, tuple(_parse_permission(each) for each in given))
    is_new = await accounts.put_role(name, role.permissions, deadline=request.deadline)
    return await changed(request, _role(role), status=201 if is_new else 200)


_ONE_PERMISSION: dict[str, Any] = {
    "body": fields(NewPermission),
    "returns": structured("The role after the change", Role),
    "errors": (NotFound, *WRITE_ERRORS),
}


@routes.add("POST /v1/roles/{name}/grant", _ROLE_NAME, TIMEOUT, **_ONE_PERMISSION)
async def grant_permission(request: Request) -> Response:
    """Add one permission to a role, and keep its others. Repeating this changes nothing."""
    return await _change_one(request, permissions.add_permission)


@routes.add("POST /v1/roles/{name}/revoke", _ROLE_NAME, TIMEOUT, **_ONE_PERMISSION)
async def revoke_permission(request: Request) -> Response:
    """Remove actions from a role's permission for exactly these keys. Repeating this changes nothing.

    It is refused if a wider permission of the role would still allow one of these actions on all the keys.
    """
    return await _change_one(request, permissions.remove_permission)


async def _change_one(
    request: Request,
    change: Callable[
        [Iterable[permissions.Permission], permissions.Permission], list[permissions.Permission]
    ],
) -> Response:
    accounts = request.database.accounts
    name = request[_ROLE_NAME]
    given = _parse_permission(await request.document(NewPermission, _MAX_DOCUMENT_BYTES))
    after = account_rows.Role(name, ())

    def permissions_after(before: account_rows.Role | None) -> Iterable[permissions.Permission]:
        nonlocal after
        if before is None:
            raise NotFound(f"there is no role {name!r}")
        after = account_rows.Role(name, tuple(change(before.permissions, given)))
        return after.permissions

    await accounts.update_role(name, permissions_after, deadline=request.deadline)
    return await changed(request, _role(after))


@routes.add(
    "DELETE /v1/roles/{name}",
    _ROLE_NAME,
    TIMEOUT,
    returns=structured("`deleted` is 1, or 0 if the role didn't exist", AccountDeleted),
    errors=WRITE_ERRORS,
)
async def delete_role(request: Request) -> Response:
    """Delete a role. Its users lose its permissions."""
    accounts = request.database.accounts
    return await deleted(request, await accounts.delete_role(request[_ROLE_NAME], deadline=request.deadline))


def _parse_permission(given: NewPermission) -> permissions.Permission:
    allowed = frozenset(given.actions)
    if Action.ADMIN in allowed:
        if given != NewPermission(actions=given.actions) or len(allowed) > 1:
            raise BadRequest("admin allows everything: give no other actions, and no keys")
        return permissions.Permission(allowed)
    selection = given.selection
    if isinstance(selection, bytes):
        if not selection:
            raise BadRequest("a key can't be empty: for all keys, give an empty prefix")
        return permissions.Permission(allowed, to_stored_key(selection), to_stored_key(selection) + b"\0")
    start, end = selection
    if end is not None and end <= start:
        raise BadRequest("a permission's range contains no key: start must be before end")
    return permissions.Permission(allowed, start, end)


def _role(role: account_rows.Role) -> Role:
    return Role(role.name, list(map(_permission, role.permissions)))


def _permission(permission: permissions.Permission) -> Permission:
    actions = sorted(permission.actions)
    start = permission.start
    end = permission.end
    if Action.ADMIN in actions:
        return Permission(actions)
    return Permission(actions, **permissions.range_to_selector(start, end))
