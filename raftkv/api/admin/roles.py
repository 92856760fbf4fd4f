"""``/v1/roles``: role management for administrators. docs/operations/security.md explains permissions."""

from collections.abc import Callable, Iterable
from typing import Annotated, Any, ClassVar

from msgspec import UNSET, Meta, UnsetType

from raftkv.api.admin.users import (
    AccountChangeResponse,
    DeleteAccountResponse,
    account_name_param,
    propagate_accounts_and_respond,
    propagate_deletion_and_respond,
)
from raftkv.api.http.documents import ApiDocument, Schema, json_schema_extra
from raftkv.api.http.parameters import READ_PARAMS, TIMEOUT, WRITE_ERRORS
from raftkv.api.http.request import Request
from raftkv.api.http.response import Response
from raftkv.api.http.routes import RouteTable, body_spec, response_spec
from raftkv.api.rest.key_ranges import SELECTOR_SCHEMAS, KeyOrRangeSelector
from raftkv.database.auth import account_rows, permissions
from raftkv.database.auth.accounts import MAX_ROLE_PERMISSIONS
from raftkv.database.auth.permissions import Action
from raftkv.database.large_requests import TimeSlicer
from raftkv.errors import BadRequest, NotFound
from raftkv.state_machine.store.row import to_stored_key

routes = RouteTable("accounts", served_by="home_cluster")

_MAX_DOCUMENT_BYTES = 256 << 10
_ROLE_NAME = account_name_param("name", "RoleName", "The role's name")
# The JSON schema that matches a permission with the action ``admin``.
_ADMIN_SCHEMA: Schema = {"properties": {"actions": {"contains": {"const": "admin"}}}}


class PermissionRequest(KeyOrRangeSelector, kw_only=True):
    """Allows `actions` on one `key`, a `prefix`, or the keys from `start` to before `end`.

    `admin` allows everything, and must be used alone.
    """

    schema_rules: ClassVar[Schema] = {
        "if": _ADMIN_SCHEMA,
        "then": {"maxProperties": 1, "properties": {"actions": {"items": {"const": "admin"}}}},
        "else": {"oneOf": SELECTOR_SCHEMAS},
    }

    actions: Annotated[list[Action], Meta(min_length=1)]


class PutRoleRequest(ApiDocument):
    """A role's new permissions."""

    permissions: Annotated[list[PermissionRequest], json_schema_extra(maxItems=MAX_ROLE_PERMISSIONS)]


class Permission(ApiDocument):
    """Actions, and the keys on which they are allowed."""

    actions: list[Action]
    key: bytes | UnsetType = UNSET
    prefix: bytes | UnsetType = UNSET
    start: bytes | UnsetType = UNSET
    end: bytes | UnsetType = UNSET


class RoleResponse(AccountChangeResponse):
    """A role and its permissions."""

    name: str
    permissions: list[Permission]


class ListRolesResponse(ApiDocument):
    """The list of all roles."""

    roles: list[RoleResponse]


@routes.add("GET /v1/roles", *READ_PARAMS, returns=response_spec("The roles", ListRolesResponse))
async def list_roles(request: Request) -> Response:
    """List the roles and their permissions."""
    await request.wait_for_fresh_state()
    roles = request.database.accounts.iter_roles()
    return request.respond(ListRolesResponse(await TimeSlicer().collect(map(_build_role_response, roles))))


@routes.add(
    "GET /v1/roles/{name}",
    _ROLE_NAME,
    *READ_PARAMS,
    returns=response_spec("The role", RoleResponse),
    errors=(NotFound,),
)
async def get_role(request: Request) -> Response:
    """Show a role's permissions."""
    await request.wait_for_fresh_state()
    role = request.database.accounts.get_role(request[_ROLE_NAME])
    if role is None:
        raise NotFound(f"there is no role {request[_ROLE_NAME]!r}")
    return request.respond(_build_role_response(role))


@routes.add(
    "PUT /v1/roles/{name}",
    _ROLE_NAME,
    TIMEOUT,
    body=body_spec(PutRoleRequest),
    returns=(response_spec("Replaced", RoleResponse), response_spec("Created", RoleResponse, status=201)),
    errors=WRITE_ERRORS,
)
async def put_role(request: Request) -> Response:
    """Create a role, or replace its permissions.

    A permission has `actions`, and the keys that they are allowed on: `key`, `prefix`, or `start` and `end`.
    `admin` allows everything.
    """
    accounts = request.database.accounts
    name = request[_ROLE_NAME]
    requested = (await request.parse_body(PutRoleRequest, _MAX_DOCUMENT_BYTES)).permissions
    if len(requested) > MAX_ROLE_PERMISSIONS:
        raise BadRequest(
            f"permissions must be a list of at most {MAX_ROLE_PERMISSIONS} (a fixed limit): "
            "grant prefixes, not each key"
        )
    role = account_rows.Role(name, tuple(_parse_permission(permission) for permission in requested))
    is_new = await accounts.put_role(name, role.permissions, deadline=request.deadline)
    return await propagate_accounts_and_respond(
        request, _build_role_response(role), status=201 if is_new else 200
    )


_PERMISSION_ROUTE_OPTIONS: dict[str, Any] = {
    "body": body_spec(PermissionRequest),
    "returns": response_spec("The role after the change", RoleResponse),
    "errors": (NotFound, *WRITE_ERRORS),
}


@routes.add("POST /v1/roles/{name}/grant", _ROLE_NAME, TIMEOUT, **_PERMISSION_ROUTE_OPTIONS)
async def grant_permission(request: Request) -> Response:
    """Add one permission to a role's existing permissions. This is idempotent."""
    return await _grant_or_revoke_permission(request, permissions.add_permission)


@routes.add("POST /v1/roles/{name}/revoke", _ROLE_NAME, TIMEOUT, **_PERMISSION_ROUTE_OPTIONS)
async def revoke_permission(request: Request) -> Response:
    """Remove actions from a role's permission for exactly these keys. This is idempotent.

    The request fails if a wider permission of the role would still allow one of these actions on all the
    keys.
    """
    return await _grant_or_revoke_permission(request, permissions.remove_permission)


async def _grant_or_revoke_permission(
    request: Request,
    apply_change: Callable[
        [Iterable[permissions.Permission], permissions.Permission], list[permissions.Permission]
    ],
) -> Response:
    """Grant or revoke the permission in the request body, and respond with the updated role.

    ``apply_change`` takes the role's current permissions and the requested permission, and returns the new
    permissions.
    """
    accounts = request.database.accounts
    name = request[_ROLE_NAME]
    permission = _parse_permission(await request.parse_body(PermissionRequest, _MAX_DOCUMENT_BYTES))
    # ``compute_permissions`` overwrites this placeholder. ``update_role`` calls it again after each conflict,
    # so its last result is the one that was stored.
    updated_role = account_rows.Role(name, ())

    def compute_permissions(current_role: account_rows.Role | None) -> Iterable[permissions.Permission]:
        nonlocal updated_role
        if current_role is None:
            raise NotFound(f"there is no role {name!r}")
        updated_role = account_rows.Role(name, tuple(apply_change(current_role.permissions, permission)))
        return updated_role.permissions

    await accounts.update_role(name, compute_permissions, deadline=request.deadline)
    return await propagate_accounts_and_respond(request, _build_role_response(updated_role))


@routes.add(
    "DELETE /v1/roles/{name}",
    _ROLE_NAME,
    TIMEOUT,
    returns=response_spec("`deleted` is 1, or 0 if the role didn't exist", DeleteAccountResponse),
    errors=WRITE_ERRORS,
)
async def delete_role(request: Request) -> Response:
    """Delete a role. Its users lose its permissions."""
    accounts = request.database.accounts
    return await propagate_deletion_and_respond(
        request, await accounts.delete_role(request[_ROLE_NAME], deadline=request.deadline)
    )


def _parse_permission(requested: PermissionRequest) -> permissions.Permission:
    """Convert a requested permission to its internal form, which has a range of stored keys."""
    actions = frozenset(requested.actions)
    if Action.ADMIN in actions:
        # The two differ if the request sets any field besides ``actions``.
        selects_keys = requested != PermissionRequest(actions=requested.actions)
        if selects_keys or len(actions) > 1:
            raise BadRequest("admin allows everything: give no other actions, and no keys")
        return permissions.Permission(actions)
    selection = requested.key_or_range
    if isinstance(selection, bytes):
        if not selection:
            raise BadRequest("a key can't be empty: for all keys, give an empty prefix")
        # Appending NUL gives the next possible key, so this range contains exactly one key.
        return permissions.Permission(actions, to_stored_key(selection), to_stored_key(selection) + b"\0")
    start, end = selection
    if end is not None and end <= start:
        raise BadRequest("a permission's range contains no key: start must be before end")
    return permissions.Permission(actions, start, end)


def _build_role_response(role: account_rows.Role) -> RoleResponse:
    return RoleResponse(role.name, list(map(_build_permission_document, role.permissions)))


def _build_permission_document(permission: permissions.Permission) -> Permission:
    actions = sorted(permission.actions)
    if Action.ADMIN in actions:
        return Permission(actions)
    return Permission(actions, **permissions.range_to_selector(permission.start, permission.end))
