"""Tests for conditional writes during failover. The contract suite has plain writes and paused leaders."""

import asyncio
from pathlib import Path

import aiohttp
import pytest

from tools.harness.cluster import HarnessNode, ProcessCluster, launch_cluster


@pytest.mark.deep
async def test_compare_and_swap_is_linearizable_while_leaders_are_killed(tmp_path: Path) -> None:
    """Clients append tokens to one value with compare-and-swap, through all nodes, while leaders are killed.

    The value is its own history: every read and every acknowledged append must be a prefix of the final
    value, and at least as long as any value that a client had seen before the request.
    """
    async with launch_cluster(tmp_path) as cluster:
        assert (await cluster.put(cluster.nodes[0], "log", "")).status == 201
        history = _History()
        appenders = [asyncio.create_task(_append(cluster, history, number)) for number in range(9)]
        for _ in range(3):
            seen = history.known_tokens + 20
            await cluster.until(lambda seen=seen: history.known_tokens >= seen, f"{seen} appends")  # type: ignore[misc]
            leader = await cluster.leader()
            leader.kill()
            seen = history.known_tokens + 20
            await cluster.until(lambda seen=seen: history.known_tokens >= seen, f"{seen} appends")  # type: ignore[misc]
            await leader.wait_for_exit()
            leader.start()
            await cluster.leader()
        history.over = True
        await asyncio.gather(*appenders)
        last = (await cluster.get(cluster.nodes[0], "log")).raw.decode().split()
        assert len(set(last)) == len(last), "a token was appended twice"
        assert set(history.appended) <= set(last) <= set(history.appended) | history.unknown
        assert all(prefix == last[: len(prefix)] for prefix in history.prefixes)
        assert len(last) > 100


class _History:
    """The combined observations of all clients."""

    def __init__(self) -> None:
        self.over = False
        self.appended: list[str] = []
        self.unknown: set[str] = set()
        self.prefixes: list[list[str]] = []  # all values that were read or written
        self.known_tokens = 0  # length of the longest one; later reads must return at least that

    def saw(self, text: str, at_least: int) -> None:
        tokens = text.split()
        assert len(tokens) >= at_least, f"read {len(tokens)} tokens where {at_least} were known before"
        self.prefixes.append(tokens)
        self.known_tokens = max(self.known_tokens, len(tokens))


async def _append(cluster: ProcessCluster, history: _History, number: int) -> None:
    """Append tokens, each through the next node."""
    attempt = 0
    while not history.over:
        attempt += 1
        node = cluster.nodes[(number + attempt) % len(cluster.nodes)]
        token = f"{number}.{attempt}"
        await _append_once(cluster, history, node, token)


async def _append_once(cluster: ProcessCluster, history: _History, node: HarnessNode, token: str) -> None:
    known = history.known_tokens
    try:
        read = await cluster.get(node, "log")
        if read.status != 200:
            return
        history.saw(read.raw.decode(), known)
        known = history.known_tokens
        new = f"{read.raw.decode()} {token}"
        history.unknown.add(token)
        written = await cluster.put(node, "log", new, f"?if_revision={read.headers['Raftkv-Mod-Revision']}")
    except aiohttp.ClientError, TimeoutError:
        return  # the node is down
    if written.status == 200:
        history.unknown.discard(token)
        history.appended.append(token)
        history.saw(new, known)
    elif written.status == 412 or written.body.get("outcome") == "not_applied":
        history.unknown.discard(token)
