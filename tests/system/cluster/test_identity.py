"""Tests for node identity: bootstrap, removed nodes, and erased, stale or copied data directories."""

import asyncio
import re
import shutil
import signal
import sys
from pathlib import Path

import pytest

from raftkv.launcher import reserve_ports
from tools.harness.cluster import ERROR_PREFIX, HarnessNode, ProcessCluster, launch_cluster


async def stop_nodes(*nodes: HarnessNode, by: signal.Signals = signal.SIGKILL) -> None:
    for node in nodes:
        node.signal(by)
    for node in nodes:
        await node.wait_for_exit()


async def write(cluster: ProcessCluster, node: HarnessNode, *keys: str) -> None:
    for key in keys:
        assert (await cluster.put(node, key, "v")).status == 201


async def until_waiting_for(cluster: ProcessCluster, node: HarnessNode, *names: str) -> None:
    async def waits() -> bool:
        status = await cluster.status(node)
        return status is not None and sorted(status.get("waiting_for", ())) == sorted(names)

    await cluster.until(waits, f"{node.name} waits for {names}")


async def test_bootstrap_waits_for_all_initial_members(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, start=False) as cluster:
        n1, n2, n3 = cluster.nodes
        n1.start()
        n2.start()
        await until_waiting_for(cluster, n1, "n3")
        await until_waiting_for(cluster, n2, "n3")
        assert (await cluster.put(n1, "key", "v")).body["outcome"] == "not_applied"
        await stop_nodes(n2)
        shutil.rmtree(n2.data_dir)  # there is no cluster yet, so it may start again
        n3.start()
        await until_waiting_for(cluster, n3, "n2")
        n2.start()
        leader = await cluster.leader()
        status = await cluster.require_status(leader)
        assert status["level"] == status["supported_level"], "a new cluster has the highest level"
        txn = {"then": [{"put": {"key": "a", "value": "1"}}]}
        reply = await cluster.request("POST", leader, "/v1/txn", json=txn)
        assert reply.status == 200, reply
        assert (await cluster.get(leader, "a", f"?revision={reply.body['revision']}")).status == 200


async def test_node_with_erased_disk_exits_and_is_replaced_by_suggested_command(
    tmp_path: Path,
) -> None:
    """n3 missed writes, and n2 is empty. Together they are a majority, but must not serve."""
    async with launch_cluster(tmp_path) as cluster:
        n1, n2, n3 = cluster.nodes
        await write(cluster, n1, "before")
        await stop_nodes(n3)
        await write(cluster, n1, "after")
        await stop_nodes(n1, n2)
        shutil.rmtree(n2.data_dir)
        n2.start()
        n3.start()
        assert await n2.wait_for_exit() == 65
        await cluster.until_serving(n3)
        assert (await cluster.get(n3, "after", "?timeout=1s")).status == 503
        n1.start()
        await cluster.leader()
        assert (await cluster.get(n3, "after")).status == 200

        message = n2.messages()[-1]
        options = re.search(r"--id (\S+) and --join (\S+) instead of --cluster", message)
        command = re.search(r"run: raftkv (member replace .*?) \.", message)
        assert options is not None
        assert command is not None
        n2.name, n2.join = options.groups()
        n2.start()
        replace_process = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "raftkv", *command[1].split(), stdout=asyncio.subprocess.DEVNULL
        )
        assert await replace_process.wait() == 0

        async def is_voter() -> bool:
            status = await cluster.status(n2)
            return status is not None and status.get("voters") == ["n1", n2.name, "n3"]

        await cluster.until(is_voter, "the new member is a voter")
        assert (await cluster.get(n2, "after")).status == 200


@pytest.mark.deep
async def test_node_with_stale_data_directory_exits_only_when_rejected_by_majority(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path) as cluster:
        n1, n2, n3 = cluster.nodes
        await stop_nodes(n3, by=signal.SIGTERM)
        shutil.copytree(n3.data_dir, tmp_path / "copy")
        n3.start()

        def registered() -> bool:
            events = [event["event"] for event in n3.events()]
            return "Connected to the cluster" in events[len(events) - events[::-1].index("Data loaded") :]

        await cluster.until(
            lambda: n3.events()[-1]["event"] != "Stopped" and registered(), "n3 is registered"
        )
        await write(cluster, n1, "after")
        await cluster.until_caught_up(n2)
        await stop_nodes(n1, n2, n3)
        shutil.rmtree(n3.data_dir)
        shutil.copytree(tmp_path / "copy", n3.data_dir)
        n2.start()
        n3.start()

        async def rejected() -> bool:
            status = await cluster.status(n3)
            return status is not None and "copy" in status["rejected_by"].get("n2", "")

        await cluster.until(rejected, "n2 rejects n3, and n3 reports it")
        assert (await cluster.get(n3, "key", "?timeout=1s")).status == 503
        assert n3.alive, "a single peer may be wrong"
        n1.start()
        assert await n3.wait_for_exit() == 65
        await cluster.leader()
        assert (await cluster.get(n2, "after")).status == 200


@pytest.mark.parametrize("is_live", [False, pytest.param(True, marks=pytest.mark.deep)])
async def test_second_process_on_copied_data_directory_is_rejected(is_live: bool, tmp_path: Path) -> None:
    """``is_live``: the copy was made while the node ran, so it lacks later writes."""
    async with launch_cluster(tmp_path) as cluster:
        n3 = cluster.nodes[2]
        if is_live:
            shutil.copytree(n3.data_dir, tmp_path / "copy")
            await write(cluster, n3, "after")
            await cluster.until_caught_up(n3)
        else:
            await stop_nodes(n3)
            shutil.copytree(n3.data_dir, tmp_path / "copy")
            n3.start()
        await cluster.leader()
        port, peer_port = reserve_ports(2)
        copy = HarnessNode("n3", port, peer_port, tmp_path / "copy", n3.cluster)
        cluster.nodes.append(copy)
        copy.start()
        assert await copy.wait_for_exit() == 65
        assert "another process was started from a copy" in copy.messages()[-1]
        cluster.nodes.remove(copy)
        await cluster.leader()
        assert n3.alive


async def test_node_removed_while_down_exits_cleanly_after_restart(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path) as cluster:
        n1, _, n3 = cluster.nodes
        await stop_nodes(n3)
        reply = await cluster.request("DELETE", n1, "/v1/cluster/members/n3?force=true")
        assert reply.status == 200
        n3.start()
        assert await n3.wait_for_exit() == 0
        assert any("removed from the cluster" in event["event"] for event in n3.events())


async def test_erased_disk_error_suggests_member_replace(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, size=3) as cluster:
        leader = await cluster.leader()
        wiped, _ = cluster.others(leader)
        wiped.kill()
        shutil.rmtree(wiped.data_dir)
        wiped.start()
        assert await wiped.wait_for_exit() == 65
        (line,) = (line for line in wiped.messages() if line.startswith(ERROR_PREFIX))
        assert f"raftkv member replace {wiped.name}" in line


@pytest.mark.deep
async def test_erased_disk_is_detected_after_other_nodes_restart(tmp_path: Path) -> None:
    """After their restart, the other nodes know the node's incarnations only from the log."""
    async with launch_cluster(tmp_path, size=3) as cluster:
        leader = await cluster.leader()
        wiped, _ = cluster.others(leader)
        wiped.kill()
        wiped.start()
        await cluster.leader()
        assert (await cluster.put(wiped, "key", "value")).status == 201  # by its second incarnation
        wiped.kill()
        shutil.rmtree(wiped.data_dir)
        others = cluster.others(wiped)
        for node in others:
            await cluster.until_caught_up(node)
        for node in others:
            node.kill()
        for node in others:
            node.start()
        await cluster.leader(among=others)
        wiped.start()
        assert await wiped.wait_for_exit() == 65
