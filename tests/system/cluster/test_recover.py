"""Tests for ``raftkv recover``, which creates a new cluster from one survivor after quorum is lost."""

import asyncio
import json
import shutil
import sys
from pathlib import Path
from typing import Any

import pytest

from raftkv.launcher import reserve_ports
from tests.support.cluster.members import add_member, start_new_node, until_voters
from tools.harness import certificates
from tools.harness.cluster import HarnessNode, ProcessCluster, launch_cluster
from tools.harness.load import WriteLoad, WriteOutcomes
from tools.harness.waiting import until

BUMP_REVISION = 1_000_000
OPTIONS = ("--snapshot-bytes", "20000", "--snapshot-margin-bytes", "1000")


async def recover(survivor: HarnessNode, new: HarnessNode, *options: str) -> tuple[int, dict[str, Any], str]:
    """Return the exit code, the JSON output and the error output."""
    arguments = ("--data-dir", survivor.data_dir, "--new-data-dir", new.data_dir, "--id", new.name)
    command = ("recover", *map(str, arguments), "--cluster", new.cluster, "--output", "json", *options)
    process = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "raftkv", *command),
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    out, err = await process.communicate()
    return process.returncode or 0, json.loads(out) if out else {}, err.decode()


def new_node(cluster: ProcessCluster, name: str) -> HarnessNode:
    port, peer_port = reserve_ports(2)
    path = cluster.directory
    members = f"{name}=127.0.0.1:{peer_port}"
    return HarnessNode(name, port, peer_port, path / f"new-{name}", members)


def contents(directory: Path) -> dict[str, bytes]:
    """Read all files except the lock file, which holds the ID of the last process."""
    return {path.name: path.read_bytes() for path in directory.iterdir() if path.name != "LOCK"}


@pytest.mark.deep
async def test_recover_creates_cluster_with_all_keys_and_leaves_survivor_unchanged(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, options=OPTIONS) as cluster:
        writes = WriteOutcomes()
        async with WriteLoad(cluster.nodes, "load/", writes=writes) as load:
            await load.until_acknowledged(1_000)
        assert not writes.failures
        n1, n2, n3 = cluster.nodes
        for node in cluster.nodes:
            await cluster.until_caught_up(node)
        items = await cluster.items(n1, "")
        for node in cluster.nodes:
            node.kill()
        assert list(n1.data_dir.glob("snapshot-*.snap")), "the test needs a snapshot"
        for lost in (n2, n3):
            cluster.nodes.remove(lost)
        shutil.rmtree(n2.data_dir)
        cluster.nodes.remove(n1)
        new = new_node(cluster, "n1")

        before = contents(n1.data_dir)
        code, output, error = await recover(n1, new)
        assert (code, output["cluster_id"]) == (0, None)
        assert error == "Nothing was changed. To create the new cluster, add --force-new-cluster.\n"
        assert "are lost" in output["warning"]
        assert not new.data_dir.exists()

        bump = ("--bump-revision", str(BUMP_REVISION))
        code, output, error = await recover(n1, new, "--force-new-cluster", *bump)
        assert code == 0, error
        assert output["keys"] == len(items)
        assert contents(n1.data_dir) == before, "the survivor's data must not change"
        code, _, error = await recover(n1, new, "--force-new-cluster")
        assert code == 1
        assert "isn't empty" in error

        cluster.nodes.append(new)
        new.start()
        assert await cluster.leader() is new
        assert await cluster.items(new, "") == items
        reply = await cluster.put(new, "after", "v")
        assert reply.status == 201
        assert reply.body["revision"] > BUMP_REVISION + max(item["mod_revision"] for item in items.values())

        n4 = start_new_node(cluster, "n4", new)
        await cluster.until_serving(n4)
        assert (await add_member(cluster, n4, new)).status == 200
        await until_voters(cluster, new, "n1", "n4")
        assert (await cluster.items(n4, "")).keys() == {*items, "after"}


async def test_recover_rejects_truncated_log_unless_explicitly_allowed(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, size=1) as cluster:
        (n1,) = cluster.nodes
        for key in ("kept", "lost"):
            assert (await cluster.put(n1, key, f"the {key} value")).status == 201
        n1.kill()
        (log,) = n1.data_dir.glob("wal-*.log")
        data = log.read_bytes()
        log.write_bytes(data[: data.index(b"the lost value")])
        new = new_node(cluster, "n1")
        code, _, error = await recover(n1, new)
        assert code == 1
        assert "the file was shortened" in error
        code, output, _ = await recover(n1, new, "--allow-shortened-log")
        assert (code, output["keys"]) == (0, 1)


async def test_recover_rejects_data_directory_of_running_node(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, size=1) as cluster:
        (n1,) = cluster.nodes
        new = new_node(cluster, "n1")
        code, _, error = await recover(n1, new, "--force-new-cluster")
        assert code == 1
        assert "in use by process" in error
        assert not new.data_dir.exists()


@pytest.mark.deep
async def test_recover_asks_a_secured_cluster_with_the_nodes_credentials(tmp_path: Path) -> None:
    files = certificates.node_files()
    tls = ("--tls-cert", str(files.certificate), "--tls-key", str(files.key), "--tls-ca", str(files.ca))
    async with launch_cluster(tmp_path, options=tls, start=False) as cluster:
        for node in cluster.nodes:
            node.start()
        await until(lambda: all(node.events("New leader") for node in cluster.nodes))
        survivor = cluster.nodes[2]
        await survivor.terminate()
        new = new_node(cluster, "n3")
        code, _, error = await recover(survivor, new, "--force-new-cluster", *tls)
        assert (code, "stop them first" in error) == (1, True)

        config = tmp_path / "raftkv.toml"
        config.write_text(
            f'[serve]\ntls-cert = "{files.certificate}"\ntls-key = "{files.key}"\ntls-ca = "{files.ca}"'
        )
        code, _, error = await recover(survivor, new, "--force-new-cluster", "--config", str(config))
        assert (code, "stop them first" in error) == (1, True)

        for unusable in ((), ("--tls-cert", "gone", "--tls-key", "gone", "--tls-ca", "gone")):
            code, _, error = await recover(survivor, new, "--force-new-cluster", *unusable)
            assert (code, "may still run" in error, "--tls-cert" in error) == (1, True, True)
            assert not new.data_dir.exists()

        # One voter is no majority, even with a proxy that accepts connections for another one.
        await cluster.nodes[1].terminate()
        host, _, port = cluster.nodes[1].peer_address.rpartition(":")
        async with await asyncio.start_server(lambda _, writer: writer.close(), host, int(port)):
            code, output, _ = await recover(survivor, new, "--force-new-cluster")
        assert (code, "can't be asked" in output["warning"]) == (0, True)
