"""Tests for when a node reports itself as idle. ``tools/mutants/idle_followers.py`` shows the effects."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest

from raftkv import Node
from tests.support.virtual_time import deadline_after
from tools.harness.embedded import make_configs
from tools.harness.word_list import WordListMachine

# Longer than it takes to become idle and report it.
LONG_S = 3


@asynccontextmanager
async def two_nodes(directory: Path, *, with_machines: bool = False) -> AsyncIterator[list[Node]]:
    async with AsyncExitStack() as stack:
        nodes = [
            Node(config, WordListMachine() if with_machines else None)
            for config in make_configs(directory, 2)
        ]
        for node in nodes:
            await stack.enter_async_context(node)
        for node in nodes:
            await node.barrier()
        yield nodes


async def is_peer_idle(node: Node) -> bool:
    await asyncio.sleep(LONG_S)
    (peer,) = node._started_runtime.service.peers()
    assert peer.status is not None
    return "idle" in peer.status


@pytest.mark.slow
async def test_node_is_not_idle_while_read_waits_for_revision(tmp_path: Path) -> None:
    async with two_nodes(tmp_path) as (one, other):
        assert await is_peer_idle(one)
        waiting = asyncio.ensure_future(
            other._started_runtime.service.wait_for_revision(100, deadline_after(60_000))
        )
        assert not await is_peer_idle(one)
        waiting.cancel()
        assert await is_peer_idle(one)


async def test_node_with_custom_state_machine_does_not_report_idle(tmp_path: Path) -> None:
    async with two_nodes(tmp_path, with_machines=True) as (one, _):
        assert not await is_peer_idle(one)
