"""``/v1/users``, for administrators. Passwords are never returned. docs/operations/security.md explains
users.
"""

from __future__ import annotations

import asyncio
import re
from typing import Annotated

import msgspec
from msgspec import UNSET, Meta, UnsetType

from raftkv.api.http.documents import Document, Natural, described
from raftkv.api.http.limits import ApiLimits
from raftkv.api.http.parameters import READ, TIMEOUT, WRITE_ERRORS, Parameter, decoded, text
from raftkv.api.http.request import Request
from raftkv.api.http.response import Response
from raftkv.api.http.routes import Routes, fields, structured
from raftkv.database.auth import account_rows
from raftkv.database.auth.account_rows import NAME_PATTERN, NAME_RULE_TEXT
from raftkv.database.auth.passwords import MAX_PASSWORD_CHARS, hash_password
from raftkv.database.large_requests import TimeSlicer
from raftkv.errors import BadRequest, NotFound, TimedOut

routes = Routes("accounts", served_by="home_cluster")

_MIN_PASSWORD_CHARS = 8
_MAX_LIMIT = 1_000_000_000


def account_name(
    name: str,
    component: str,
    of: str,
    pattern: str = NAME_PATTERN,
    form: str = NAME_RULE_TEXT,
) -> Parameter[str]:
    """Declare a path parameter that names a user, role or token.

    ``of`` describes the parameter, and ``form`` describes ``pattern`` in words, for the error message.
    """

    def parse(data: bytes, _: ApiLimits) -> str:
        if re.fullmatch(pattern, decoded(data)) is None or decoded(data).encode() != data:
            raise BadRequest(f"{of} {form}, got {decoded(data)[:100]!r}")
        return decoded(data)

    return Parameter(name, of, text(pattern=f"^{pattern}$"), parse, "", "path", component=component)


_USER_NAME = account_name("name", "UserName", "The user's name")
AccountName = Annotated[str, described(pattern=f"^{NAME_PATTERN}$")]
_Password = Annotated[str, described(minLength=_MIN_PASSWORD_CHARS, maxLength=MAX_PASSWORD_CHARS)]
_Limit = Annotated[int, Meta(ge=0, le=_MAX_LIMIT)] | UnsetType


class AccountChange(Document, kw_only=True):
    """The fields that the responses to all changes of users, roles and tokens have in common."""

    unconfirmed_groups: (
        Annotated[
            list[str],
            Meta(
                description="After a change in a sharded store: the groups that may not have applied it yet"
            ),
        ]
        | UnsetType
    ) = UNSET


class AccountDeleted(AccountChange):
    """The result of deleting a user, role or token. `deleted` is 1, or 0 if it didn't exist."""

    deleted: Natural
    revision: Natural


class UserLimits(Document):
    """The limits of a user. Each node applies them separately. 0 means unlimited."""

    requests_per_s: _Limit = UNSET
    connections: _Limit = UNSET
    watches: _Limit = UNSET


class NewUser(Document):
    """The roles, password and limits that a user is to have. What isn't given stays as it is."""

    roles: list[AccountName] | UnsetType = UNSET
    password: _Password | UnsetType | None = UNSET
    limits: UserLimits = msgspec.field(default_factory=UserLimits)


class User(AccountChange):
    """A user with its roles and limits. The password is never returned."""

    name: str
    roles: list[str]
    has_password: bool
    limits: UserLimits


class Users(Document):
    """The list of all users."""

    users: list[User]


class CredentialsRule(Document):
    """Whether the nodes are to require credentials."""

    required: bool


class Credentials(AccountChange):
    """Whether the answering node requires credentials."""

    required: bool


@routes.add("GET /v1/users", *READ, returns=structured("The users", Users))
async def list_users(request: Request) -> Response:
    """List the users."""
    await request.refresh()
    users = await TimeSlicer().collect(map(_user, request.database.accounts.iter_users()))
    return request.respond(Users(users))


@routes.add(
    "GET /v1/users/{name}", _USER_NAME, *READ, returns=structured("The user", User), errors=(NotFound,)
)
async def get_user(request: Request) -> Response:
    """Show a user."""
    await request.refresh()
    user = request.database.accounts.get_user(request[_USER_NAME])
    if user is None:
        raise NotFound(f"there is no user {request[_USER_NAME]!r}")
    return request.respond(_user(user))


@routes.add(
    "PUT /v1/users/{name}",
    _USER_NAME,
    TIMEOUT,
    body=fields(NewUser),
    returns=(structured("Replaced", User), structured("Created", User, status=201)),
    errors=(*WRITE_ERRORS, NotFound),
)
async def put_user(request: Request) -> Response:
    """Create a user, or change its roles and password.

    What isn't given stays as it is. `"password": null` removes the password: then the user can only use
    tokens. Each node applies the `limits` separately, and 0 means unlimited.
    """
    accounts = request.database.accounts
    name = request[_USER_NAME]
    body = await request.document(NewUser)
    roles = None if body.roles is UNSET else body.roles
    password = body.password
    stored: str | None = None
    if password is None:
        stored = ""
    elif password is not UNSET:
        if not _MIN_PASSWORD_CHARS <= len(password) <= MAX_PASSWORD_CHARS:
            raise BadRequest(f"a password has {_MIN_PASSWORD_CHARS} to {MAX_PASSWORD_CHARS} characters")
        stored = await asyncio.to_thread(hash_password, password)
        if asyncio.get_running_loop().time() >= request.deadline:
            raise TimedOut("hashing the password took longer than the request's timeout: allow more time")
    limits = msgspec.to_builtins(body.limits)
    is_new = await accounts.put_user(
        name, roles=roles, password=stored, limits=limits, deadline=request.deadline
    )

    # Another request may have deleted the user by now.
    user = accounts.get_user(name) or account_rows.User(name)
    return await changed(request, _user(user), status=201 if is_new else 200)


@routes.add(
    "DELETE /v1/users/{name}",
    _USER_NAME,
    TIMEOUT,
    returns=structured("`deleted` is 1, or 0 if the user didn't exist", AccountDeleted),
    errors=WRITE_ERRORS,
)
async def delete_user(request: Request) -> Response:
    """Delete a user and its tokens."""
    accounts = request.database.accounts
    return await deleted(request, await accounts.delete_user(request[_USER_NAME], deadline=request.deadline))


def _user(user: account_rows.User) -> User:
    return User(user.name, list(user.roles), bool(user.password_hash), UserLimits(*user.limits))


@routes.add(
    "PUT /v1/credentials",
    TIMEOUT,
    body=fields(CredentialsRule),
    returns=structured("Whether this node requires them now", Credentials),
    errors=WRITE_ERRORS,
)
async def require_credentials(request: Request) -> Response:
    """Set whether all nodes require credentials.

    Nodes with a root token always require them.
    """
    accounts = request.database.accounts
    required = (await request.document(CredentialsRule)).required
    await request.database.service.read_barrier(request.deadline)
    if required and not any(accounts.get_permissions(user.name).is_admin for user in accounts.iter_users()):
        raise BadRequest(
            "the cluster would have no administrator: first create a user with the permission admin"
        )
    if required and request.database.sharding.shards is not None:
        request.database.shard_admin.require_node_credentials()
    await accounts.set_auth_required(request.deadline, required=required)
    return await changed(request, Credentials(accounts.auth_required))


async def changed(request: Request, document: AccountChange, status: int = 200) -> Response:
    """Respond to a change of the accounts, once the other groups that can be reached have applied it."""
    database = request.database
    if database.sharding.is_home and (names := await database.shard_admin.copy_accounts(request.deadline)):
        document.unconfirmed_groups = names
    return request.respond(document, status=status)


async def deleted(request: Request, existed: bool) -> Response:
    """Respond to the deletion of a user, role or token."""
    return await changed(request, AccountDeleted(int(existed), request.database.revision))
