"""Run the commands in the pages of docs/operations as written, in order, with other addresses."""

from __future__ import annotations

import asyncio
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.cluster.harness import Cluster, Node, running
from tests.support.pages import blocks, read, section
from tests.support.waiting import DEADLINE_S


@pytest.fixture(autouse=True)
def patient_commands(monkeypatch: pytest.MonkeyPatch) -> None:
    """The pages' commands have the default timeout, which a busy machine could exceed."""
    monkeypatch.setenv("RAFTKV_TIMEOUT", str(DEADLINE_S))


def commands(page: str, heading: str, subheading: str | None = None) -> list[str]:
    """The commands in a section of ``page``, or in one of its subsections, with continued lines joined."""
    text = section(read(f"docs/operations/{page}"), heading)
    if subheading:
        text = text.split(f"\n### {subheading}\n")[1].partition("\n### ")[0]
    lines = "".join(blocks(text, "sh")).replace("\\\n", " ").splitlines()
    return [line.strip() for line in lines if line.strip()]


def arguments(command: str, clients: list[Node], peers: list[Node]) -> list[str]:
    """``command`` with the ports of ``clients`` for 8001 on, and those of ``peers`` for 9001 on."""
    command = re.sub(r":800([1-5])\b", lambda match: f":{clients[int(match[1]) - 1].port}", command)
    command = re.sub(r":900([1-5])\b", lambda match: f":{peers[int(match[1]) - 1].peer_port}", command)
    program, *rest = shlex.split(command)
    assert program == "raftkv"
    return rest


async def run(directory: Path, given: list[str]) -> None:
    command = (sys.executable, "-m", "raftkv", *given)
    done = await asyncio.to_thread(subprocess.run, command, cwd=directory, capture_output=True)
    assert done.returncode == 0, (given, done.stderr.decode())


def serve_as_written(node: Node, directory: Path, given: list[str]) -> None:
    """``given`` names a data directory below ``directory``."""
    command = (sys.executable, "-m", "raftkv", *given, "--log-format", "json")
    with node.log_path.open("ab") as log:
        node.process = subprocess.Popen(
            command, cwd=directory, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
        )


@pytest.mark.deep
async def test_backup_and_restore(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    save = commands("backups.md", "Back up")
    make = commands("backups.md", "Restore", "On your own machines")
    serve = [command for command in make if command.startswith("raftkv serve")]
    assert [len(save), len(make), len(serve)] == [2, 6, 3], "a command was added or removed: look here"
    (tmp_path / "old").mkdir()
    async with running(tmp_path / "old") as old:
        for number in range(30):
            await old.put(old.nodes[0], f"key/{number:02}", f"value {number}")
        monkeypatch.setenv("RAFTKV_ENDPOINTS", ",".join(node.url for node in old.nodes))
        for command in save:
            await run(tmp_path, arguments(command, old.nodes, old.nodes))
        held = await old.items(old.nodes[0], "")
    assert len(held) == 30
    nodes = Node.plan_cluster(tmp_path, 3)
    for command in make[:-3]:
        await run(tmp_path, arguments(command, nodes, nodes))
    async with running(tmp_path / "unused", start=False) as harness:
        new = Cluster(nodes, harness.session, tmp_path)
        harness.nodes[:] = nodes  # however this ends, they end with it
        for node, command in zip(nodes, serve, strict=True):
            serve_as_written(node, tmp_path, arguments(command, nodes, nodes))
        await new.leader()
        for node in nodes:
            assert await new.items(node, "") == held


@pytest.mark.deep
async def test_starting_and_recovering(tmp_path: Path) -> None:
    begin = commands("cluster.md", "Start a cluster")
    again = commands("backups.md", "Recover from the loss of a majority")
    assert [len(begin), len(again)] == [4, 3], "a command was added or removed: look here"
    nodes = Node.plan_cluster(tmp_path, 3)
    async with running(tmp_path / "unused", start=False) as harness:
        cluster = Cluster(nodes, harness.session, tmp_path)
        harness.nodes[:] = nodes  # however this ends, they end with it
        for node, command in zip(nodes, begin[:3], strict=True):
            serve_as_written(node, tmp_path, arguments(command, nodes, nodes))
        await cluster.leader()
        for command in begin[3:]:
            await run(tmp_path, arguments(command, nodes, nodes))
        for number in range(30):
            await cluster.put(nodes[0], f"key/{number:02}", "value")
        await cluster.caught_up(nodes[0])
        held = await cluster.items(nodes[0], "")
        for node in nodes:
            node.kill()
            await node.exit_code()
        look, force, serve = (arguments(command, nodes, nodes) for command in again)
        await run(tmp_path, look)
        await run(tmp_path, force)
        serve_as_written(nodes[0], tmp_path, serve)
        assert await cluster.leader() is nodes[0]
        assert await cluster.items(nodes[0], "") == held


@pytest.mark.deep
async def test_changing_members(tmp_path: Path) -> None:
    given = commands("members.md", "Change members")
    kinds = [" ".join(command.split()[1:3]) for command in given]
    assert kinds == [
        "serve --id",
        "member add",
        "members --endpoints",
        "serve --id",
        "member replace",
        "member remove",
    ], "a command was added or removed: look here"
    async with running(tmp_path) as cluster:
        n1, n2, n3 = cluster.nodes
        spare = Node.plan_cluster(tmp_path, 5)[3:]
        nodes = [n1, n2, n3, *spare]
        lines = iter(arguments(command, nodes, nodes) for command in given)

        async def join(node: Node) -> None:
            cluster.nodes.append(node)
            serve_as_written(node, tmp_path, next(lines))
            await cluster.until_serving(node)
            await run(tmp_path, next(lines))

        async def vote(*names: str) -> None:
            async def settled() -> bool:
                members = (await cluster.request("GET", n1, "/v1/cluster/members")).body
                roles = {each["id"]: each["role"] for each in members["members"]}
                return set(roles) == set(names) and set(roles.values()) == {"leader", "voter"}

            await cluster.until(settled, f"{names} vote")

        await join(spare[0])
        await vote("n1", "n2", "n3", "n4")
        await run(tmp_path, next(lines))
        n2.kill()
        await join(spare[1])
        await vote("n1", "n3", "n4", "n5")
        await run(tmp_path, next(lines))
        await vote("n1", "n3", "n5")
        assert await spare[0].exit_code() == 0
