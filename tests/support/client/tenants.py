"""A node that requires credentials, with clients for its administrator and its tenants."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from dataclasses import dataclass

import pytest

from raftkv import AsyncClient
from tests.support.api.accounts import ROOT_TOKEN
from tests.support.api.node import RestNode
from tests.support.client.node import REALISTIC_LIMITS, running_cluster_clock
from tests.support.virtual_time import MemoryLoop


@dataclass
class SharedNode:
    node: RestNode
    admin: AsyncClient
    stack: AsyncExitStack

    async def add_tenant(self, prefix: str, max_bytes: int | None = None) -> AsyncClient:
        created = await self.admin.tenants.create(prefix, max_bytes=max_bytes)
        return await self.stack.enter_async_context(
            AsyncClient(self.node.url, token=created.token, learn=False)
        )


@pytest.fixture
async def shared(loop: MemoryLoop) -> AsyncIterator[SharedNode]:
    async with (
        RestNode(loop, REALISTIC_LIMITS, root_token=ROOT_TOKEN) as node,
        running_cluster_clock(node.service),
        AsyncClient(node.url, token=ROOT_TOKEN, learn=False) as admin,
        AsyncExitStack() as stack,
    ):
        yield SharedNode(node, admin, stack)
