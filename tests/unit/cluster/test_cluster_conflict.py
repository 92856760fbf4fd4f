"""Tests for stopping a node that accidentally bootstrapped a second cluster, once the original connects."""

import asyncio
import shutil
from pathlib import Path

import pytest

from raftkv import backup
from raftkv.backup.recovery import recover
from raftkv.storage.conflict_markers import ConflictMarker
from raftkv.transport.hello import LINK_PATH, CloseCode
from raftkv.transport.wire.control_frames import encode_hello
from tests.support.backup.files import encode_backup, make_sample_machine
from tests.support.cluster.members import remove_member, start_new_node, until_voters
from tests.support.transport.nodes import make_hello
from tools.harness.cluster import HarnessNode, ProcessCluster, launch_cluster

WARNING = "This node would bootstrap a second cluster"


async def grow(cluster: ProcessCluster, *names: str) -> list[HarnessNode]:
    first = cluster.nodes[0]
    added = [start_new_node(cluster, name, first, "--add-self") for name in names]
    await until_voters(cluster, first, "n1", *names)
    return added


async def survives_foreign_hello(cluster: ProcessCluster, node: HarnessNode, receiver: str = "n1") -> bool:
    await cluster.leader(among=[node])
    async with cluster.session.ws_connect(f"http://{node.peer_address}{LINK_PATH}") as link:
        await link.send_bytes(encode_hello(make_hello(receiver=receiver)))
        assert (await link.receive()).data == CloseCode.WRONG_CLUSTER
    await asyncio.sleep(2)
    return node.alive


@pytest.mark.slow
async def test_bootstrap_node_restarted_with_empty_disk_stops_and_can_rejoin(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, size=1) as cluster:
        (n1,) = cluster.nodes
        n2, _ = await grow(cluster, "n2", "n3")
        await cluster.put(n1, "key", "original")
        cluster_id = (await cluster.require_status(n1))["cluster_id"]
        n1.kill()
        shutil.rmtree(n1.data_dir)
        n1.start()
        assert await n1.wait_for_exit(deadline_s=5) == 65
        assert cluster_id in n1.messages()[-1]
        assert "--join URL --add-self" in n1.messages()[-1]

        shutil.rmtree(n1.data_dir)
        n1.options = ("--join", n2.url, "--add-self")
        n1.start()
        await cluster.until_logged(n1, "Added this node to the cluster")
        await until_voters(cluster, n1, "n1", "n2", "n3")
        assert (await cluster.get(n1, "key")).raw == b"original"


@pytest.mark.slow
async def test_node_keeps_data_but_does_not_start_until_conflict_marker_is_deleted(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, size=1) as cluster:
        (n1,) = cluster.nodes
        await cluster.put(n1, "key", "new")
        assert not await survives_foreign_hello(cluster, n1)
        n1.start()
        assert await n1.wait_for_exit() == 65
        assert len(n1.events("Node started")) == 1
        first_error, second_error = n1.messages()
        assert first_error == second_error
        assert f"delete {n1.data_dir / ConflictMarker.CLUSTER}" in first_error

        (n1.data_dir / ConflictMarker.CLUSTER).unlink()
        n1.start()
        assert await survives_foreign_hello(cluster, n1)
        assert (await cluster.get(n1, "key")).raw == b"new"


async def test_node_stops_even_if_conflict_marker_cannot_be_written(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, size=1) as cluster:
        (n1,) = cluster.nodes
        (n1.data_dir / ConflictMarker.CLUSTER).mkdir()
        assert not await survives_foreign_hello(cluster, n1)
        assert await n1.wait_for_exit() == 65
        assert "Writing that file failed" in n1.messages()[-1]


async def test_foreign_cluster_hello_for_other_node_id_does_not_stop_node(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, size=1) as cluster:
        assert await survives_foreign_hello(cluster, cluster.nodes[0], receiver="n7")


@pytest.mark.slow
async def test_foreign_cluster_hello_does_not_stop_node_that_ever_had_peer(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, size=1) as cluster:
        (n1,) = cluster.nodes
        await grow(cluster, "n2")
        assert await survives_foreign_hello(cluster, n1)
        assert (await remove_member(cluster, "n2", n1)).status == 200
        assert await survives_foreign_hello(cluster, n1)


@pytest.mark.slow
@pytest.mark.usefixtures("old_voters_are_down")
@pytest.mark.parametrize("origin", ["recovered", "restored"])
async def test_foreign_cluster_hello_does_not_stop_recovered_or_restored_node(
    tmp_path: Path, origin: str
) -> None:
    async with launch_cluster(tmp_path, size=1) as cluster:
        (n1,) = cluster.nodes
        await n1.terminate()
        new_dir = tmp_path / origin
        if origin == "recovered":
            recover(n1.data_dir, new_dir, node_id="n1", cluster=n1.cluster, bump_revision=None, dry_run=False)
        else:
            source = tmp_path / "backup.snap"
            source.write_bytes(encode_backup(make_sample_machine(1)))
            backup.restore(source, new_dir, node_id="n1", cluster=n1.cluster)
        n1.data_dir = new_dir
        n1.start()
        assert await survives_foreign_hello(cluster, n1)


@pytest.mark.slow
async def test_bootstrap_node_with_peers_warns_of_second_cluster_once_per_start_unless_join_is_set(
    tmp_path: Path,
) -> None:
    async with launch_cluster(tmp_path, size=1) as cluster:
        (n1,) = cluster.nodes
        assert not n1.events(WARNING)
        (n2,) = await grow(cluster, "n2")
        assert len(n1.events(WARNING)) == 1
        assert not n2.events(WARNING)
        await n2.terminate()
        for options in ((), ("--join", n2.url)):
            await n1.terminate()
            n1.options = options
            n1.start()
            await cluster.until_serving(n1)
            assert len(n1.events(WARNING)) == 2
