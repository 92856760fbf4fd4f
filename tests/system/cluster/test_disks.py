"""Tests for full, slow and failing disks, and for crashes during an fsync."""

import signal
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import pytest

from tests.support.cluster.disks import (
    FILLER_FILE,
    build_strace_prefix,
    fill_filesystem,
    limit_file_size,
    small_filesystem,
)
from tools.harness.cluster import ERROR_PREFIX, HarnessNode, ProcessCluster, launch_cluster
from tools.harness.load import WriteLoad, WriteOutcomes

EXIT_DISK = 74


async def expect_disk_exit(node: HarnessNode) -> None:
    """Assert that the node exits with one message that names the disk error."""
    assert await node.wait_for_exit() == EXIT_DISK
    (line,) = [line for line in node.messages() if line.startswith(ERROR_PREFIX)]
    assert str(node.data_dir) in line
    assert "fail" in line or "No space left" in line or "File too large" in line


async def check_writes(cluster: ProcessCluster, writes: WriteOutcomes, prefix: str = "load/") -> None:
    for node in cluster.nodes:
        await cluster.until_caught_up(node)
        await writes.check(cluster, node, prefix)


@pytest.mark.deep
@pytest.mark.parametrize(
    "leads",
    [pytest.param(True, id="the leader's"), pytest.param(False, id="a follower's", marks=pytest.mark.deep)],
)
async def test_node_exits_at_file_size_limit_and_restarts_without_losing_writes(
    tmp_path: Path, leads: bool
) -> None:
    async with launch_cluster(tmp_path) as cluster:
        leader = await cluster.leader()
        node = leader if leads else cluster.others(leader)[0]
        writes = WriteOutcomes()
        others_writes = WriteOutcomes()
        async with (
            WriteLoad(cluster.others(node), "load/others/", writes=others_writes) as others,
            WriteLoad([node], "load/own/", writes=writes) as own,
        ):
            await own.until_acknowledged(100)
            await others.until_acknowledged(100)
            limit_file_size(node, 50_000)
            await expect_disk_exit(node)
            await others.until_acknowledged(200)
        assert not others_writes.failures
        node.start()
        await cluster.leader()
        await check_writes(cluster, writes, "load/own/")
        await check_writes(cluster, others_writes, "load/others/")


async def test_node_with_full_disk_rejects_puts_across_restart_until_space_is_freed(tmp_path: Path) -> None:
    with small_filesystem(tmp_path / "n1", "8m"):
        async with launch_cluster(tmp_path, size=1) as cluster:
            (node,) = cluster.nodes
            value = "x" * 100_000
            stored = 0
            while (reply := await cluster.put(node, f"k{stored}", value)).status == 201:
                stored += 1
            assert (reply.status, reply.body["code"]) == (507, "disk_full")
            node.kill()
            fill_filesystem(tmp_path / "n1")
            node.start()
            await cluster.leader()
            assert (await cluster.get(node, "k0")).status == 200
            assert (await cluster.put(node, "more", value)).status == 507
            (tmp_path / "n1" / FILLER_FILE).unlink()
            assert (await cluster.request("DELETE", node, "/v1/kv?prefix=k")).status == 200

            async def accepts_writes() -> bool:
                return (await cluster.put(node, "after", "all")).status == 201

            await cluster.until(accepts_writes, "deletes free space")


async def test_history_is_unavailable_on_full_disk_and_returns_when_space_is_freed(tmp_path: Path) -> None:
    with small_filesystem(tmp_path / "n1", "128m"):
        async with launch_cluster(tmp_path, size=1) as cluster:
            (node,) = cluster.nodes
            await cluster.put(node, "k", "first")
            diff = f"/v1/diff?key=k&from={(await cluster.require_status(node))['revision']}"
            await cluster.put(node, "k", "second")

            async def has_history() -> bool:
                return b"first" in (await cluster.request("GET", node, diff)).raw

            assert await has_history()
            fill_filesystem(node.data_dir)
            assert (await cluster.request("DELETE", node, "/v1/kv/k")).status == 200
            assert b"short of space" in (await cluster.request("GET", node, diff)).raw
            (node.data_dir / FILLER_FILE).unlink()
            await cluster.until(has_history, "the archive catches up")
            assert (await cluster.require_status(node))["archive"]["failures"] == 0


async def test_leader_with_full_disk_steps_down_and_catches_up_when_space_is_freed(tmp_path: Path) -> None:
    with ExitStack() as volumes:
        for name in ("n1", "n2", "n3"):
            volumes.enter_context(small_filesystem(tmp_path / name, "16m"))
        async with launch_cluster(tmp_path) as cluster:
            full = await cluster.leader()
            fill_filesystem(full.data_dir)
            writes = WriteOutcomes()
            async with WriteLoad(cluster.nodes, "load/", writes=writes, value_bytes=1_000) as load:
                await cluster.leader(cluster.others(full))
                await load.until_acknowledged(len(writes.acknowledged) + 1_000)
                assert full.alive

                # The load only ends with its last response, and writes through this node may wait for space.
                (full.data_dir / FILLER_FILE).unlink()
            await check_writes(cluster, writes)


async def test_member_with_disk_filled_by_wal_recovers_after_key_deletion_and_compaction(
    tmp_path: Path,
) -> None:
    """Until then, the member reports the full disk, and can be restarted."""
    with small_filesystem(tmp_path / "n3", "16m"):
        async with launch_cluster(tmp_path) as cluster:
            large, _, small = cluster.nodes
            await cluster.leader()

            async def succeeds(method: str, path: str, body: bytes = b"") -> bool:
                return (await cluster.request(method, large, path, data=body)).status < 300

            async def is_full() -> bool:
                return bool((await cluster.request("GET", small, "/readyz")).body["status"] == "disk full")

            # The disk holds up to 33 values, and n3 applies 9 more from memory, which it can't acknowledge.
            # With fewer than both together, it could keep up with the others, and confirm a write.
            for number in range(60):
                await cluster.until(partial(succeeds, "PUT", f"/v1/kv/k{number}", bytes(500_000)), "a write")
            await cluster.until(is_full, "the readiness names the full disk")
            small.kill()
            small.start()
            await cluster.until_serving(small)
            await cluster.until(is_full, "the log waits again")
            reply = await cluster.request("PUT", small, "/v1/kv/more?timeout=500ms", data=b"v")
            assert (reply.body["code"], "The disk of n3 is full" in reply.body["detail"]) == ("timeout", True)

            await cluster.until(partial(succeeds, "DELETE", "/v1/kv?prefix=k"), "the deletion")
            revision = (await cluster.request("GET", large, "/v1/status")).body["revision"]
            await cluster.until(
                partial(succeeds, "POST", "/v1/compact", b'{"revision": %d}' % revision), "compaction"
            )
            await cluster.until(
                partial(succeeds, "PUT", "/v1/kv/a?replicated=all&timeout=1s"), "n3 stores it"
            )


async def test_write_with_failed_fsync_is_not_acknowledged(tmp_path: Path) -> None:
    """A single node with one writer: the disk thread's first fsyncs are for its vote, the no-op of its term
    and the registration of this startup. Then there is one for each write, and the ninth write's fails.
    """
    async with launch_cluster(tmp_path, size=1) as cluster:
        (node,) = cluster.nodes
        await node.terminate()
        before = node.count_registrations()
        node.start(build_strace_prefix(tmp_path, "error=EIO:when=12"))
        # The node accepts writes before it registers, so that entry could otherwise get the failing fsync.
        await cluster.until(lambda: node.count_registrations() > before, "the startup is registered")
        writes = WriteOutcomes()
        async with WriteLoad(cluster.nodes, "load/", writes=writes, writers=1):
            await expect_fsync_exit(node)
        assert len(writes.acknowledged) == 8
        assert len(writes.unknown) == 1
        node.start()
        await cluster.leader()
        await check_writes(cluster, writes)


async def test_member_exits_on_fsync_error_and_restarts_without_losing_writes(tmp_path: Path) -> None:
    async with launch_cluster(tmp_path) as cluster:
        writes = WriteOutcomes()
        for failing in (4, 20):
            node = await cluster.leader()
            await node.terminate()
            node.start(build_strace_prefix(tmp_path, f"error=EIO:when={failing}"))
            await cluster.until_serving(node)
            async with WriteLoad(cluster.nodes, f"load/{failing}/", writes=writes):
                await expect_fsync_exit(node)
            node.start()
            await check_writes(cluster, writes)
        assert writes.acknowledged


async def expect_fsync_exit(node: HarnessNode) -> None:
    assert await node.wait_for_exit() == EXIT_DISK
    line = node.messages()[-1]
    assert line.startswith(ERROR_PREFIX)
    assert "Input/output error" in line


@pytest.mark.deep
async def test_write_is_not_acknowledged_before_majority_fsync(tmp_path: Path) -> None:
    """Two of three nodes have slow fsyncs, so each write must wait for one of them."""
    async with launch_cluster(tmp_path, start=False) as cluster:
        fast, *slow = cluster.nodes
        fast.start()
        for node in slow:
            node.start(build_strace_prefix(tmp_path, "delay_enter=200000"))
        await cluster.leader()
        writes = WriteOutcomes()
        async with WriteLoad(cluster.nodes, "load/", writes=writes) as load:
            await load.until_acknowledged(40)
        assert not writes.failures
        assert min(ack.latency_s for ack in load.acks) > 0.2
        await cluster.until_logged(slow[0], "Slow fsync")


@pytest.mark.parametrize("size", [1, pytest.param(3, marks=pytest.mark.deep)])
async def test_kill_during_fsync_loses_no_acknowledged_write(tmp_path: Path, size: int) -> None:
    """Kill a node between a write and its fsync, including the first fsyncs after startup."""
    async with launch_cluster(tmp_path, size) as cluster:
        writes = WriteOutcomes()
        node = cluster.nodes[0]
        for number in (1, 2, 3, 5) if size == 1 else (2, 5):
            await node.terminate()
            node.start(build_strace_prefix(tmp_path, f"signal=KILL:when={number}"))
            await cluster.until_serving(node)
            async with WriteLoad(cluster.nodes, f"load/{number}/", writes=writes):
                assert await node.wait_for_exit() == -signal.SIGKILL
            node.start()
            await cluster.leader()
            await check_writes(cluster, writes)
