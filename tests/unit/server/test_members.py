"""Tests for ``MembershipMonitor``: peer connections, registration, removal and the member list."""

from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from raftkv.consensus.log import Log
from raftkv.consensus.membership import encode_membership
from raftkv.consensus.progress import Progress
from raftkv.consensus.roles import Leader
from raftkv.consensus.types import (
    NO_MEMBERS,
    AddLearner,
    Entry,
    EntryKind,
    Incarnation,
    Index,
    Learner,
    Membership,
    MembershipChange,
    NodeId,
    RaftTiming,
    RegisterIncarnation,
    Term,
)
from raftkv.errors import ChangeRefused
from raftkv.replica.interfaces import PeerView
from raftkv.server.monitors.members import MembershipMonitor
from raftkv.server.monitors.rejection import build_membership_report
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.storage.identity import NodeIdentity
from raftkv.transport.hello import CloseCode
from tests.support.logs import capture_logs
from tests.support.server.standalone_node import standalone_node
from tests.support.virtual_time import advance, deadline_after, settle

N1 = NodeId("n1")
N2 = NodeId("n2")
N3 = NodeId("n3")
DISK = "0123456789abcdef"
START = "fedcba9876543210"
INCARNATION = Incarnation(DISK, 3, START)
ADDRESSES = {"n1": "a:1", "n2": "b:2", "n3": "c:3"}
THREE = Membership.from_voters("n1", "n2", "n3", addresses=ADDRESSES)
WITHOUT_ME = Membership.from_voters("n2", "n3", addresses={"n2": "b:2", "n3": "c:3"})


def listed(*nodes: NodeId) -> dict[NodeId, str]:
    return {node: ADDRESSES[node] for node in nodes}


class MonitorHarness:
    """n1's ``MembershipMonitor``, with a fake driver and network that record their calls."""

    def __init__(
        self,
        membership: Membership,
        *,
        at: str = "a:1",
        log: Log | None = None,
        add_self: bool = False,
    ) -> None:
        self.node = SimpleNamespace(
            node_id=N1,
            membership=membership,
            membership_index=Index(0),
            is_repairing_log=False,
            committed_and_pending_memberships=[membership],
            leader=N2,
            commit_index=Index(0),
            role=None,
            timing=RaftTiming(),
            log=log or Log(),
            can_campaign=N1 in membership.all_voters,
            set_member_admission_check=lambda check: None,
        )
        self.replica: Any = SimpleNamespace(node=self.node, last_applied=Index(0), catch_up_reason="")
        self.linked: list[Mapping[NodeId, str]] = []
        self.refusing: str | None = None
        self.asked: list[MembershipChange] = []
        self.move_error: ChangeRefused | None = None
        self.ended = 0
        self.rejecting: dict[NodeId, tuple[CloseCode, str]] = {}
        self.statuses: dict[NodeId, dict[str, Any]] = {}
        core: Any = SimpleNamespace(
            config=SimpleNamespace(peer_address=at, add_self=add_self),
            identity=NodeIdentity(N1, DISK, "0" * 16, listed(N2), {3: START}),
            replica=self.replica,
            machine=KvMachine(),
            driver=self,
            network=self,
            memory_bytes=0,
        )
        self.members = MembershipMonitor(core, self._on_removed)

    def set_peers(self, peers: Mapping[NodeId, str], runs: Mapping[NodeId, Incarnation]) -> None:
        self.linked.append(dict(peers))
        self.runs = runs

    def get_peer_views(self) -> list[PeerView]:
        return [PeerView(node, "a:1", True, None, status, 0.0) for node, status in self.statuses.items()]

    def get_rejections(self) -> dict[NodeId, tuple[CloseCode, str]]:
        return self.rejecting

    def set_rejection_message(self, detail: str | None) -> None:
        self.refusing = detail

    async def change_members(self, change: MembershipChange, *, force: bool, deadline: float) -> Index:
        assert not force
        self.asked.append(change)
        if self.move_error is not None:
            raise self.move_error
        return Index(9)

    def _on_removed(self) -> None:
        self.ended += 1

    def turn(self, membership: Membership, since: int) -> None:
        """Simulate a turn in which ``membership`` takes effect."""
        self.node.membership = membership
        self.node.membership_index = Index(since)
        self.node.can_campaign = N1 in membership.all_voters
        self.members.handle_membership_change(SimpleNamespace(membership=membership))  # type: ignore[arg-type]

    async def reconcile_for(self, seconds: float) -> None:
        for _ in range(round(seconds / 0.25)):
            self.members.reconcile()
            await advance(250)


async def test_peer_connections_follow_current_membership() -> None:
    process = MonitorHarness(THREE)
    process.members.start()
    process.members.handle_membership_change(SimpleNamespace(membership=None))  # type: ignore[arg-type]
    process.turn(Membership.from_voters("n1", "n2", addresses={"n1": "a:1", "n2": "b:9"}), 5)
    assert process.linked == [listed(N2, N3), {N2: "b:9"}]


async def test_lagging_node_learns_replaced_data_directory_from_peer_status() -> None:
    """Otherwise it would permanently reject the replacement, which may be the leader."""
    incarnations = ((N2, Incarnation("disk2", 4, START)), (N3, Incarnation("disk3", 4, START)))
    process = MonitorHarness(replace(THREE, incarnations=incarnations))
    process.members.start()
    for index, directories in ((0, {N3: "new"}), (7, {N2: "disk2", N3: 7}), (7, {N2: "disk2", N3: "new"})):
        assert process.runs == dict(incarnations)
        process.statuses[N2] = {"members_index": index, "members": [], "directories": directories}
        process.members.reconcile()
    assert process.runs == {N2: incarnations[0][1], N3: Incarnation("new", 0, "")}
    process.turn(THREE, 7)
    process.members.reconcile()
    assert process.runs == {}


async def test_peer_incarnations_are_enforced_once_node_is_voter() -> None:
    """A new member's log starts with old memberships, whose members may all have been replaced since."""
    incarnations = ((N2, Incarnation("disk2", 4, START)), (N3, Incarnation("disk3", 4, START)))
    process = MonitorHarness(replace(WITHOUT_ME, incarnations=incarnations))
    process.members.start()
    assert process.runs == {}
    process.turn(replace(THREE, incarnations=incarnations), 7)
    assert process.runs == dict(incarnations)


async def test_learner_enforces_peer_incarnations_once_its_own_data_directory_is_registered() -> None:
    """Earlier memberships may describe a former member with its id, and a leader that was replaced since."""
    peers = ((N2, Incarnation("disk2", 4, START)), (N3, Incarnation("disk3", 4, START)))
    as_learner = replace(THREE, voters=(N2, N3), learners=(Learner(N1, True),), incarnations=peers)
    process = MonitorHarness(as_learner)
    process.members.start()
    assert process.runs == {}
    process.turn(replace(as_learner, incarnations=((N1, Incarnation("former", 1, START)), *peers)), 7)
    assert process.runs == {}
    process.turn(replace(as_learner, incarnations=((N1, INCARNATION), *peers)), 9)
    assert process.runs == {N1: INCARNATION, **dict(peers)}


def test_membership_report_omits_data_directories_of_learners() -> None:
    """A lagging learner might vote for a stale node, which would mistake it for the voter that had its ID."""
    incarnations = ((N1, INCARNATION), (N2, Incarnation("disk2", 4, START)))
    membership = Membership((N1,), learners=(Learner(N2, True),), incarnations=incarnations)
    node: Any = SimpleNamespace(committed_membership=(Index(7), membership))
    assert build_membership_report(node)["directories"] == {N1: DISK}


async def test_joining_node_connects_to_known_members_and_logs_member_add_command() -> None:
    process = MonitorHarness(NO_MEMBERS)
    with capture_logs() as lines:
        process.members.start()
    assert process.linked == [{N2: "b:2"}]
    assert [line["run"] for line in lines] == ["raftkv member add n1 a:1"]
    assert not process.members.is_member


async def test_removed_node_exits_only_after_removal_is_applied_and_delay_has_passed() -> None:
    process = MonitorHarness(THREE)
    process.members.start()
    process.turn(WITHOUT_ME, 7)
    await process.reconcile_for(3)  # in effect, but not applied: the entry may still be truncated
    assert (process.refusing, process.ended) == (None, 0)
    process.replica.last_applied = Index(7)
    process.members.reconcile()
    assert process.refusing is not None
    assert process.ended == 0
    await process.reconcile_for(0.75)
    assert process.ended == 0
    await process.reconcile_for(1)
    assert process.ended == 1
    await process.reconcile_for(3)
    assert process.ended == 1


async def test_node_replaying_its_old_removal_while_catching_up_keeps_running() -> None:
    process = MonitorHarness(THREE)
    process.members.start()
    process.turn(WITHOUT_ME, 7)
    for applied in range(7, 27):  # entries keep arriving
        process.replica.last_applied = Index(applied)
        await process.reconcile_for(0.25)
    assert process.ended == 0
    process.turn(THREE, 27)
    await process.reconcile_for(3)
    assert (process.refusing, process.ended) == (None, 0)


async def test_joining_node_keeps_running_when_old_membership_omits_it() -> None:
    process = MonitorHarness(NO_MEMBERS)
    process.members.start()
    process.turn(WITHOUT_ME, 7)  # an entry from before this node was added
    process.replica.last_applied = Index(7)
    await process.reconcile_for(3)
    assert (process.refusing, process.ended) == (None, 0)


async def test_removed_node_also_exits_after_restart() -> None:
    log = Log()
    for index, membership in ((1, THREE), (2, WITHOUT_ME)):
        log.append(Entry(Index(index), Term(1), EntryKind.CONFIG, 0, encode_membership(membership)))
    process = MonitorHarness(WITHOUT_ME, log=log)
    process.members.start()
    await process.reconcile_for(3)
    assert process.ended == 1


async def test_incarnation_and_address_registration_is_retried_until_membership_contains_them() -> None:
    process = MonitorHarness(THREE, at="new:1")
    process.members.start()
    process.node.leader = None
    await process.reconcile_for(1)
    assert process.asked == []  # there is no leader
    process.node.leader = N2
    process.move_error = ChangeRefused("another membership change is in progress")
    with capture_logs() as lines:
        await process.reconcile_for(4)
    assert process.asked[0] == RegisterIncarnation(N1, "new:1", INCARNATION)
    assert 3 <= len(process.asked) <= 4
    assert len(lines) == 1, "said once"
    process.move_error = None
    process.members.reconcile()
    await settle()
    process.node.membership = Membership(
        (N1, N2), addresses=((N1, "new:1"), (N2, "b:2")), incarnations=((N1, INCARNATION),)
    )
    count = len(process.asked)
    await process.reconcile_for(3)
    assert len(process.asked) == count
    await process.members.stop()


async def test_registration_that_waits_for_a_catch_up_logs_no_warning() -> None:
    process = MonitorHarness(THREE, at="new:1")
    process.members.start()
    process.replica.catch_up_reason = "This node is catching up: use another node"
    process.move_error = ChangeRefused(process.replica.catch_up_reason)
    with capture_logs() as lines:
        await process.reconcile_for(2)
    assert [line["log_level"] for line in lines] == ["info"]
    await process.members.stop()


async def test_node_without_advertised_address_registers_its_listed_address() -> None:
    process = MonitorHarness(THREE, at="")
    process.members.start()
    process.members.reconcile()
    await settle()
    assert process.asked == [RegisterIncarnation(N1, "a:1", INCARNATION)]
    await process.members.stop()


async def test_member_list_shows_last_reported_index_for_disconnected_member() -> None:
    process = MonitorHarness(THREE)
    process.node.role = Leader.__new__(Leader)
    process.node.role.progress = {node: Progress(Index(10), now_ms=0.0) for node in (N2, N3)}
    view = process.members.build_member_list(
        {"last_index": 9}, [PeerView(N2, "b:2", False, None, {"last_index": 8}, 9e3)]
    )
    assert [member["match_index"] for member in view["members"]] == [9, 8, None]


async def test_member_list_reports_address_role_lag_and_health() -> None:
    membership = Membership((N1, N2), (N1, N3), (Learner(NodeId("n4"), True, N2),), ((N1, "a:1"),))
    process = MonitorHarness(membership)
    process.node.commit_index = Index(9)
    process.node.leader = N1
    peers = [
        PeerView(N2, "b:2", True, None, {"last_index": 9}, 100.0),
        PeerView(N3, "c:3", True, None, {"last_index": "many"}, 3000.0),
        PeerView(NodeId("n4"), "d:4", False, None, None, None),
    ]
    view = process.members.build_member_list({"last_index": 9}, peers)
    rows = [
        (
            member["id"],
            member["address"],
            member["role"],
            member["match_index"],
            member["lag"],
            member["healthy"],
        )
        for member in view["members"]
    ]
    assert rows == [
        ("n1", "a:1", "leader", 9, 0, True),
        ("n2", "b:2", "voter", 9, 0, True),
        ("n3", "c:3", "leaving", None, None, False),
        ("n4", "d:4", "learner", None, None, False),
    ]
    assert (view["members"][3]["promote"], view["members"][3]["replaces"]) == (True, "n2")
    assert (view["joint"], view["committed"], view["leader"]) == (True, True, "n1")


async def test_membership_is_restored_from_snapshot_after_restart(tmp_path: Path) -> None:
    """The membership entries have been compacted out of the log."""
    async with standalone_node(tmp_path) as node:
        await node.driver.change_members(
            AddLearner(N2, "b:2", promote=False), force=False, deadline=deadline_after(5000)
        )
        await node.put_keys(1, 20)
        snapshot = await node.snapshots.take_snapshot()
        membership = node.replica.node.membership
        assert membership.get_learner(N2) == Learner(N2)
        assert snapshot.meta.index > node.replica.node.membership_index
    async with standalone_node(tmp_path) as node:
        assert node.replica.node.log.boundary.index == snapshot.meta.index
        assert node.replica.node.membership == membership


async def test_empty_node_with_data_dir_conflict_logs_remove_and_add_commands() -> None:
    process = MonitorHarness(NO_MEMBERS)
    with capture_logs() as lines:
        await process.reconcile_for(1)
        assert lines == []
        process.rejecting[N2] = (CloseCode.DATA_DIR_CONFLICT, "another data directory is registered for it")
        await process.reconcile_for(5)
    assert [line["run"] for line in lines] == ["raftkv member remove n1; raftkv member add n1 a:1"]


async def test_node_with_add_self_option_logs_no_member_add_or_remove_instructions() -> None:
    process = MonitorHarness(NO_MEMBERS, add_self=True)
    process.rejecting[N2] = (CloseCode.DATA_DIR_CONFLICT, "another data directory is registered for it")
    with capture_logs() as lines:
        process.members.start()
        await process.reconcile_for(1)
    assert lines == []
