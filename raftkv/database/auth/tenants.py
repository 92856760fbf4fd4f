"""The accounts of a tenant: an ordinary role and an ordinary user, which are both named like its prefix."""

from raftkv.database.auth.account_rows import Role, User
from raftkv.database.auth.accounts import AccountStore
from raftkv.database.auth.permissions import KEY_ACTIONS, Permission, PermissionSet, format_permission
from raftkv.errors import BadRequest
from raftkv.protocol.tenants import check_tenant, find_overlapping_tenant, list_key_prefixes
from raftkv.state_machine.store.store import prefix_end


async def put_tenant(accounts: AccountStore, prefix: str, max_bytes: int | None, deadline: float) -> None:
    """Create what is missing of a tenant, and set its storage limit unless that is None.

    Raises ``BadRequest``, before any change, if ``prefix`` can't be a tenant.
    """
    try:
        check_tenant(prefix)
    except ValueError as error:
        raise BadRequest(str(error)) from None
    needed = [Permission(frozenset(KEY_ACTIONS), key, prefix_end(key)) for key in list_key_prefixes(prefix)]

    def update_role(role: Role | None) -> list[Permission]:
        if role is None:
            # A new role conflicts with any other change, so no overlapping tenant is created meanwhile.
            if other := find_overlapping_tenant(prefix, accounts.iter_names()):
                raise BadRequest(f"{prefix} overlaps the tenant {other}, and so they would share keys")
            return needed
        # Others may have this role, or an administrator may have restricted it.
        granted = PermissionSet(role.permissions)
        for actions, start, end in needed:
            if missing := [action for action in actions if not granted.permits_range(action, start, end)]:
                raise BadRequest(
                    f"the role {prefix} exists, and lacks {format_permission(missing, start, end)}. "
                    "Nothing was changed. Delete the role first, or use raftkv token create"
                )
        return list(role.permissions)

    def update_user(current: User | None) -> User:
        user = current or User(prefix)
        limits = user.limits if max_bytes is None else user.limits._replace(bytes=max_bytes)
        return user._replace(roles=(*user.roles, prefix), limits=limits)

    await accounts.update_role(prefix, update_role, deadline=deadline)
    await accounts.update_user(prefix, update_user, deadline=deadline)
