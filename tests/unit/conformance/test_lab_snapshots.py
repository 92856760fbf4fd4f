"""Tests for the consensus core from MIT 6.5840's Raft lab 3D: snapshots.

Every server takes a snapshot every few entries and compacts its log, so a lagging server needs a snapshot.
"""

from collections import deque
from collections.abc import Iterable

import pytest

from raftkv.consensus import Envelope, Ready
from raftkv.consensus.types import RaftTiming
from tests.support.conformance.lab import LabCluster
from tests.support.consensus.harness import ConsensusServer, SnapshotTransfer
from tests.support.scale import scaled

SNAPSHOT_INTERVAL = 10  # entries
STREAM_MS = 5.0

seeds = pytest.mark.parametrize("seed", range(scaled(4)))


class SnapshotLab(LabCluster):
    """A lab whose servers take snapshots.

    A transfer fails if the sender is dead or the link is cut. On an unreliable network, one in ten also
    fails.
    """

    def __init__(self, size: int, *, seed: int, reliable: bool = True) -> None:
        self.installed = 0
        self._coming: deque[tuple[float, SnapshotTransfer]] = deque()
        super().__init__(size, seed=seed, reliable=reliable)
        self.on_stream = lambda stream: self._coming.append((self.now_ms + STREAM_MS, stream))

    def _record_applied(self, server: ConsensusServer, ready: Ready) -> None:
        super()._record_applied(server, ready)
        if ready.installed_snapshot is not None:
            self.installed += 1
            self._note_snapshot(server)

    def _note_snapshot(self, server: ConsensusServer) -> None:
        for entry in server.disk.snapshot:
            self.applied_indexes.setdefault(entry.data, {})[server.node_id] = entry.index

    def restart(self, name: str) -> None:
        super().restart(name)
        self._note_snapshot(self.servers[name])

    def tick(self, name: str) -> None:
        super().tick(name)
        self._take_and_send()

    def receive(self, envelope: Envelope) -> None:
        super().receive(envelope)
        self._take_and_send()

    def _take_and_send(self) -> None:
        for server in self.live_servers:
            if len(server.applied) >= server.disk.boundary.index + SNAPSHOT_INTERVAL:
                self.snapshot(server.node_id)
        while self._coming and self._coming[0][0] <= self.now_ms:
            stream = self._coming.popleft()[1]
            sender = stream.envelope.sender
            receiver = stream.envelope.receiver
            breaks_off = not self.reliable and self.random.random() < 0.1
            is_cut = (sender, receiver) in self.cuts or self.servers[sender].node is None
            self.finish_snapshot_transfer(stream, arrives=not breaks_off and not is_cut)

    def log_lengths(self) -> list[int]:
        logs = [server.node.log for server in self.connected if server.node is not None]
        return [log.last_index - log.boundary.index for log in logs]

    def assert_all_have(self, wanted: Iterable[bytes]) -> None:
        """Assert that all live servers applied the same entries, including ``wanted``."""
        applied = {tuple(server.applied) for server in self.live_servers}
        assert len(applied) == 1
        assert {entry.data for entry in applied.pop()} >= set(wanted)


def commit_entries(
    lab: SnapshotLab, name: str, servers: int, least: int = SNAPSHOT_INTERVAL // 2
) -> list[bytes]:
    """Commit a random number of entries sequentially, possibly enough for a snapshot."""
    batches = [b"%s.%d" % (name.encode(), i) for i in range(least + lab.random.randrange(SNAPSHOT_INTERVAL))]
    for batch in batches:
        lab.commit_one(batch, servers)
    return batches


@pytest.mark.deep
@pytest.mark.parametrize(
    ("away", "reliable"),
    [
        pytest.param("nobody", True, id="TestSnapshotBasic3D"),
        pytest.param("cut off", True, id="TestSnapshotInstall3D"),
        pytest.param("cut off", False, id="TestSnapshotInstallUnreliable3D"),
        pytest.param("crashed", True, id="TestSnapshotInstallCrash3D"),
        pytest.param("crashed", False, id="TestSnapshotInstallUnCrash3D"),
    ],
)
@seeds
def test_snapshots_keep_logs_short_and_returning_nodes_catch_up(away: str, reliable: bool, seed: int) -> None:
    """The victim is a follower, or the leader in every third round."""
    lab = SnapshotLab(3, seed=seed, reliable=reliable)
    wanted = [b"first"]
    lab.commit_one(b"first", 3)
    for number in range(12):
        leader = lab.leader()
        victim = leader if number % 3 == 1 else lab.others(leader)[0]
        if away == "cut off":
            lab.disconnect(victim)
        if away == "crashed":
            lab.crash(victim)
        servers = 3 if away == "nobody" else 2
        wanted += commit_entries(
            lab, f"{number}", servers, least=SNAPSHOT_INTERVAL // 2 if number % 2 else SNAPSHOT_INTERVAL + 2
        )
        assert max(lab.log_lengths()) < 2 * SNAPSHOT_INTERVAL
        if away == "cut off":
            lab.connect()
        if away == "crashed":
            lab.restart(victim)
        wanted.append(b"%d, all" % number)
        lab.commit_one(wanted[-1], 3)
    lab.assert_all_have(wanted)
    assert all(server.disk.boundary.index > 100 for server in lab.live_servers)
    assert lab.installed >= (0 if away == "nobody" else 4)


@seeds
def test_crash_of_all_nodes_loses_no_entry_and_reuses_no_index(seed: int) -> None:
    """TestSnapshotAllCrash3D."""
    lab = SnapshotLab(3, seed=seed)
    wanted = [b"first"]
    lab.commit_one(b"first", 3)
    for number in range(5):
        wanted += commit_entries(lab, f"{number}", 3)
        before = lab.commit_one(b"%d, before" % number, 3)
        for name in lab.names:
            lab.crash(name)
        for name in lab.names:
            lab.restart(name)
        assert lab.commit_one(b"%d, after" % number, 3) > before
    lab.assert_all_have(wanted)


@seeds
def test_snapshot_survives_repeated_restarts_and_later_writes(seed: int) -> None:
    """TestSnapshotInit3D: the second restart begins with the snapshot that was taken before the first."""
    lab = SnapshotLab(3, seed=seed)
    wanted = [b"%d" % number for number in range(SNAPSHOT_INTERVAL)]
    for data in wanted:
        lab.commit_one(data, 3)
    boundaries = {server.disk.boundary for server in lab.live_servers}
    for number in range(2):
        for name in lab.names:
            lab.crash(name)
        for name in lab.names:
            lab.restart(name)
        assert {server.disk.boundary for server in lab.live_servers} == boundaries
        assert all(server.node and server.node.log.boundary in boundaries for server in lab.live_servers)
        wanted.append(b"after %d" % number)
        lab.commit_one(wanted[-1], 3)
    lab.assert_all_have(wanted)
    assert len(boundaries) == 1


@pytest.mark.slow
@pytest.mark.parametrize("through", ["leader", "follower"])
def test_writes_with_snapshots_average_under_third_of_heartbeat_interval(through: str) -> None:
    """TestSpeed4C, in virtual time, where taking a snapshot is instant."""
    lab = SnapshotLab(3, seed=0)
    leader = lab.leader()
    lab.run(100)
    name = leader if through == "leader" else lab.others(leader)[0]
    started_ms = lab.now_ms
    for number in range(200):
        data = b"%d" % number
        assert lab.propose(name, data)
        assert lab.run(1000, lambda data=data: name in lab.applied_indexes.get(data, {}))  # type: ignore[misc]
    assert (lab.now_ms - started_ms) / 200 < RaftTiming().heartbeat_ms / 3
    assert all(server.disk.boundary.index >= 190 for server in lab.live_servers)
