"""Tests for disk space monitoring: a majority's free space, and reclaiming space on a nearly full disk."""

from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raftkv.consensus.types import Membership, NodeId
from raftkv.errors import SnapshotFailed
from raftkv.replica.interfaces import PeerView
from raftkv.server.monitors.disk_reports import (
    LocalDiskSpace,
    assess_cluster_space,
    describe_full_disks,
    describe_low_and_unreachable_voters,
    majority_free_bytes,
)
from raftkv.server.monitors.disk_space import DiskSpaceMonitor
from raftkv.storage.files import DiskUsage
from tests.support.server.standalone_node import SnapshotFaultFileSystem, StandaloneNode, standalone_node
from tests.support.virtual_time import deadline_after
from tools.harness.encoded import encode_compact, encode_delete

FREE_BYTES = {"full": 0, "small": 10, "fine": 100}
VOTERS = [NodeId(name) for name in ("n1", "n2", "n3")]


def view(name: str, state: str) -> PeerView:
    status: dict[str, Any] | None = {"disk_free_bytes": FREE_BYTES[state]} if state in FREE_BYTES else {}
    if state == "unknown":
        status = None
    return PeerView(NodeId(name), "", state not in ("away", "unknown"), None, status, None)


@pytest.mark.parametrize(
    ("n1", "n2", "n3", "free"),
    [
        ("fine", "fine", "fine", 100),
        ("full", "fine", "fine", 100),
        ("fine", "fine", "full", 100),
        ("full", "full", "fine", 0),
        ("fine", "full", "full", 0),
        ("full", "full", "full", 0),
        ("full", "away", "fine", 0),  # the majority needs both reachable voters, and n1 is full
        ("fine", "small", "small", 10),
        ("small", "away", "fine", 10),
        ("small", "fine", "fine", 50),  # the reports may be old, but one disk doesn't decide for all
        ("fine", "away", "fine", 100),
        ("fine", "away", "away", 100),  # the majority is lost, but not because of disk space
        ("fine", "unknown", "unknown", 100),  # n1 has just started
    ],
)
def test_cluster_free_space_is_determined_by_majority_of_voters(n1: str, n2: str, n3: str, free: int) -> None:
    views = [view("n2", n2), view("n3", n3)]
    assert majority_free_bytes(VOTERS, NodeId("n1"), LocalDiskSpace(FREE_BYTES[n1]), views) == free


def test_majority_free_space_is_that_of_sole_reachable_peer_when_local_disk_is_full() -> None:
    five = [*VOTERS, NodeId("n4"), NodeId("n5")]
    assert majority_free_bytes(five, NodeId("n1"), LocalDiskSpace(0), [view("n2", "fine")]) == 100


def test_shortage_message_names_full_voter_needed_while_another_is_unreachable() -> None:
    def shortage(n2: str, n3: str) -> str:
        return describe_low_and_unreachable_voters(
            VOTERS, NodeId("n1"), LocalDiskSpace(100), [view("n2", n2), view("n3", n3)]
        )

    assert "on n2, which the majority needs while this node can't reach n3" in shortage("full", "away")
    assert shortage("full", "full") == shortage("fine", "away") == ""


@pytest.mark.parametrize(
    ("n1", "n2", "n3", "named"),
    [
        ("fine", "fine", "waits", ""),
        ("waits", "fine", "fine", "disk of n1 is full"),
        ("fine", "waits", "waits", "full disk of n2 and n3"),
        ("fine", "away", "waits", "full disk of n3"),
        ("fine", "away", "away", ""),
    ],
)
def test_full_disk_is_reported_only_if_local_or_needed_by_majority(
    n1: str, n2: str, n3: str, named: str
) -> None:
    spaces = {
        "fine": LocalDiskSpace(100),
        "away": LocalDiskSpace(100),
        "waits": LocalDiskSpace(0, snapshot_capacity_bytes=10),
    }
    views = [
        PeerView(name, "", state != "away", None, spaces[state].status_fields(), None)
        for name, state in zip(VOTERS[1:], (n2, n3), strict=True)
    ]
    cause = describe_full_disks(VOTERS, VOTERS[0], spaces[n1], views)
    assert named in cause
    assert bool(cause) == bool(named)


# n4 and n5 replace n2 and n3.
JOINT = Membership((NodeId("n1"), NodeId("n4"), NodeId("n5")), outgoing=tuple(VOTERS))


def joint_views(**states: str) -> list[PeerView]:
    """Return views of the other members of ``JOINT``. They have space unless they are named."""
    reports = {
        "waits": LocalDiskSpace(0, snapshot_capacity_bytes=10).status_fields(),
        "fine": LocalDiskSpace(100).status_fields(),
    }
    return [
        PeerView(node, "", states.get(node) != "away", None, reports.get(states.get(node, "fine")), None)
        for node in JOINT.members[1:]
    ]


@pytest.mark.parametrize(("first", "second"), [("n2", "n3"), ("n4", "n5")])
def test_joint_membership_needs_free_space_in_old_and_new_majority(first: str, second: str) -> None:
    local_id = NodeId("n1")
    local_space = LocalDiskSpace(100)
    both_full = assess_cluster_space(
        JOINT, local_id, local_space, joint_views(**{first: "waits", second: "waits"})
    )
    assert (both_full.free_bytes, both_full.write_rejection_reason) == (0, "")
    assert f"full disk of {first} and {second}" in both_full.disk_full_reason

    one_full = assess_cluster_space(
        JOINT, local_id, local_space, joint_views(**{first: "waits", second: "away"})
    )
    assert one_full.free_bytes == 0
    assert (
        f"on {first}, which the majority needs while this node can't reach {second}"
        in one_full.write_rejection_reason
    )
    assert f"full disk of {first}:" in one_full.disk_full_reason


def test_joint_membership_tolerates_one_full_disk_in_each_voter_set() -> None:
    space = assess_cluster_space(
        JOINT, NodeId("n1"), LocalDiskSpace(100), joint_views(n2="waits", n4="waits")
    )
    assert (space.free_bytes, space.write_rejection_reason, space.disk_full_reason) == (100, "", "")


class FixedFreeSpaceFiles(SnapshotFaultFileSystem):
    """A file system that reports ``free_bytes`` of free space."""

    free_bytes = 1 << 30

    def disk_usage(self, path: Path) -> DiskUsage:
        return DiskUsage(self.free_bytes, 1 << 20)

    def allocate(self, path: Path, size_bytes: int) -> None:
        """Skip allocating the reserve file."""


def make_monitor(node: StandaloneNode, low_flags: list[bool]) -> DiskSpaceMonitor:
    core = replace(node.core, config=replace(node.core.config, min_free_disk=500_000))
    return DiskSpaceMonitor(core, node.snapshots, node.worker, lambda own: low_flags.append(own.is_low))


@pytest.mark.mostly_slow
@pytest.mark.parametrize("is_joint", [False, True])
async def test_log_may_use_space_reserved_for_snapshot_only_in_joint_membership(
    tmp_path: Path, is_joint: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = FixedFreeSpaceFiles()
    limits = list[float]()
    async with standalone_node(tmp_path, files) as node:
        await node.put_keys(1, 100, value_bytes=1_000)
        follower = SimpleNamespace(
            node_id="n1",
            leader="n4",
            membership=JOINT if is_joint else Membership(JOINT.voters),
            log=node.replica.node.log,
        )
        replica: Any = SimpleNamespace(node=follower, last_applied=node.replica.last_applied)
        monkeypatch.setattr(node, "get_peer_views", joint_views)
        monkeypatch.setattr(node.disk, "limit_appended_bytes", limits.append)
        files.free_bytes = 100_000
        await DiskSpaceMonitor(
            replace(node.core, replica=replica), node.snapshots, node.worker, lambda _: None
        ).measure()
        assert (limits[0] > node.disk.statistics().appended_bytes) == is_joint


async def measure_and_reclaim(space: DiskSpaceMonitor) -> None:
    await space.measure()
    with suppress(SnapshotFailed):
        await space.reclaim_space()


@pytest.mark.slow
async def test_low_disk_space_prunes_older_snapshot_and_wal_segments(tmp_path: Path) -> None:
    files = FixedFreeSpaceFiles()
    low_flags = list[bool]()
    async with standalone_node(tmp_path, files, snapshot_margin_bytes=100_000) as node:
        space = make_monitor(node, low_flags)
        for first in (1, 201):
            await node.put_keys(first, first + 199, value_bytes=1_000)
            await node.snapshots.take_snapshot()
        await measure_and_reclaim(space)
        assert (low_flags, len(node.list_files())) == ([False], 2)
        segments = len(node.list_files("*.log"))

        files.free_bytes = 400_000
        await measure_and_reclaim(space)
        assert (low_flags[-1], len(node.list_files())) == (True, 1)
        await node.worker.run(lambda: None)
        await node.put("another")  # Queues behind the segment deletions on the WAL writer thread.
        assert len(node.list_files("*.log")) < segments / 4

        begun = len(files.attempted_snapshots)
        await measure_and_reclaim(space)
        assert len(files.attempted_snapshots) == begun, "nothing would be freed by another snapshot"
        for number in range(1, 401):
            await node.driver.propose(encode_delete(b"key%05d" % number), deadline_after(5_000))
        await node.driver.propose(encode_compact(node.machine.store.revision), deadline_after(5_000))
        await measure_and_reclaim(space)
        assert len(files.attempted_snapshots) == begun + 1
        assert node.snapshots.newest_snapshot.size_bytes < 10_000

        files.free_bytes = 550_000  # only slightly above the minimum
        await measure_and_reclaim(space)
        assert low_flags[-1]
        files.free_bytes = 1_000_000
        await measure_and_reclaim(space)
        assert not low_flags[-1]


@pytest.mark.slow
async def test_snapshot_that_failed_on_full_disk_is_retried_after_store_shrinks(tmp_path: Path) -> None:
    files = FixedFreeSpaceFiles()
    async with standalone_node(tmp_path, files) as node:
        space = make_monitor(node, [])
        await node.put_keys(1, 400, value_bytes=1_000)
        for number in range(1, 201):
            await node.driver.propose(encode_delete(b"key%05d" % number), deadline_after(5_000))
        await node.driver.propose(encode_compact(node.machine.store.revision), deadline_after(5_000))
        files.free_bytes = 0
        files.is_full = True
        await measure_and_reclaim(space)
        assert len(files.attempted_snapshots) == 1
        await measure_and_reclaim(space)
        assert len(files.attempted_snapshots) == 1
        for number in range(201, 301):
            await node.driver.propose(encode_delete(b"key%05d" % number), deadline_after(5_000))
        await node.driver.propose(encode_compact(node.machine.store.revision), deadline_after(5_000))
        files.is_full = False
        await measure_and_reclaim(space)
        assert len(files.attempted_snapshots) == 2
        assert len(node.list_files()) == 1


@pytest.mark.slow
async def test_reclaiming_space_replaces_corrupt_snapshot(tmp_path: Path) -> None:
    files = FixedFreeSpaceFiles()
    async with standalone_node(tmp_path, files) as node:
        await node.put_keys(1, 10)
        await node.snapshots.take_snapshot()
        [corrupt_name] = node.list_files()
        await node.worker.run(lambda: (tmp_path / corrupt_name).write_bytes(b"not a snapshot"))
        await node.put_keys(11, 200, value_bytes=1_000)
        for number in range(11, 201):
            await node.driver.propose(encode_delete(b"key%05d" % number), deadline_after(5_000))
        await node.driver.propose(encode_compact(node.machine.store.revision), deadline_after(5_000))
        files.free_bytes = 400_000
        await measure_and_reclaim(make_monitor(node, []))
        assert node.snapshots.newest_snapshot.meta.index == node.replica.last_applied
        assert corrupt_name not in node.list_files()
