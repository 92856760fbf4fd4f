"""How a node reacts to a disk that is nearly full, and when a cluster rejects writes for this reason."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from raftkv.consensus.types import Membership, NodeId
from raftkv.errors import SnapshotFailed
from raftkv.replica.interfaces import PeerView
from raftkv.server.monitors.disk_space import (
    DiskSpaceMonitor,
    LocalDiskSpace,
    assess_cluster_space,
    describe_full_disks,
    describe_low_and_unreachable_voters,
    majority_free_bytes,
)
from raftkv.storage.files import DiskUsage
from tests.support.server.lone import Lone, Reluctant, lone
from tests.support.state_machine.encoded import encode_compact, encode_delete
from tests.support.virtual_time import after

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
        ("full", "away", "fine", 0),  # two are needed, and one of those who are there is full
        ("fine", "small", "small", 10),
        ("small", "away", "fine", 10),
        ("small", "fine", "fine", 50),  # the reports may be old, but one disk doesn't decide for all
        ("fine", "away", "fine", 100),
        ("fine", "away", "away", 100),  # that is no matter of disks
        ("fine", "unknown", "unknown", 100),  # it has just started
    ],
)
def test_clients_have_the_space_that_a_majority_has(n1: str, n2: str, n3: str, free: int) -> None:
    views = [view("n2", n2), view("n3", n3)]
    assert majority_free_bytes(VOTERS, NodeId("n1"), LocalDiskSpace(FREE_BYTES[n1]), views) == free


def test_a_full_member_that_reaches_only_the_leader_does_not_reject_writes() -> None:
    five = [*VOTERS, NodeId("n4"), NodeId("n5")]
    assert majority_free_bytes(five, NodeId("n1"), LocalDiskSpace(0), [view("n2", "fine")]) == 100


def test_one_full_disk_is_not_called_a_majority() -> None:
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
def test_a_full_disk_is_named_if_it_holds_up_requests(n1: str, n2: str, n3: str, named: str) -> None:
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
def test_a_joint_membership_needs_space_in_each_half(first: str, second: str) -> None:
    me = NodeId("n1")
    own = LocalDiskSpace(100)
    both = assess_cluster_space(JOINT, me, own, joint_views(**{first: "waits", second: "waits"}))
    assert (both.free_bytes, both.write_rejection_reason) == (0, "")
    assert f"full disk of {first} and {second}" in both.disk_full_reason

    one = assess_cluster_space(JOINT, me, own, joint_views(**{first: "waits", second: "away"}))
    assert one.free_bytes == 0
    assert (
        f"on {first}, which the majority needs while this node can't reach {second}"
        in one.write_rejection_reason
    )
    assert f"full disk of {first}:" in one.disk_full_reason


def test_a_joint_membership_tolerates_one_full_disk_in_each_half() -> None:
    space = assess_cluster_space(
        JOINT, NodeId("n1"), LocalDiskSpace(100), joint_views(n2="waits", n4="waits")
    )
    assert (space.free_bytes, space.write_rejection_reason, space.disk_full_reason) == (100, "", "")


class Volume(Reluctant):
    """Says that so much is free."""

    free_bytes = 1 << 30

    def disk_usage(self, path: Path) -> DiskUsage:
        return DiskUsage(self.free_bytes, 1 << 20)

    def allocate(self, path: Path, size_bytes: int) -> None:
        """No reserve."""


def watched(node: Lone, looks: list[bool]) -> DiskSpaceMonitor:
    core = replace(node.core, config=replace(node.core.config, min_free_disk=500_000))
    return DiskSpaceMonitor(core, node.snapshots, node.worker, lambda own: looks.append(own.is_low))


@pytest.mark.parametrize("is_joint", [False, True])
async def test_the_log_takes_the_room_of_a_snapshot_while_the_membership_is_joint(
    tmp_path: Path, is_joint: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = Volume()
    limits = list[float]()
    async with lone(tmp_path, files) as node:
        await node.fill(1, 100, value_bytes=1_000)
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


async def look(space: DiskSpaceMonitor) -> None:
    await space.measure()
    with suppress(SnapshotFailed):
        await space.reclaim_space()


async def test_a_node_that_is_short_of_space_keeps_as_little_as_it_can(tmp_path: Path) -> None:
    files = Volume()
    looks = list[bool]()
    async with lone(tmp_path, files, snapshot_margin_bytes=100_000) as node:
        space = watched(node, looks)
        for first in (1, 201):
            await node.fill(first, first + 199, value_bytes=1_000)
            await node.snapshots.take_snapshot()
        await look(space)
        assert (looks, len(node.names())) == ([False], 2)
        segments = len(node.names("*.log"))

        files.free_bytes = 400_000
        await look(space)
        assert (looks[-1], len(node.names())) == (True, 1)
        await node.worker.run(lambda: None)
        await node.put("another")  # NB: segments go in their turn on the disk's thread
        assert len(node.names("*.log")) < segments / 4

        begun = len(files.begun)
        await look(space)
        assert len(files.begun) == begun, "nothing would be freed by another snapshot"
        for number in range(1, 401):
            await node.driver.propose(encode_delete(b"key%05d" % number), after(5_000))
        await node.driver.propose(encode_compact(node.machine.store.revision), after(5_000))
        await look(space)
        assert len(files.begun) == begun + 1
        assert node.snapshots.newest_snapshot.size_bytes < 10_000

        files.free_bytes = 550_000  # more than is needed, but hardly
        await look(space)
        assert looks[-1]
        files.free_bytes = 1_000_000
        await look(space)
        assert not looks[-1]


async def test_a_snapshot_that_found_no_room_is_tried_again_when_it_would_be_smaller(tmp_path: Path) -> None:
    files = Volume()
    async with lone(tmp_path, files) as node:
        space = watched(node, [])
        await node.fill(1, 400, value_bytes=1_000)
        for number in range(1, 201):
            await node.driver.propose(encode_delete(b"key%05d" % number), after(5_000))
        await node.driver.propose(encode_compact(node.machine.store.revision), after(5_000))
        files.free_bytes = 0
        files.is_full = True
        await look(space)
        assert len(files.begun) == 1
        await look(space)
        assert len(files.begun) == 1
        for number in range(201, 301):
            await node.driver.propose(encode_delete(b"key%05d" % number), after(5_000))
        await node.driver.propose(encode_compact(node.machine.store.revision), after(5_000))
        files.is_full = False
        await look(space)
        assert len(files.begun) == 2
        assert len(node.names()) == 1


async def test_a_damaged_snapshot_does_not_keep_a_node_from_making_room(tmp_path: Path) -> None:
    files = Volume()
    async with lone(tmp_path, files) as node:
        await node.fill(1, 10)
        await node.snapshots.take_snapshot()
        [damaged] = node.names()
        await node.worker.run(lambda: (tmp_path / damaged).write_bytes(b"not a snapshot"))
        await node.fill(11, 200, value_bytes=1_000)
        for number in range(11, 201):
            await node.driver.propose(encode_delete(b"key%05d" % number), after(5_000))
        await node.driver.propose(encode_compact(node.machine.store.revision), after(5_000))
        files.free_bytes = 400_000
        await look(watched(node, []))
        assert node.snapshots.newest_snapshot.meta.index == node.replica.last_applied
        assert damaged not in node.names()
