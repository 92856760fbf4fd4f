"""The number of permissions is limited: a user's first request merges them all."""

from __future__ import annotations

import asyncio
from math import inf
from typing import Any

import pytest

from raftkv.database.auth.accounts import MAX_ROLE_PERMISSIONS, MAX_USER_PERMISSIONS
from raftkv.database.auth.permissions import Action, Permission
from raftkv.errors import WorkBudgetExceeded
from tests.support.api.node import RestNode


def _permissions(count: int) -> list[Permission]:
    return [Permission(frozenset({Action.READ}), b"%d" % each, b"%d\0" % each) for each in range(count)]


def test_no_change_gives_a_user_too_many_permissions(node: RestNode) -> None:
    accounts = node.service.database.accounts

    def put_role(name: str, count: int) -> None:
        node.run(accounts.put_role(name, _permissions(count), deadline=inf))

    def give(*roles: str) -> None:
        node.run(accounts.put_user("ann", roles=roles, password_hash=None, deadline=inf))

    with pytest.raises(WorkBudgetExceeded, match="role large would have 1001 permissions"):
        put_role("large", MAX_ROLE_PERMISSIONS + 1)
    full = [f"full{number}" for number in range(MAX_USER_PERMISSIONS // MAX_ROLE_PERMISSIONS)]
    for name in full:
        put_role(name, MAX_ROLE_PERMISSIONS)
    put_role("one", 1)
    put_role("empty", 0)
    give(*full, "empty")
    changes = accounts.change_count
    with pytest.raises(WorkBudgetExceeded, match="user ann would have 3001 permissions"):
        give(*full, "one")
    with pytest.raises(WorkBudgetExceeded, match="user ann would have 3001 permissions"):
        put_role("empty", 1)
    assert accounts.change_count == changes
    put_role("one", 2)
    put_role("full0", 1)
    put_role("empty", 1)


def test_roles_that_grow_at_the_same_time(node: RestNode, monkeypatch: pytest.MonkeyPatch) -> None:
    accounts = node.service.database.accounts
    execute = node.service.database.execute
    roles = [f"role{number}" for number in range(5)]
    for name in roles:
        node.run(accounts.put_role(name, [], deadline=inf))
    node.run(accounts.put_user("ann", roles=roles, password_hash=None, deadline=inf))

    async def later(*arguments: Any, **options: Any) -> Any:
        await asyncio.sleep(0)
        return await execute(*arguments, **options)

    async def fill_all() -> list[Any]:
        full = _permissions(MAX_ROLE_PERMISSIONS)
        puts = [accounts.put_role(name, full, deadline=inf) for name in roles]
        return await asyncio.gather(*puts, return_exceptions=True)

    monkeypatch.setattr(node.service.database, "execute", later)
    assert sum(isinstance(each, WorkBudgetExceeded) for each in node.run(fill_all())) == 2
