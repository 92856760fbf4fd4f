"""Tests that run the commands in docs/operations as written and in order, on free ports."""

import asyncio
import re
import shlex
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest

from tests.support.cli.local import running_local_cluster
from tools.harness.cluster import HarnessNode, ProcessCluster, launch_cluster
from tools.harness.pages import extract_section, find_code_blocks, read_doc_page
from tools.harness.waiting import DEADLINE_S


@pytest.fixture(autouse=True)
def long_cli_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """The pages' commands have the default timeout, which a busy machine could exceed."""
    monkeypatch.setenv("RAFTKV_TIMEOUT", str(DEADLINE_S))


def commands(page: str, heading: str, subheading: str | None = None) -> list[str]:
    """The commands in a section of ``page``, or in one of its subsections, with continued lines joined."""
    text = extract_section(read_doc_page(f"docs/operations/{page}"), heading)
    if subheading:
        text = text.split(f"\n### {subheading}\n")[1].partition("\n### ")[0]
    lines = "".join(find_code_blocks(text, "sh")).replace("\\\n", " ").splitlines()
    return [line.strip() for line in lines if line.strip()]


def opening_commands(page: str) -> list[str]:
    """The commands before the first section of ``page``."""
    introduction = read_doc_page(f"docs/operations/{page}").partition("\n## ")[0]
    return "".join(find_code_blocks(introduction, "sh")).splitlines()


def arguments(command: str, clients: list[HarnessNode], peers: list[HarnessNode]) -> list[str]:
    """Split ``command``, mapping ports 8001-8005 to ``clients`` and 9001-9005 to ``peers``."""
    command = re.sub(r":800([1-5])\b", lambda match: f":{clients[int(match[1]) - 1].port}", command)
    command = re.sub(r":900([1-5])\b", lambda match: f":{peers[int(match[1]) - 1].peer_port}", command)
    program, *rest = shlex.split(command)
    assert program == "raftkv"
    return rest


async def run(directory: Path, argv: list[str]) -> str:
    command = (sys.executable, "-m", "raftkv", *argv)
    result = await asyncio.to_thread(subprocess.run, command, cwd=directory, capture_output=True)
    assert result.returncode == 0, (argv, result.stderr.decode())
    return result.stdout.decode()


def serve_as_written(node: HarnessNode, directory: Path, argv: list[str]) -> None:
    """Start the node with ``argv``, whose data directory is relative to ``directory``."""
    command = (sys.executable, "-m", "raftkv", *argv, "--log-format", "json")
    with node.log_path.open("ab") as log:
        node.process = subprocess.Popen(
            command, cwd=directory, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
        )


@pytest.mark.deep
async def test_documented_backup_and_restore_commands_preserve_all_keys(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    save = commands("backups.md", "Back up")
    (restore,) = commands("backups.md", "Restore", "On your own machines")
    serve = [command.replace("data/", "new/") for command in commands("cluster.md", "Start a cluster")[:3]]
    assert len(save) == 2, "a command was added or removed: look here"
    (tmp_path / "old").mkdir()
    async with launch_cluster(tmp_path / "old") as old:
        for number in range(30):
            await old.put(old.nodes[0], f"key/{number:02}", f"value {number}")
        monkeypatch.setenv("RAFTKV_ENDPOINTS", ",".join(node.url for node in old.nodes))
        for command in save:
            await run(tmp_path, arguments(command, old.nodes, old.nodes))
        original_items = await old.items(old.nodes[0], "")
    assert len(original_items) == 30
    nodes = HarnessNode.plan_cluster(tmp_path, 3)
    for name in ("n1", "n2", "n3"):
        command = restore.replace("new/n1 --id n1", f"new/{name} --id {name}")
        await run(tmp_path, arguments(command, nodes, nodes))
    async with launch_cluster(tmp_path / "unused", start=False) as harness:
        new = ProcessCluster(nodes, harness.session, tmp_path)
        harness.nodes[:] = nodes  # so that the harness stops them, even after a failure
        for node, command in zip(nodes, serve, strict=True):
            serve_as_written(node, tmp_path, arguments(command, nodes, nodes))
        await new.leader()
        for node in nodes:
            assert await new.items(node, "") == original_items


@pytest.mark.deep
async def test_documented_recovery_from_majority_loss_preserves_all_keys(tmp_path: Path) -> None:
    bootstrap = commands("cluster.md", "Start a cluster")
    recover = commands("backups.md", "Recover from the loss of a majority")
    assert [len(bootstrap), len(recover)] == [4, 3], "a command was added or removed: look here"
    nodes = HarnessNode.plan_cluster(tmp_path, 3)
    async with launch_cluster(tmp_path / "unused", start=False) as harness:
        cluster = ProcessCluster(nodes, harness.session, tmp_path)
        harness.nodes[:] = nodes  # so that the harness stops them, even after a failure
        for node, command in zip(nodes, bootstrap[:3], strict=True):
            serve_as_written(node, tmp_path, arguments(command, nodes, nodes))
        await cluster.leader()
        for command in bootstrap[3:]:
            await run(tmp_path, arguments(command, nodes, nodes))
        for number in range(30):
            await cluster.put(nodes[0], f"key/{number:02}", "value")
        await cluster.until_caught_up(nodes[0])
        original_items = await cluster.items(nodes[0], "")
        for node in nodes:
            node.kill()
            await node.wait_for_exit()
        inspect, force, serve = (arguments(command, nodes, nodes) for command in recover)
        await run(tmp_path, inspect)
        await run(tmp_path, force)
        serve_as_written(nodes[0], tmp_path, serve)
        assert await cluster.leader() is nodes[0]
        assert await cluster.items(nodes[0], "") == original_items


@pytest.mark.deep
async def test_documented_commands_add_replace_and_remove_voters(tmp_path: Path) -> None:
    documented = commands("members.md", "Change members")
    kinds = [" ".join(command.split()[1:3]) for command in documented]
    assert kinds == [
        "serve --id",
        "member add",
        "members --endpoints",
        "serve --id",
        "member replace",
        "member remove",
    ], "a command was added or removed: look here"
    async with launch_cluster(tmp_path) as cluster:
        n1, n2, n3 = cluster.nodes
        spare = HarnessNode.plan_cluster(tmp_path, 5)[3:]
        nodes = [n1, n2, n3, *spare]
        lines = iter(arguments(command, nodes, nodes) for command in documented)

        async def join(node: HarnessNode) -> None:
            cluster.nodes.append(node)
            serve_as_written(node, tmp_path, next(lines))
            await cluster.until_serving(node)
            await run(tmp_path, next(lines))

        async def wait_for_voters(*names: str) -> None:
            async def settled() -> bool:
                members = (await cluster.request("GET", n1, "/v1/cluster/members")).body
                roles = {member["id"]: member["role"] for member in members["members"]}
                return set(roles) == set(names) and set(roles.values()) == {"leader", "voter"}

            await cluster.until(settled, f"{names} vote")

        await join(spare[0])
        await wait_for_voters("n1", "n2", "n3", "n4")
        await run(tmp_path, next(lines))
        n2.kill()
        await join(spare[1])
        await wait_for_voters("n1", "n3", "n4", "n5")
        await run(tmp_path, next(lines))
        await wait_for_voters("n1", "n3", "n5")
        assert await spare[0].wait_for_exit() == 0


@pytest.mark.deep
async def test_documented_command_for_third_site_avoids_leadership(tmp_path: Path) -> None:
    (command,) = find_code_blocks(read_doc_page("docs/operations/sites.md"), "sh")
    async with launch_cluster(tmp_path, start=False) as cluster:
        *near, far = cluster.nodes
        members = ",".join(f"{node.name}=127.0.0.1:{node.peer_port}" for node in cluster.nodes)
        (tmp_path / "raftkv.toml").write_text(
            f'[serve]\nid = "{far.name}"\ncluster = "{members}"\n'
            f'data-dir = "far"\nlisten = "127.0.0.1:{far.port}"\n'
        )
        for node in near:
            node.start()
        serve_as_written(far, tmp_path, arguments(command.replace("/etc/", ""), [], []))
        await cluster.leader()
        assert (await cluster.require_status(far))["avoids_leadership"]


@pytest.mark.deep
def test_documented_command_serves_dashboard_at_documented_url(tmp_path: Path) -> None:
    page = read_doc_page("docs/operations/dashboard.md")
    subcommand, *options = arguments(find_code_blocks(page, "sh")[0], [], [])
    assert subcommand == "local"
    ((port, path),) = re.findall(r"<http://127\.0\.0\.1:(\d+)(\S+)>", page)
    with running_local_cluster(tmp_path, *options) as local:
        local.read_banner()
        url = f"http://127.0.0.1:{local.first_port + int(port) - 8001}{path}"
        with urllib.request.urlopen(url, timeout=DEADLINE_S) as response:
            assert b"dashboard.js" in response.read()


@pytest.mark.deep
async def test_documented_sharded_store_serves_a_key_in_both_groups(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    start, *documented = opening_commands("sharding.md")
    with running_local_cluster(tmp_path, *shlex.split(start.removeprefix("raftkv local "))) as local:
        local.read_banner()
        monkeypatch.setenv("RAFTKV_ENDPOINTS", f"http://127.0.0.1:{local.first_port}")
        outputs = []
        for command in documented:
            moved = re.sub(r":(80\d1)", lambda match: f":{int(match[1]) - 8001 + local.first_port}", command)
            outputs.append(await run(tmp_path, arguments(moved, [], [])))
    table, _, value = outputs
    assert re.findall(r"^(g\d)\s+(\d+)", table, re.MULTILINE) == [("g1", "128"), ("g2", "128")]
    assert value.strip() == "hello"


@pytest.mark.deep
async def test_documented_troubleshooting_commands_show_the_leader_and_the_load(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with launch_cluster(tmp_path) as cluster:
        await cluster.put(cluster.nodes[0], "shop/open", "yes")
        monkeypatch.setenv("RAFTKV_ENDPOINTS", ",".join(node.url for node in cluster.nodes))
        status, top, _ = [
            await run(tmp_path, arguments(command, [], []))
            for command in opening_commands("troubleshooting.md")
        ]
    assert "leader" in status
    assert "shop/" in top
