"""A node that requires credentials, and a user whose token and role can change."""

from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from typing import Any

import pytest

from raftkv import AsyncClient, Permission
from tests.support.api.node import RestNode
from tests.support.client.node import REALISTIC_LIMITS, running_cluster_clock
from tests.support.virtual_time import MemoryLoop

ROOT_TOKEN = "0123456789abcdef0123"


class Account:
    """A user and their token file."""

    def __init__(self, node: RestNode, admin: AsyncClient, file: Path) -> None:
        self.node = node
        self.admin = admin
        self.file = file
        self._token_id = ""

    async def renew_token(self) -> None:
        created = await self.admin.tokens.create("shop")
        self._token_id = created.id
        self.file.write_text(created.token)

    async def revoke_token(self) -> None:
        await self.admin.tokens.delete(self._token_id)

    async def allow(self, actions: Sequence[Any] = ("read", "write", "watch"), prefix: str = "") -> None:
        await self.admin.roles.set("shop", [Permission(tuple(actions), prefix=prefix)])

    def client(self) -> AsyncClient:
        return AsyncClient(self.node.url, token=self.file, learn=False)


@pytest.fixture
async def account(loop: MemoryLoop, tmp_path: Path) -> AsyncIterator[Account]:
    async with (
        RestNode(loop, REALISTIC_LIMITS, root_token=ROOT_TOKEN) as node,
        running_cluster_clock(node.service),
        AsyncClient(node.url, token=ROOT_TOKEN, learn=False) as admin,
    ):
        account = Account(node, admin, tmp_path / "token")
        await account.allow()
        await admin.users.set("shop", roles=["shop"])
        await account.renew_token()
        yield account
