"""Scenarios with targeted corruption on several nodes, and mutants of its repair. Invariant checks are on."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

from raftkv.consensus.core import RaftState
from raftkv.consensus.election import RaftElection
from raftkv.consensus.types import MAX_NUMBER, NOTHING_LOST, AddLearner, RemoveMember, Term
from raftkv.database.reads import read_key
from raftkv.server.bootstrap import startup
from raftkv.server.monitors.corruption import CorruptionMonitor
from raftkv.server.monitors.data_dir import DataDirMonitor
from raftkv.sim.node.server import SimServer
from raftkv.sim.world.files import SECTOR_BYTES, TornWriteMode
from raftkv.state_machine.commands.commands import encode
from raftkv.state_machine.commands.operations import Put
from raftkv.storage import manifest, wal
from raftkv.storage.files import FileSystem
from raftkv.storage.identity import NodeIdentity
from raftkv.storage.manifest import WalManifest
from raftkv.storage.repair import RepairPlan, plan_repair
from raftkv.storage.scan import SegmentScanner
from raftkv.storage.segment import OwningNode
from tools.mutants.cluster import ScriptedCluster, checked_scenario
from tools.mutants.mutant import Mutant, Patch, edit

ELECTIONS_MS = 4_000  # long enough for several elections

# A node must detect the loss of its log within this time.
DETECTION_TIMEOUT_MS = 5_000


def make_value(number: int) -> bytes:
    return b"value number %03d" % number


def write_values(cluster: ScriptedCluster, numbers: range) -> None:
    for number in numbers:
        command = encode(Put(b"k", make_value(number)))
        cluster.call(cluster.leader, lambda db, until: db.node_interface.propose(command, until))  # noqa: B023
    cluster.wait(50)  # until the entries are durable on all nodes


def corrupt_value(server: SimServer, number: int, suffix: str = ".log") -> None:
    """Flip a bit in a previously written value, in all files with ``suffix``."""
    offsets = {
        path: data.rfind(make_value(number)) for path, data in server.files.copy_durable_files().items()
    }
    locations = [(path, offset) for path, offset in offsets.items() if offset >= 0 and path.suffix == suffix]
    assert locations, f"{server.name} doesn't have value {number}"
    for path, offset in locations:
        server.files.flip_bit_at(path, offset, 0)


def take_snapshots(cluster: ScriptedCluster, servers: Sequence[SimServer]) -> None:
    for server in servers:
        cluster.call(server, lambda db, deadline: db.node_interface.take_snapshot(deadline))


def power_off(cluster: ScriptedCluster, *servers: SimServer) -> None:
    for server in servers:
        server.cut_power(TornWriteMode.LOST)
        for other in cluster.nodes:
            if other is not server:
                cluster.network.disconnect(server.name, other.name, notified=[other.name])


def is_repairing(server: SimServer) -> bool:
    assert server.consensus is not None, f"{server.name} doesn't run"
    return server.consensus.is_repairing_log


def expect_all_data(cluster: ScriptedCluster, servers: Sequence[SimServer], last: int) -> None:
    cluster.heal_servers(servers)
    cluster.wait_until(lambda: cluster.has_converged(servers), "the nodes don't agree")
    for server in servers:
        item = cluster.call(server, lambda db, deadline: read_key(db, b"k", deadline=deadline))
        assert item is not None
        assert item.value == make_value(last), f"{server.name} has {item.value!r}"
        assert not is_repairing(server)
        assert not server.files.has_corruption


def expect_no_leader(cluster: ScriptedCluster) -> None:
    elections = cluster.safety_checker.election_count
    cluster.wait(ELECTIONS_MS)
    assert cluster.safety_checker.election_count == elections, (
        "a node without all committed entries was elected"
    )


@checked_scenario(repairs_corruption=True)
def corruption_covered_by_snapshots(cluster: ScriptedCluster) -> None:
    """Corrupt entries that a snapshot covers on all nodes. Each node can recover without its peers."""
    write_values(cluster, range(6))
    take_snapshots(cluster, cluster.nodes)
    write_values(cluster, range(6, 8))
    power_off(cluster, *cluster.nodes)
    for number, server in enumerate(cluster.nodes, start=3):
        corrupt_value(server, number)
    expect_all_data(cluster, cluster.nodes, 7)


@checked_scenario(repairs_corruption=True)
def only_intact_copy_is_down(cluster: ScriptedCluster) -> None:
    """Corrupt one of two copies of committed entries while the node with the intact copy is down.

    The corrupt node and the third node, which never had the entries, must wait for the intact node, even
    across restarts.
    """
    intact = cluster.leader
    lagging, corrupt = (server for server in cluster.nodes if not server.is_leader)
    write_values(cluster, range(2))
    power_off(cluster, lagging)
    write_values(cluster, range(2, 6))
    power_off(cluster, intact, corrupt)
    corrupt_value(corrupt, cluster.world.random.choice((1, 3, 5)))
    cluster.heal_servers([lagging, corrupt])
    expect_no_leader(cluster)
    assert is_repairing(corrupt)
    power_off(cluster, corrupt)
    corrupt.start()
    expect_no_leader(cluster)
    expect_all_data(cluster, cluster.nodes, 5)


@checked_scenario(repairs_corruption=True)
def corrupt_node_is_ahead(cluster: ScriptedCluster) -> None:
    """Leave a corrupt node with a longer log than the other running node, which would vote for it."""
    intact = cluster.leader
    lagging, corrupt = (server for server in cluster.nodes if not server.is_leader)
    power_off(cluster, lagging)
    write_values(cluster, range(6))
    power_off(cluster, intact, corrupt)
    corrupt_value(corrupt, 3)
    cluster.heal_servers([lagging, corrupt])
    expect_no_leader(cluster)
    expect_all_data(cluster, cluster.nodes, 5)


@checked_scenario(repairs_corruption=True)
def leader_remembers_acknowledgements(cluster: ScriptedCluster) -> None:
    """Restart a follower with fewer entries than it acknowledged, and cut its power during repair."""
    follower = cluster.follower
    random = cluster.world.random
    write_values(cluster, range(6))
    power_off(cluster, follower)
    corrupt_value(follower, 2)
    for _ in range(3):
        follower.start()
        follower.files.calls_until_power_cut = random.randrange(25)
        cluster.wait(random.choice((20, 400)))
        if follower.is_up:
            power_off(cluster, follower)
    expect_all_data(cluster, cluster.nodes, 5)


@checked_scenario(repairs_corruption=True, segment_bytes=1_000)
def majority_is_corrupt(cluster: ScriptedCluster) -> None:
    """Corrupt log entries on one node and all snapshots on another. They must elect the third node."""
    write_values(cluster, range(8))
    take_snapshots(cluster, cluster.nodes)
    write_values(cluster, range(8, 10))
    take_snapshots(cluster, cluster.nodes)
    write_values(cluster, range(10, 14))
    power_off(cluster, *cluster.nodes)
    one, other = cluster.world.random.sample(cluster.nodes, 2)
    corrupt_value(one, 11)
    corrupt_value(other, 7, ".snap")
    expect_all_data(cluster, cluster.nodes, 13)


@checked_scenario(repairs_corruption=True, spare_count=1, bootstrap_window_ms=0.0)
def lost_membership_change(cluster: ScriptedCluster) -> None:
    """Corrupt a member's copy of the entries that replaced another member.

    The replaced member never learned of the change, so the two form a majority of the old membership.
    """
    leader = cluster.leader
    new = cluster.servers[cluster.plan.server_names[-1]]
    corrupt, replaced = (server for server in cluster.nodes if not server.is_leader)
    write_values(cluster, range(2))
    power_off(cluster, replaced)
    write_values(cluster, range(2, 4))
    new.start()
    for change in (AddLearner(new.name, f"{new.name}:1"), RemoveMember(replaced.name)):
        cluster.call(
            leader,
            lambda db, until: db.node_interface.change_members(change, force=False, deadline=until),  # noqa: B023
        )
        cluster.wait(1_000)
    members = [leader, corrupt, new]
    assert set(cluster.safety_checker.committed_membership.voters) == {server.name for server in members}
    write_values(cluster, range(4, 6))
    cluster.nodes.append(new)
    power_off(cluster, *members)
    corrupt_value(corrupt, 2)
    cluster.heal_servers([corrupt, replaced])
    expect_no_leader(cluster)
    power_off(cluster, replaced)
    expect_all_data(cluster, members, 5)


@checked_scenario(repairs_corruption=True, scrub_interval_ms=500.0)
def corruption_while_running(cluster: ScriptedCluster) -> None:
    """Corrupt the same entry on all running nodes, which startup couldn't repair, then their snapshots."""
    write_values(cluster, range(6))
    for suffix in (".log", ".snap"):
        for server in cluster.nodes:
            corrupt_value(server, 5, suffix)
        cluster.wait_until(
            lambda: not any(node.files.has_corruption for node in cluster.nodes), "damage stays"
        )
        cluster.wait(100)
    power_off(cluster, *cluster.nodes)
    expect_all_data(cluster, cluster.nodes, 5)


def stop_gracefully(cluster: ScriptedCluster, *servers: SimServer) -> None:
    for server in servers:
        server.stop()
    cluster.wait_until(lambda: not any(server.is_up for server in servers), "the nodes don't stop")


def lose_log_tail(server: SimServer, number: int, *, leaves_zeros: bool = False) -> None:
    """Drop the tail of the last segment, starting at the sector that contains the given value."""
    path, _ = server.files.last_segment_path_and_size
    offset = server.files.read(path).rindex(make_value(number))
    server.files.lose_file_tail(path, offset - offset % SECTOR_BYTES, leaves_zeros=leaves_zeros)


def check_log_loss_with_lagging_peer(
    cluster: ScriptedCluster, stop_nodes: Callable[..., None], lose_entries: Callable[[SimServer], None]
) -> None:
    """Commit entries on two nodes, stop both, and make one lose the entries.

    That node and the third node, which never had the entries, must not elect a leader.
    """
    intact = cluster.leader
    lagging, corrupt = (server for server in cluster.nodes if not server.is_leader)
    power_off(cluster, lagging)
    write_values(cluster, range(12))
    stop_nodes(cluster, corrupt, intact)
    lose_entries(corrupt)
    cluster.heal_servers([lagging, corrupt])
    expect_no_leader(cluster)
    assert is_repairing(corrupt)
    expect_all_data(cluster, cluster.nodes, 11)


@checked_scenario(repairs_corruption=True)
def truncated_after_crash(cluster: ScriptedCluster) -> None:
    check_log_loss_with_lagging_peer(cluster, power_off, lambda server: lose_log_tail(server, 5))


@checked_scenario(repairs_corruption=True)
def zeroed_after_graceful_shutdown(cluster: ScriptedCluster) -> None:
    check_log_loss_with_lagging_peer(
        cluster, stop_gracefully, lambda server: lose_log_tail(server, 5, leaves_zeros=True)
    )


@checked_scenario(repairs_corruption=True, segment_bytes=2_000)
def newest_segment_is_missing(cluster: ScriptedCluster) -> None:
    check_log_loss_with_lagging_peer(cluster, power_off, lambda server: server.files.lose_last_segment())


@checked_scenario(repairs_corruption=True)
def votes_are_lost(cluster: ScriptedCluster) -> None:
    """Truncate each node's log, one node at a time.

    Each repair moves all nodes to a much later term, and the next node then loses its records of that term.
    """
    for number, server in enumerate(cluster.nodes):
        write_values(cluster, range(number, number + 1))
        power_off(cluster, server)
        lose_log_tail(server, 0)
        expect_all_data(cluster, cluster.nodes, number)


def expect_stop(cluster: ScriptedCluster, server: SimServer) -> None:
    cluster.run_until(
        DETECTION_TIMEOUT_MS, lambda: not server.is_up, [server], f"{server.name} runs without its log"
    )


@checked_scenario(repairs_corruption=True)
def log_deleted_while_running(cluster: ScriptedCluster) -> None:
    write_values(cluster, range(3))
    server = cluster.world.random.choice(cluster.nodes)
    server.files.lose_open_segment()
    expect_stop(cluster, server)


@checked_scenario()
def directory_replaced_while_running(cluster: ScriptedCluster) -> None:
    write_values(cluster, range(3))
    server = cluster.world.random.choice(cluster.nodes)
    server.files.replace_directory_with_copy()
    expect_stop(cluster, server)
    assert server.log_writer is not None
    assert not server.log_writer.was_closed_cleanly, (
        "the node has written its manifest into another directory"
    )
    expect_all_data(cluster, cluster.nodes, 2)


@checked_scenario(repairs_corruption=True)
def log_replaced_while_running(cluster: ScriptedCluster) -> None:
    """Commit entries on two nodes, revert one's log to an older copy, and run it with the lagging node."""
    intact = cluster.leader
    lagging, corrupt = (server for server in cluster.nodes if not server.is_leader)
    power_off(cluster, lagging)
    copy = corrupt.files.copy_durable_files()
    write_values(cluster, range(4))
    corrupt.files.lose_open_segment(copy)
    expect_stop(cluster, corrupt)
    power_off(cluster, intact)
    cluster.heal_servers([lagging, corrupt])
    expect_no_leader(cluster)
    expect_all_data(cluster, cluster.nodes, 3)


@checked_scenario(repairs_corruption=True, segment_bytes=2_000)
def log_deleted_before_a_new_segment(cluster: ScriptedCluster) -> None:
    """Delete the active segment, and force a rotation before the next periodic check."""
    server = cluster.follower
    server.files.lose_open_segment()
    write_values(cluster, range(20))
    expect_stop(cluster, server)


SCENARIOS = {
    "the log is deleted while the node runs": log_deleted_while_running,
    "the log is deleted before a new segment": log_deleted_before_a_new_segment,
    "the log is replaced while the node runs": log_replaced_while_running,
    "the directory is replaced while the node runs": directory_replaced_while_running,
    "a log is shortened after a crash": truncated_after_crash,
    "a log ends with zeros after a stop": zeroed_after_graceful_shutdown,
    "the newest segment is missing": newest_segment_is_missing,
    "votes are lost": votes_are_lost,
    "damage that snapshots cover": corruption_covered_by_snapshots,
    "the only intact copy is down": only_intact_copy_is_down,
    "the damaged node is ahead": corrupt_node_is_ahead,
    "the leader remembers acknowledgements": leader_remembers_acknowledgements,
    "a majority is damaged": majority_is_corrupt,
    "a lost membership change": lost_membership_change,
    "damage while all run": corruption_while_running,
}


def _plan_repair_in_same_term(files: FileSystem, directory: Path, identity: NodeIdentity) -> RepairPlan:
    repair = plan_repair(files, directory, identity)
    return replace(repair, term=Term(repair.term - 1))


def _skip_persisting_lost_log_end() -> Patch:
    original = wal.Wal._rewrite_last_segment

    def rewrite(self: wal.Wal, last: SegmentScanner) -> None:
        self._log_end_before_repair = NOTHING_LOST
        original(self, last)

    return wal.Wal, "_rewrite_last_segment", rewrite


def _patch_manifest(change: Callable[[WalManifest], WalManifest]) -> Patch:
    def write_manifest(files: FileSystem, directory: Path, owner: OwningNode, written: WalManifest) -> None:
        manifest.write_manifest(files, directory, owner, change(written))

    return wal, "write_manifest", write_manifest


def _skip_preallocation(self: wal.Wal, size_bytes: int, room_bytes: int = 0) -> None:
    self._file_capacity_bytes = MAX_NUMBER


def _never_raise_term_limit() -> Patch:
    original = wal.Wal._write_manifest

    def write_manifest(self: wal.Wal, *, is_open: bool = True) -> None:
        original(self, is_open=is_open)
        self._manifest_max_term = Term(MAX_NUMBER)

    return wal.Wal, "_write_manifest", write_manifest


def _omit_new_segments_from_manifest() -> Patch:
    original = wal.Wal._write_manifest

    def write_manifest(self: wal.Wal, *, is_open: bool = True) -> None:
        if not (self._manifest_max_term and is_open):
            original(self, is_open=is_open)

    return wal.Wal, "_write_manifest", write_manifest


def _skip_file_check_on_rotation() -> Patch:
    original = wal.Wal._rotate_segment

    def rotate_segment(self: wal.Wal, room_bytes: int) -> None:
        self._active_path_and_file_id = self._active_path, self._files.file_id(self._active_path)
        original(self, room_bytes)

    return wal.Wal, "_rotate_segment", rotate_segment


async def _skip_file_replacement(self: CorruptionMonitor) -> None:
    pass


ALL = (
    Mutant(
        "missing WAL file not detected",
        (edit(DataDirMonitor, "_check_wal_and_renew_lock", "self._wal.check_files_not_replaced()", "pass"),),
        scenario=log_deleted_while_running,
    ),
    Mutant(
        "segment rotation hides a lost segment",
        (_skip_file_check_on_rotation(),),
        scenario=log_deleted_before_a_new_segment,
    ),
    Mutant(
        "truncated segment mistaken for a torn write",
        ((SegmentScanner, "ends_without_padding", property(lambda self: False)),),
        scenario=truncated_after_crash,
    ),
    Mutant(
        "graceful shutdown treated as a crash",
        ((wal.Wal, "close_cleanly", lambda self: True),),
        scenario=zeroed_after_graceful_shutdown,
    ),
    Mutant(
        "manifest omits new segments",
        (_omit_new_segments_from_manifest(),),
        scenario=newest_segment_is_missing,
    ),
    Mutant(
        "manifest omits the maximum log end",
        (_patch_manifest(lambda written: replace(written, max_log_end=NOTHING_LOST)),),
        scenario=truncated_after_crash,
    ),
    Mutant(
        "manifest omits the maximum term",
        (_patch_manifest(lambda written: replace(written, max_term=Term(0))),),
        scenario=votes_are_lost,
    ),
    Mutant("terms may exceed the manifest's limit", (_never_raise_term_limit(),), scenario=votes_are_lost),
    Mutant("segments not preallocated", ((wal.Wal, "_resize_to_full_capacity", _skip_preallocation),)),
    Mutant(
        "corrupt node's vote ignores its lost entries",
        (edit(RaftElection, "_lacks_our_lost_entries", "self._state.log_end_before_repair", "(0, 0)"),),
        scenario=lost_membership_change,
    ),
    Mutant(
        "corrupt node campaigns during repair",
        ((RaftState, "is_repairing_log", property(lambda self: False)),),
        scenario=corrupt_node_is_ahead,
    ),
    Mutant(
        "record of lost entries not persisted",
        (_skip_persisting_lost_log_end(),),
        scenario=only_intact_copy_is_down,
    ),
    Mutant(
        "log repair doesn't advance the term",
        ((startup, "plan_repair", _plan_repair_in_same_term),),
        scenario=leader_remembers_acknowledgements,
    ),
    Mutant(
        "scrubbing doesn't replace corrupt files",
        ((CorruptionMonitor, "_replace_corrupt_files", _skip_file_replacement),),
        scenario=corruption_while_running,
    ),
)
