"""Conversion of raftkv's users, roles and permissions to etcd's, for the ``Auth`` service and snapshot files.

etcd's READ permission maps to the actions ``read`` and ``watch``, and its root role maps to ``admin``.
"""

from bisect import insort
from operator import itemgetter

from raftkv.database.auth.account_rows import Role, User
from raftkv.database.auth.accounts import ROOT, AccountStore
from raftkv.database.auth.passwords import is_supported_bcrypt_hash
from raftkv.database.auth.permissions import Action, Permission
from raftkv.database.large_requests import TimeSlicer
from raftkv.features.etcd.formats.messages import Fields
from raftkv.features.etcd.formats.snapshot_file import SnapshotAccounts
from raftkv.state_machine.store.row import to_client_key

_READ_ACTIONS = frozenset({Action.READ, Action.WATCH})
_WRITE_ACTIONS = frozenset({Action.WRITE})
# The values of etcd's ``permType``.
_PERM_READ = 0
_PERM_WRITE = 1
_PERM_READ_WRITE = 2
ACTIONS_BY_PERM_TYPE = {
    _PERM_READ: _READ_ACTIONS,
    _PERM_WRITE: _WRITE_ACTIONS,
    _PERM_READ_WRITE: _READ_ACTIONS | _WRITE_ACTIONS,
}


def permission_to_fields(permission: Permission) -> Fields:
    actions, start, end = permission
    if actions <= _READ_ACTIONS:
        perm_type = _PERM_READ
    elif actions == _WRITE_ACTIONS:
        perm_type = _PERM_WRITE
    else:
        perm_type = _PERM_READ_WRITE

    key = to_client_key(start)
    if end == start + b"\0":
        range_end = b""  # A single key.
    elif end:
        range_end = to_client_key(end)
    else:
        range_end = b"\0"  # No upper bound.
    return {"permType": perm_type, "key": key, "range_end": range_end}


async def export_accounts(accounts: AccountStore) -> SnapshotAccounts:
    """Convert the current users and roles to etcd's. Rights that etcd can't express are left out."""
    requires_credentials, users, roles = accounts.auth_required, accounts.iter_users(), accounts.iter_roles()
    slicer = TimeSlicer()
    admin_roles = {ROOT}
    exported_roles = []
    for role in roles:
        if any(Action.ADMIN in permission.actions for permission in role.permissions):
            admin_roles.add(role.name)
        elif role.name == ROOT:
            # In etcd, the name alone would make its users administrators.
            admin_roles.remove(ROOT)
            continue
        exported_roles.append(_export_role(role))
        await slicer.maybe_yield()
    exported_users = await slicer.collect(_export_user(user, admin_roles) for user in users)
    if requires_credentials and all(user["name"] != ROOT.encode() for user in exported_users):
        # The user of the root token has no row, but nobody could administer etcd without it.
        insort(exported_users, _export_user(User(ROOT), admin_roles), key=itemgetter("name"))
    return SnapshotAccounts(requires_credentials, exported_users, exported_roles)


def _export_user(user: User, admin_roles: set[str]) -> Fields:
    roles = set(user.roles) - {ROOT}
    if user.name == ROOT or not admin_roles.isdisjoint(user.roles):
        roles.add(ROOT)
    # etcd only knows bcrypt, and no password matches an empty hash. With the option ``no_password``, etcd
    # would also ignore a password that an administrator sets later.
    password = user.password_hash.encode() if is_supported_bcrypt_hash(user.password_hash) else b""
    return {"name": user.name.encode(), "password": password, "roles": sorted(roles), "options": {}}


def _export_role(role: Role) -> Fields:
    permissions = []
    for actions, start, end in role.permissions:
        # ``admin`` becomes the root role of each user instead. etcd's READ allows both reading and watching.
        expressible = actions & _WRITE_ACTIONS
        if actions >= _READ_ACTIONS:
            expressible |= _READ_ACTIONS
        # etcd could take an empty range for an unbounded one.
        if expressible and (end is None or start < end):
            permissions.append(permission_to_fields(Permission(expressible, start, end)))
    return {"name": role.name.encode(), "keyPermission": sorted(permissions, key=itemgetter("key"))}
