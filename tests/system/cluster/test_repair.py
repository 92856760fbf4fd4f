"""Tests for corrupt files on real nodes: local repair, repair from peers, and failure to start."""

from pathlib import Path

from tests.support.cluster.disks import corrupt_wal
from tools.harness.cluster import ERROR_PREFIX, HarnessNode, ProcessCluster, launch_cluster

EXIT_CORRUPT = 65


def value(number: int) -> str:
    return f"value number {number:03}"


async def put_all(cluster: ProcessCluster, numbers: range) -> None:
    leader = await cluster.leader()
    for number in numbers:
        assert (await cluster.put(leader, f"k/{number}", value(number))).status == 201
    for node in cluster.nodes:
        await cluster.until_caught_up(node)


def corrupt_entry(node: HarnessNode, number: int) -> None:
    corrupt_wal(node, value(number).encode())


async def expect_all(cluster: ProcessCluster, count: int) -> None:
    await cluster.leader()
    for node in cluster.nodes:
        await cluster.until_caught_up(node)
        items = await cluster.items(node, "k/")
        assert {key: item["value"] for key, item in items.items()} == {
            f"k/{n}": value(n) for n in range(count)
        }
        assert not (await cluster.require_status(node))["repairing"]


async def test_corrupt_log_entries_are_repaired_from_peers(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path) as cluster:
        await put_all(cluster, range(20))
        follower = cluster.others(await cluster.leader())[0]
        await cluster.until(lambda: all(node.count_registrations() for node in cluster.nodes), "all starts")
        follower.kill()  # the leader remembers what the follower acknowledged
        corrupt_entry(follower, 5)
        follower.start()
        await cluster.until(lambda: follower.count_registrations() == 2, "the second start")
        await put_all(cluster, range(20, 30))
        await expect_all(cluster, 30)

        other = await cluster.leader()
        one, intact = cluster.others(other)
        for node in (one, intact, other):  # NB: without an election, so that the intact log is the latest
            node.kill()
        corrupt_entry(one, 22)
        corrupt_entry(other, 12)
        one.start()
        await cluster.until(lambda: is_repairing(cluster, one), "a repair")
        for node in cluster.others(one):
            node.start()
        await expect_all(cluster, 30)
        assert (await cluster.require_status(other))["damage"]["found"] == 1


async def test_log_tail_zeroed_after_graceful_shutdown_is_detected_and_repaired(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path) as cluster:
        await put_all(cluster, range(20))
        follower = cluster.others(await cluster.leader())[0]
        await follower.terminate()
        log = max(follower.data_dir.glob("wal-*.log"))
        data = log.read_bytes()
        log.write_bytes(data[:1024].ljust(len(data), b"\0"))
        follower.start()
        await expect_all(cluster, 20)
        assert (await cluster.require_status(follower))["damage"]["found"] == 1


async def is_repairing(cluster: ProcessCluster, node: HarnessNode) -> bool:
    status = await cluster.status(node)
    return status is not None and bool(status["repairing"])


async def test_single_node_repairs_corruption_while_running_but_not_at_startup(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path, size=1, options=["--scrub-interval", "100ms"]) as cluster:
        (node,) = cluster.nodes
        await put_all(cluster, range(10))
        corrupt_entry(node, 9)

        async def is_replaced(count: int = 1) -> bool:
            corruption = (await cluster.require_status(node))["damage"]
            return bool(corruption["found"] == count and not corruption["files"])

        await cluster.until(is_replaced, "a new log")
        manifest = node.data_dir / "MANIFEST"
        manifest.unlink()
        await cluster.until(lambda: is_replaced(2), "a new manifest")
        assert manifest.exists()
        node.kill()
        node.start()
        await put_all(cluster, range(10, 20))
        await expect_all(cluster, 20)

        node.kill()
        corrupt_entry(node, 15)
        node.start()
        assert await node.wait_for_exit() == EXIT_CORRUPT
        (line,) = [line for line in node.messages() if line.startswith(ERROR_PREFIX)]
        assert "Nothing was changed. Replace this member" in line
