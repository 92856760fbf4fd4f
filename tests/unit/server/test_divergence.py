"""Tests for ``DivergenceMonitor``, which compares the members' state machine checksums."""

from types import SimpleNamespace
from typing import Any

import pytest

from raftkv.base.exit_codes import EXIT_DIVERGED
from raftkv.consensus import ConsensusNode
from raftkv.consensus.types import Membership, NodeId
from raftkv.errors import FatalNodeError
from raftkv.replica.interfaces import PeerView
from raftkv.server.monitors.divergence import DivergenceMonitor
from raftkv.state_machine.commands.commands import BatchId
from raftkv.state_machine.engine.machine import KvMachine
from raftkv.state_machine.store import history
from tools.harness.encoded import encode_put

N1 = NodeId("n1")
N2 = NodeId("n2")
N3 = NodeId("n3")


class MonitoredMachine:
    """A state machine and its divergence monitor on ``n1``, in a cluster with the given voters."""

    def __init__(self, *voters: str) -> None:
        self.machine = KvMachine()
        self.stops: list[FatalNodeError] = []
        node = ConsensusNode(N1, Membership.from_voters(*voters), uniform=lambda least, _: least, now_ms=0.0)
        self.node = node
        core: Any = SimpleNamespace(replica=SimpleNamespace(node=node), machine=self.machine)
        self.monitor = DivergenceMonitor(core, self.stops.append)
        self.seq = 0

    def apply(self, *commands: bytes) -> None:
        self.seq += 1
        self.machine.apply(0, self.machine.encode_batch(BatchId("n1", 1, self.seq, 1), commands))

    def put(self, value: bytes) -> None:
        self.apply(encode_put(b"k", value))

    @property
    def point(self) -> dict[str, Any]:
        return self.monitor.status_fields()

    def compare_checksums(self, **reports: dict[str, Any] | None) -> str | None:
        self.monitor.compare_checksums(
            [
                PeerView(NodeId(node), "a:1", True, None, status, None if status is None else 1.0)
                for node, status in reports.items()
            ]
        )
        return self.monitor.alarm_message


def with_wrong_checksum(point: dict[str, Any]) -> dict[str, Any]:
    return {**point, "checksum": point["checksum"] ^ 1}


def test_matching_checksum_or_different_revision_raises_no_alarm() -> None:
    harness = MonitoredMachine("n1", "n2", "n3")
    harness.put(b"v")
    earlier_report = harness.point
    assert harness.compare_checksums(n2=earlier_report, n3=None) is None
    harness.put(b"w")
    assert (
        harness.compare_checksums(n2=earlier_report, n3={"revision": 7, "checksum": 1, "mark": None}) is None
    )
    assert not harness.stops


def test_node_stops_when_majority_agrees_on_different_checksum() -> None:
    harness = MonitoredMachine("n1", "n2", "n3")
    harness.put(b"v")
    wrong = with_wrong_checksum(harness.point)
    alarm = harness.compare_checksums(n2=wrong)
    assert alarm == "the data of n1 and n2 differs at revision 1; no majority agrees on either"
    harness.compare_checksums(n2=wrong)
    harness.put(b"w")  # earlier reports still count
    harness.compare_checksums(n2=None, n3=wrong)
    assert not harness.stops  # the peers get one more status report first
    harness.compare_checksums(n2=None, n3=None)
    (stop,) = harness.stops
    assert stop.exit_code == EXIT_DIVERGED
    assert "the data of n1 and n2, n3 differs at revision 1" in str(stop)


def test_node_does_not_stop_if_differing_peers_also_disagree_with_each_other() -> None:
    harness = MonitoredMachine("n1", "n2", "n3")
    harness.put(b"v")
    point = harness.point
    harness.compare_checksums(n2=with_wrong_checksum(point), n3={**point, "checksum": point["checksum"] ^ 2})
    assert harness.monitor.alarm_message is not None
    harness.compare_checksums()  # a node stops only at the second check
    assert not harness.stops


def test_checksum_mismatch_in_two_node_cluster_raises_alarm_without_stopping_node() -> None:
    harness = MonitoredMachine("n1", "n2")
    harness.put(b"v")
    assert harness.compare_checksums(n2=with_wrong_checksum(harness.point)) is not None
    harness.compare_checksums()  # a node stops only at the second check
    assert not harness.stops


def test_alarm_says_when_majority_agrees_with_local_checksum() -> None:
    harness = MonitoredMachine("n1", "n2", "n3")
    harness.put(b"v")
    alarm = harness.compare_checksums(n2=harness.point, n3=with_wrong_checksum(harness.point))
    assert alarm == "the data of n1 and n3 differs at revision 1; a majority agrees that n1 is right"


def test_alarm_clears_when_diverged_member_is_removed(monkeypatch: pytest.MonkeyPatch) -> None:
    harness = MonitoredMachine("n1", "n2", "n3")
    harness.put(b"v")
    point = harness.point
    assert harness.compare_checksums(n2=point, n3=with_wrong_checksum(point)) is not None
    assert harness.compare_checksums(n2=point, n3=None) is not None  # the alarm persists without a new report
    members = Membership.from_voters("n1", "n2", "n4")
    monkeypatch.setattr(type(harness.node), "membership", property(lambda _: members))
    assert harness.compare_checksums(n2=point, n4=point) is None


def test_checksums_of_non_members_are_ignored() -> None:
    harness = MonitoredMachine("n1", "n2")
    harness.put(b"v")
    assert (
        harness.compare_checksums(
            n7=with_wrong_checksum(harness.point), n8=with_wrong_checksum(harness.point)
        )
        is None
    )


@pytest.mark.parametrize(
    "status", [{}, {"revision": True, "checksum": 1}, {"revision": "1", "checksum": "x", "mark": {"1": 2}}]
)
def test_malformed_checksum_report_is_ignored(status: dict[str, Any]) -> None:
    harness = MonitoredMachine("n1", "n2")
    harness.put(b"v")
    assert harness.compare_checksums(n2=status) is None


def test_checksum_checkpoint_reveals_divergence_of_nodes_at_different_revisions(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Busy nodes rarely report the same revision, but their last full history blocks end at the same one."""
    monkeypatch.setattr(history, "BLOCK_BYTES", 300)
    harness = MonitoredMachine("n1", "n2")
    wrong = MonitoredMachine("n2", "n1")
    for number in range(10):
        harness.put(b"%d" % number)
        wrong.put(b"%d" % (number or 99))
    mark = harness.point["mark"]
    assert mark[0] < harness.point["revision"]
    assert wrong.point["mark"][0] == mark[0]
    wrong.put(b"later")
    assert harness.compare_checksums(n2={**wrong.point, "mark": mark}) is None
    assert harness.compare_checksums(n2=wrong.point) is not None
