"""Implements etcd's gRPC service ``Auth`` with raftkv's own users and roles.

etcd's permission READ means ``read`` and ``watch``, and its role root means ``admin``.
"""

from __future__ import annotations

import asyncio
from base64 import b64decode
from collections.abc import Callable
from contextlib import suppress

from raftkv.database.auth.account_rows import Role, User, is_name
from raftkv.database.auth.accounts import ROOT, Accounts
from raftkv.database.auth.passwords import MAX_CHARS, hashed, is_bcrypt
from raftkv.database.auth.permissions import Action, Permission
from raftkv.database.large_requests import TimeSlice
from raftkv.errors import BadRequest, Unauthenticated
from raftkv.etcd.api.calls import EtcdCall, method
from raftkv.etcd.api.keys import span_of
from raftkv.etcd.api.status import Code, Status, impossible, invalid
from raftkv.etcd.formats.messages import Fields, Message
from raftkv.state_machine.store.row import to_client_key

_AUTH = "etcdserverpb.Auth"
_READ = frozenset({Action.READ, Action.WATCH})
_WRITE = frozenset({Action.WRITE})
_ACTIONS = dict(enumerate([_READ, _WRITE, _READ | _WRITE]))
_ADMIN = Permission(frozenset({Action.ADMIN}))


@method(f"{_AUTH}.Authenticate", "auth/authenticate", is_open=True, is_read=True)
async def authenticate(call: EtcdCall, request: Message) -> Fields:
    database = call.database
    await database.accounts.catch_up(call.deadline)
    if not database.accounts.required:
        raise impossible("authentication is not enabled")
    try:
        source = call.connection.client, request.name
        token, call.database = await call.context.logins.log_in(
            source, request.password, call.context.timeout_s
        )
    except Unauthenticated:
        raise invalid("authentication failed, invalid user ID or password") from None
    return {"header": call.header(), "token": token}


@method(f"{_AUTH}.AuthEnable", "auth/enable")
async def enable(call: EtcdCall, request: Message) -> Fields:
    accounts = await _current(call)
    if not accounts.required:
        if (root := accounts.user(ROOT)) is None:
            raise impossible("root user does not exist")
        if ROOT not in root.roles:
            raise impossible("root user does not have root role")
    await accounts.require_everywhere(call.deadline)
    return {"header": call.header()}


@method(f"{_AUTH}.AuthDisable", "auth/disable")
async def disable(call: EtcdCall, request: Message) -> Fields:
    if call.database.accounts.root_digests:
        raise Status(Code.FAILED_PRECONDITION, "raftkv: first restart the nodes without --root-token-file")
    await call.database.accounts.require_everywhere(call.deadline, required=False)
    return {"header": call.header()}


@method(f"{_AUTH}.AuthStatus", "auth/status", is_read=True)
async def status(call: EtcdCall, request: Message) -> Fields:
    accounts = await _current(call)
    return {"header": call.header(), "enabled": accounts.required, "authRevision": 1 + accounts.changes}


async def _current(call: EtcdCall) -> Accounts:
    await call.database.service.barrier(call.deadline)
    return call.database.accounts


def _own(call: EtcdCall) -> User | None:
    """Returns the calling user, if any. Users may see their own roles."""
    session = call.database.session
    return None if session is None else call.context.database.accounts.user(session.user)


def _protect_root(call: EtcdCall, *names: str) -> None:
    if call.database.accounts.required and set(names) == {ROOT}:
        raise invalid("invalid auth management")


# -- users -------------------------------------------------------------------------------------------------


@method(f"{_AUTH}.UserAdd", "auth/user/add")
async def add_user(call: EtcdCall, request: Message) -> Fields:
    accounts = call.database.accounts
    if not request.name:
        raise invalid("user name is empty")
    password = "" if request.options.no_password else await _stored_password(request)

    def added(before: User | None) -> User:
        if before is not None:
            raise impossible("user name already exists")
        return User(request.name, password=password)

    await accounts.update_user(request.name, added, deadline=call.deadline)
    return {"header": call.header()}


@method(f"{_AUTH}.UserGet", "auth/user/get", is_read=True)
async def get_user(call: EtcdCall, request: Message) -> Fields:
    await call.database.service.barrier(call.deadline)
    own = _own(call)
    user = own if own and own.name == request.name else call.database.accounts.user(request.name)
    return {"header": call.header(), "roles": list(_user(user).roles)}


@method(f"{_AUTH}.UserList", "auth/user/list", is_read=True)
async def list_users(call: EtcdCall, request: Message) -> Fields:
    names = await TimeSlice().collect(each.name for each in (await _current(call)).users())
    return {"header": call.header(), "users": names}


@method(f"{_AUTH}.UserDelete", "auth/user/delete")
async def delete_user(call: EtcdCall, request: Message) -> Fields:
    _protect_root(call, request.name)
    if not await call.database.accounts.delete_user(request.name, deadline=call.deadline):
        raise impossible("user name not found")
    return {"header": call.header()}


@method(f"{_AUTH}.UserChangePassword", "auth/user/changepw")
async def change_password(call: EtcdCall, request: Message) -> Fields:
    call.database.etcd.require_admin()
    password = await _stored_password(request)
    return await _change_user(call, request.name, lambda user: user._replace(password=password))


@method(f"{_AUTH}.UserGrantRole", "auth/user/grant")
async def grant_role(call: EtcdCall, request: Message) -> Fields:
    def granted(user: User) -> User:
        if request.role != ROOT:
            _role(call.database.accounts.role(request.role))
        return user._replace(roles=(*user.roles, request.role))

    return await _change_user(call, request.user, granted)


@method(f"{_AUTH}.UserRevokeRole", "auth/user/revoke")
async def revoke_role(call: EtcdCall, request: Message) -> Fields:
    def revoked(user: User) -> User:
        if request.role not in user.roles:
            raise impossible("role is not granted to the user")
        return user._replace(roles=tuple(each for each in user.roles if each != request.role))

    _protect_root(call, request.name, request.role)
    return await _change_user(call, request.name, revoked)


async def _change_user(call: EtcdCall, name: str, changed: Callable[[User], User]) -> Fields:
    accounts = call.database.accounts
    if not is_name(name):
        raise impossible("user name not found")
    await accounts.update_user(name, lambda user: changed(_user(user)), deadline=call.deadline)
    return {"header": call.header()}


def _user(found: User | None) -> User:
    if found is None:
        raise impossible("user name not found")
    return found


async def _stored_password(request: Message) -> str:
    if request.password or not request.hashedPassword:
        if len(request.password) > MAX_CHARS:
            raise BadRequest(f"a password has at most {MAX_CHARS} characters")
        return await asyncio.to_thread(hashed, request.password)
    with suppress(ValueError):
        if is_bcrypt(stored := b64decode(request.hashedPassword).decode()):
            return stored
    raise BadRequest("hashedPassword must be a bcrypt hash with a cost of at most 15, in base64")


# -- roles -------------------------------------------------------------------------------------------------


@method(f"{_AUTH}.RoleAdd", "auth/role/add")
async def add_role(call: EtcdCall, request: Message) -> Fields:
    def added(before: Role | None) -> list[Permission]:
        if before is not None:
            raise impossible("role name already exists")
        return [_ADMIN] if request.name == ROOT else []

    accounts = call.database.accounts
    if not request.name:
        raise invalid("role name is empty")
    await accounts.update_role(request.name, added, deadline=call.deadline)
    return {"header": call.header()}


@method(f"{_AUTH}.RoleGet", "auth/role/get", is_read=True)
async def get_role(call: EtcdCall, request: Message) -> Fields:
    await call.database.service.barrier(call.deadline)
    own = _own(call)
    database = call.context.database if own and request.role in own.roles else call.database
    role = _role(database.accounts.role(request.role))
    shown = [each for each in role.permissions if role.name != ROOT or each != _ADMIN]
    return {"header": call.header(), "perm": [_fields(each) for each in shown]}


@method(f"{_AUTH}.RoleList", "auth/role/list", is_read=True)
async def list_roles(call: EtcdCall, request: Message) -> Fields:
    names = await TimeSlice().collect(each.name for each in (await _current(call)).roles())
    return {"header": call.header(), "roles": names}


@method(f"{_AUTH}.RoleDelete", "auth/role/delete")
async def delete_role(call: EtcdCall, request: Message) -> Fields:
    _protect_root(call, request.role)
    if not await call.database.accounts.delete_role(request.role, deadline=call.deadline):
        raise impossible("role name not found")
    return {"header": call.header()}


@method(f"{_AUTH}.RoleGrantPermission", "auth/role/grant")
async def grant_permission(call: EtcdCall, request: Message) -> Fields:
    call.database.etcd.require_admin()
    given = request.perm
    if not request.HasField("perm") or given.permType not in _ACTIONS:
        raise invalid("permission not given")
    if not (given.key or given.range_end):
        raise invalid("invalid auth management")
    new = Permission(_ACTIONS[given.permType], *span_of(given.key or b"\0", given.range_end))

    def granted(role: Role | None) -> list[Permission]:
        return sorted([*_without(role, given), new], key=lambda each: each.start)

    return await _change_role(call, request.name, granted)


@method(f"{_AUTH}.RoleRevokePermission", "auth/role/revoke")
async def revoke_permission(call: EtcdCall, request: Message) -> Fields:
    def revoked(role: Role | None) -> list[Permission]:
        if len(left := _without(role, request)) == len(_role(role).permissions):
            raise impossible("permission is not granted to the role")
        return left

    return await _change_role(call, request.role, revoked)


async def _change_role(
    call: EtcdCall, name: str, changed: Callable[[Role | None], list[Permission]]
) -> Fields:
    accounts = call.database.accounts
    if not is_name(name):
        raise impossible("role name not found")
    await accounts.update_role(name, changed, deadline=call.deadline)
    return {"header": call.header()}


def _role(found: Role | None) -> Role:
    if found is None:
        raise impossible("role name not found")
    return found


def _without(role: Role | None, keys: Message) -> list[Permission]:
    """Returns the role's permissions, except those for exactly these keys."""
    span = span_of(keys.key or b"\0", keys.range_end)
    return [each for each in _role(role).permissions if each[1:] != span or Action.ADMIN in each.actions]


def _fields(permission: Permission) -> Fields:
    actions, start, end = permission
    return {
        "permType": 0 if actions <= _READ else 1 if actions == _WRITE else 2,
        "key": to_client_key(start),
        "range_end": b"" if end == start + b"\0" else to_client_key(end) if end else b"\0",
    }
