"""A node that requires credentials, and a user whose token and role can change."""

from __future__ import annotations

from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from raftkv import AsyncClient, Permission
from tests.support.api.node import RestNode
from tests.support.client.node import ROOMY_LIMITS, passing_time
from tests.support.virtual_time import MemoryLoop

ROOT = "0123456789abcdef0123"


class Account:
    """A user and their token file."""

    def __init__(self, node: RestNode, admin: AsyncClient, file: Path) -> None:
        self.node = node
        self.admin = admin
        self.file = file
        self._token_id = ""

    async def renew(self) -> None:
        created = await self.admin.tokens.create("shop")
        self._token_id = created.id
        self.file.write_text(created.token)

    async def expire(self) -> None:
        await self.admin.tokens.delete(self._token_id)

    async def allow(self, actions: Sequence[Any] = ("read", "write", "watch"), prefix: str = "") -> None:
        await self.admin.roles.set("shop", [Permission(tuple(actions), prefix=prefix)])

    def client(self) -> AsyncClient:
        return AsyncClient(self.node.url, token=self.file, learn=False)


@pytest.fixture
async def account(loop: MemoryLoop, tmp_path: Path) -> AsyncIterator[Account]:
    async with (
        RestNode(loop, ROOMY_LIMITS, root_token=ROOT) as node,
        passing_time(node.service),
        AsyncClient(node.url, token=ROOT, learn=False) as admin,
    ):
        account = Account(node, admin, tmp_path / "token")
        await account.allow()
        await admin.users.set("shop", roles=["shop"])
        await account.renew()
        yield account
