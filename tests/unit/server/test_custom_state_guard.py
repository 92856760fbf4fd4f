"""Tests for members that run without the cluster's custom state machine, and for their repair."""

import asyncio
import shutil
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path
from typing import Any

import aiohttp
import pytest

from raftkv import AsyncClient, Node, node_config
from raftkv.config import Config
from raftkv.errors import BadRequest, ChangeRefused, FatalNodeError, RaftkvError
from raftkv.launcher import reserve_ports
from raftkv.server.bootstrap.force_new_cluster import load_surviving_node_state
from raftkv.server.membership.custom_state_guard import CustomStateGuard
from raftkv.storage.custom_state_marker import CUSTOM_STATE_MARKER_NAME, MISSING_STATE_MARKER_NAME
from raftkv.storage.disk import OsFileSystem
from tools.harness.embedded import make_configs
from tools.harness.waiting import DEADLINE_S, until
from tools.harness.word_list import WordListMachine

pytestmark = pytest.mark.slow

PROBLEM = "runs without the cluster's custom state machine"
# Far longer than a promotion takes.
SETTLE_S = 5


class Members:
    """Starts and stops nodes by name. They keep no log behind their snapshots."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self.configs: dict[str, Config] = {}
        self.nodes: dict[str, Node] = {}

    async def bootstrap(self, *has_machine: bool) -> None:
        configs = make_configs(self._directory, len(has_machine), snapshot_margin_bytes=0)
        for config, is_embedded in zip(configs, has_machine, strict=True):
            self.configs[config.node_id] = config
            await self.start(config.node_id, has_machine=is_embedded)
        await self["n1"].barrier()

    async def join(self, name: str, *, has_machine: bool, **options: Any) -> Node:
        listen, peer_listen = (f"127.0.0.1:{port}" for port in reserve_ports(2))
        self.configs[name] = node_config(
            name,
            self._directory / name,
            listen=listen,
            peer_listen=peer_listen,
            join=self["n1"].url,
            **options,
        )
        return await self.start(name, has_machine=has_machine)

    async def start(self, name: str, *, has_machine: bool) -> Node:
        """Start a node, or restart it."""
        await self.stop(name)
        node = Node(self.configs[name], WordListMachine() if has_machine else None)
        await node.start()
        self.nodes[name] = node
        return node

    async def stop(self, name: str) -> None:
        if name in self.nodes:
            await self.nodes.pop(name).stop()

    def __getitem__(self, name: str) -> Node:
        return self.nodes[name]

    def status(self, name: str = "n1") -> Any:
        return self[name]._started_runtime.service.status()

    def client(self, name: str = "n1") -> AsyncClient:
        return self[name].client(learn=False)

    async def take_snapshot(self, name: str) -> None:
        await self[name].barrier()
        async with self.client(name) as client:
            await client.take_snapshot()

    async def wait_until_voter(self, name: str) -> None:
        await until(lambda: name in self.status()["voters"] and not self.status()["outgoing"])

    async def check_incomplete(self, name: str) -> None:
        """Check that a node reports its problem, and refuses every kind of backup."""
        assert PROBLEM in self.status(name)["warnings"][f"{name}/custom_state"]
        async with self.client(name) as client:
            for request in (
                client.snapshots.download,
                lambda: client.snapshots.download(consistency="stale"),
                lambda: client.snapshots.read_log(0),
                self[name].database.backup,
            ):
                with pytest.raises(BadRequest, match=f"no backup was made: {name} {PROBLEM}"):
                    await request()
        assert PROBLEM in await self._download_etcd_snapshot(name)

    async def _download_etcd_snapshot(self, name: str) -> str:
        async with aiohttp.request("POST", f"{self[name].url}/v3/maintenance/snapshot", json={}) as response:
            return await response.text()

    async def check_complete(self, name: str) -> bytes:
        """Check that a node has no warning about the custom state, and return its backup."""
        await self[name].barrier(timeout=DEADLINE_S)
        assert f"{name}/custom_state" not in self.status(name)["warnings"]
        assert '"blob"' in await self._download_etcd_snapshot(name)
        with closing(await self[name].database.backup()) as stream:
            return b"".join(stream)


@pytest.fixture
async def members(tmp_path: Path) -> AsyncIterator[Members]:
    members = Members(tmp_path)
    yield members
    for name in list(members.nodes):
        await members.stop(name)


@pytest.mark.parametrize("state", ["no command yet", "in the log", "in a snapshot"])
@pytest.mark.parametrize("way", ["add_self", "add", "promote", "replace"])
async def test_plain_node_only_votes_after_a_restart_with_the_state_machine(
    members: Members, way: str, state: str
) -> None:
    await members.bootstrap(True, True)
    if state != "no command yet":
        await members["n1"].propose(b"ada")
    if state == "in a snapshot":
        for name in ("n1", "n2"):
            await members.take_snapshot(name)
    await members.join("new", has_machine=False, add_self=way == "add_self")
    address = members.configs["new"].peer_address
    async with members.client() as client:
        if way == "replace":
            await client.replace_member("n2", "new", address, force=True)
        elif way != "add_self":
            await client.add_member("new", address, promote=way == "add")
        await asyncio.sleep(SETTLE_S)
        for force in (False, True):
            with pytest.raises(ChangeRefused, match=f"new {PROBLEM}"):
                await client.promote_member("new", force=force)
        assert [member.id for member in (await client.members()).members if PROBLEM in member.blocked] == [
            "new"
        ]
        assert members.status()["voters"] == ["n1", "n2"]
        if state != "in a snapshot":
            await members.check_incomplete("new")

        await members.start("new", has_machine=True)
        if way == "promote":
            await asyncio.sleep(SETTLE_S)
            await client.promote_member("new")
    await members.wait_until_voter("new")
    assert (b"ada" in await members.check_complete("new")) == (state != "no command yet")


@pytest.mark.parametrize("has_machine", [False, True])
@pytest.mark.parametrize("has_snapshot", [False, True])
async def test_node_like_the_others_votes_and_serves_backups(
    members: Members, has_machine: bool, has_snapshot: bool
) -> None:
    await members.bootstrap(has_machine)
    if has_snapshot:
        await members.take_snapshot("n1")
    await members.join("new", has_machine=has_machine, add_self=True)
    await members.wait_until_voter("new")
    await members.take_snapshot("new")
    await members.start("new", has_machine=has_machine)
    await members.check_complete("new")


async def test_leader_that_ignores_the_custom_state_does_not_promote_a_plain_node(
    members: Members, monkeypatch: pytest.MonkeyPatch
) -> None:
    # As in 0.11.0.
    monkeypatch.setattr(CustomStateGuard, "status_fields", lambda _: {})
    monkeypatch.setattr(CustomStateGuard, "find_promotion_blocker", lambda *_: None)
    await members.bootstrap(True)
    async with members.client() as client:
        await asyncio.gather(*(client.put(f"k{number}", "") for number in range(100)))
    await members["n1"].propose(b"ada")
    await members.join("plain", has_machine=False, add_self=True)
    await members.join("embedded", has_machine=True, add_self=True)
    await asyncio.sleep(SETTLE_S)
    assert (members.status()["voters"], members.status()["learners"]) == (["embedded", "n1"], ["plain"])


async def test_plain_voter_keeps_the_cluster_running_but_hands_over_the_leadership(members: Members) -> None:
    await members.bootstrap(True, True, False)
    async with members.client() as client:
        await client.transfer("n3")
        await members["n1"].propose(b"ada")
        await until(lambda: members.status()["leader"] in ("n1", "n2"))
        with pytest.raises(RaftkvError, match="it skips custom commands"):
            await client.transfer("n3")
    await members.stop("n2")
    assert await members["n1"].propose(b"bob") == 2
    await members.check_incomplete("n3")


async def test_skip_outlasts_a_snapshot_and_a_restart_until_the_member_is_replaced(members: Members) -> None:
    await members.bootstrap(True, True, False)
    await members["n1"].propose(b"ada")
    await members.take_snapshot("n3")
    for name in ("n1", "n2", "n3"):
        await members.stop(name)
    directory = members.configs["n3"].data_dir
    with pytest.raises(FatalNodeError, match="custom state machine"):
        load_surviving_node_state(OsFileSystem(), directory)
    with pytest.raises(FatalNodeError, match="replace the member"):
        await members.start("n3", has_machine=True)

    # No peer is there to tell it.
    await members.start("n3", has_machine=False)
    await asyncio.sleep(SETTLE_S)
    assert "n3/custom_state" in members.status("n3")["warnings"]
    for name in ("n1", "n2"):
        await members.start(name, has_machine=True)
    await members.check_incomplete("n3")

    await members.stop("n3")
    async with members.client() as client:
        await client.remove_member("n3")
    shutil.rmtree(directory)
    await members.join("n3", has_machine=True, add_self=True)
    await members.wait_until_voter("n3")
    assert b"ada" in await members.check_complete("n3")


async def start_with_stray_command(members: Members) -> None:
    """Start an ordinary cluster that has skipped a custom command, and has compacted it."""
    await members.bootstrap(True)
    await members["n1"].propose(b"stray")
    await members.stop("n1")
    (members.configs["n1"].data_dir / CUSTOM_STATE_MARKER_NAME).unlink()
    await members.start("n1", has_machine=False)
    await members.take_snapshot("n1")


async def test_node_that_receives_an_incomplete_snapshot_is_incomplete_too(members: Members) -> None:
    await start_with_stray_command(members)
    await members.join("new", has_machine=False, add_self=True)
    await asyncio.sleep(SETTLE_S)
    assert members.status("new")["snapshot"]["index"]
    assert members.status()["voters"] == ["n1"]
    await members.check_incomplete("new")

    await members.stop("n1")
    await members.start("new", has_machine=False)
    await asyncio.sleep(SETTLE_S)
    assert "new/custom_state" in members.status("new")["warnings"]


async def test_deleting_the_marker_repairs_a_cluster_that_has_no_custom_state(members: Members) -> None:
    await start_with_stray_command(members)
    await members.stop("n1")
    (members.configs["n1"].data_dir / MISSING_STATE_MARKER_NAME).unlink()
    await members.start("n1", has_machine=False)
    await members.join("new", has_machine=False, add_self=True)
    await members.wait_until_voter("new")
    for name in ("n1", "new"):
        await members.check_complete(name)
