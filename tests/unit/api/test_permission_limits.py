"""Tests for the limits on permissions per role and per user.

The limits exist because a user's first request merges all of their permissions.
"""

import asyncio
from math import inf
from typing import Any

import pytest

from raftkv.database.auth.accounts import MAX_ROLE_PERMISSIONS, MAX_USER_PERMISSIONS
from raftkv.database.auth.permissions import Action, Permission
from raftkv.errors import WorkBudgetExceeded
from tests.support.api.node import RestNode


def _permissions(count: int) -> list[Permission]:
    return [Permission(frozenset({Action.READ}), b"%d" % number, b"%d\0" % number) for number in range(count)]


def test_role_or_user_change_exceeding_permission_limit_is_rejected(node: RestNode) -> None:
    accounts = node.service.database.accounts

    def put_role(name: str, count: int) -> None:
        node.run(accounts.put_role(name, _permissions(count), deadline=inf))

    def assign_roles(*roles: str) -> None:
        node.run(accounts.put_user("ann", roles=roles, password_hash=None, deadline=inf))

    with pytest.raises(WorkBudgetExceeded, match="role large would have 1001 permissions"):
        put_role("large", MAX_ROLE_PERMISSIONS + 1)
    full = [f"full{number}" for number in range(MAX_USER_PERMISSIONS // MAX_ROLE_PERMISSIONS)]
    for name in full:
        put_role(name, MAX_ROLE_PERMISSIONS)
    put_role("one", 1)
    put_role("empty", 0)
    assign_roles(*full, "empty")
    changes = accounts.change_count
    with pytest.raises(WorkBudgetExceeded, match="user ann would have 3001 permissions"):
        assign_roles(*full, "one")
    with pytest.raises(WorkBudgetExceeded, match="user ann would have 3001 permissions"):
        put_role("empty", 1)
    assert accounts.change_count == changes
    put_role("one", 2)
    put_role("full0", 1)
    put_role("empty", 1)


def test_concurrent_role_updates_cannot_exceed_user_permission_limit(
    node: RestNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    accounts = node.service.database.accounts
    execute = node.service.database.execute
    roles = [f"role{number}" for number in range(5)]
    for name in roles:
        node.run(accounts.put_role(name, [], deadline=inf))
    node.run(accounts.put_user("ann", roles=roles, password_hash=None, deadline=inf))

    async def yield_then_execute(*arguments: Any, **options: Any) -> Any:
        await asyncio.sleep(0)
        return await execute(*arguments, **options)

    async def fill_all() -> list[Any]:
        full = _permissions(MAX_ROLE_PERMISSIONS)
        puts = [accounts.put_role(name, full, deadline=inf) for name in roles]
        return await asyncio.gather(*puts, return_exceptions=True)

    monkeypatch.setattr(node.service.database, "execute", yield_then_execute)
    assert sum(isinstance(result, WorkBudgetExceeded) for result in node.run(fill_all())) == 2
