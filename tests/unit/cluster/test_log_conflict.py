"""Tests that a node keeps the committed entries that a rolled-back majority lacks."""

import shutil

import pytest

from raftkv.protocol.diagnosis import Verdict
from raftkv.storage.conflict_markers import ConflictMarker
from tests.support.cluster.operator import Operator, StartCluster

pytestmark = pytest.mark.slow


def roll_back_majority(
    start_cluster: StartCluster, leader: str = "n1", *, takes_snapshot: bool = False
) -> Operator:
    """Restart n1 and n2 from older copies, and wait until n3 has exited."""
    operator = start_cluster(3)
    n1, n2, n3 = operator.nodes
    operator.must_run(f"transfer {leader}")
    operator.settle()
    copies = {node: shutil.copytree(node.data_dir, node.data_dir.with_suffix(".copy")) for node in (n1, n2)}
    for number in range(5):
        operator.write(f"after-the-copy-{number}")
    if takes_snapshot:
        operator.must_run("snapshot take", n3)
    n3.pause()
    operator.kill(n1, n2)
    for node, copy in copies.items():
        node.data_dir = copy
    operator.start(n1, n2)
    operator.settle()
    n3.resume()
    operator.settle()
    assert n3.exit_status == 65
    return operator


@pytest.mark.parametrize(("leader", "takes_snapshot"), [("n1", False), ("n1", True), ("n3", False)])
def test_node_stays_stopped_and_a_recovery_keeps_its_writes(
    start_cluster: StartCluster, leader: str, takes_snapshot: bool
) -> None:
    operator = roll_back_majority(start_cluster, leader, takes_snapshot=takes_snapshot)
    n1, n2, n3 = operator.nodes
    operator.start(n3)
    operator.settle()
    assert n3.exit_status == 65
    error = n3.log_tail(1)
    for advice in ("older copies", "raftkv recover", "member replace", f"{n3.data_dir / ConflictMarker.LOG}"):
        assert advice in error
    # The advice depends on whether n3 has rejected the new leader before it stopped.
    new_leader = operator.loop.run(operator.cluster.leader(among=[n1, n2]))
    if "n3" in operator.loop.run(operator.cluster.require_status(new_leader))["rejected_by"]:
        assert "only n3 has the writes" in operator.read_advice(Verdict.MEMBER_OUTDATED, 0)
    else:
        assert "n3. Its log may name the cause" in operator.read_advice(Verdict.MEMBER_DOWN, 0)

    operator.kill(n1, n2)
    assert "even if another log ends later" in operator.run_recover(n3, "").stderr
    operator.recover(n3)
    operator.start_empty(n1, n2)
    operator.wait_for_voters(*operator.nodes)
    operator.assert_healthy()


def test_node_starts_again_once_the_copies_and_the_marker_are_gone(start_cluster: StartCluster) -> None:
    operator = roll_back_majority(start_cluster)
    n1, n2, n3 = operator.nodes
    operator.kill(n1, n2)
    for node in (n1, n2):
        node.data_dir = node.data_dir.with_suffix("")
    (n3.data_dir / ConflictMarker.LOG).unlink()
    operator.start(n1, n2, n3)
    operator.settle()
    operator.assert_healthy()


@pytest.mark.parametrize("does_copy_lead", [False, True])
def test_one_copy_stops_the_former_leader_only_if_it_leads(
    start_cluster: StartCluster, does_copy_lead: bool
) -> None:
    operator = start_cluster(3)
    n1, n2, n3 = operator.nodes
    operator.must_run("transfer n3")
    operator.settle()
    operator.kill(n2)
    operator.write("without-n2")
    copy = shutil.copytree(n1.data_dir, n1.data_dir.with_suffix(".copy"))
    for number in range(10):
        operator.write(f"after-the-copy-{number}")
    operator.kill(n1)
    n1.data_dir = copy
    if does_copy_lead:
        n3.pause()
        operator.start(n1, n2)
        operator.settle()
        n3.resume()
    else:
        operator.start(n1)
    operator.settle()
    assert n3.exit_status == (65 if does_copy_lead else None)


def start_with_algorithm(start_cluster: StartCluster, consensus: str, leader: str) -> Operator:
    operator = start_cluster(3, options=("--consensus", consensus))
    operator.must_run(f"transfer {leader}")
    operator.settle()
    return operator


@pytest.mark.parametrize("consensus", ["raft", "paxos", "zab"])
@pytest.mark.parametrize(("leader", "is_graceful"), [("n1", False), ("n1", True), ("n3", False)])
def test_restarted_node_stops_and_a_recovery_keeps_its_writes(
    start_cluster: StartCluster, consensus: str, leader: str, is_graceful: bool
) -> None:
    operator = start_with_algorithm(start_cluster, consensus, leader)
    n1, n2, n3 = operator.nodes
    copies = {node: shutil.copytree(node.data_dir, node.data_dir.with_suffix(".copy")) for node in (n1, n2)}
    for number in range(5):
        operator.write(f"after-the-copy-{number}")
    if is_graceful:
        operator.loop.run(n3.terminate())
        operator.kill(n1, n2)
    else:
        operator.settle()
        operator.kill(n1, n2, n3)
    for node, copy in copies.items():
        node.data_dir = copy
    operator.start(n1, n2)
    operator.settle()
    operator.start(n3)
    operator.settle()
    assert n3.exit_status == 65
    assert (n3.data_dir / ConflictMarker.LOG).exists()

    operator.kill(n1, n2)
    operator.recover(n3)
    operator.assert_serves()


@pytest.mark.parametrize("consensus", ["raft", "paxos", "zab"])
@pytest.mark.parametrize("is_graceful", [False, True])
def test_restarted_former_leader_drops_its_uncommitted_entries(
    start_cluster: StartCluster, consensus: str, is_graceful: bool
) -> None:
    operator = start_with_algorithm(start_cluster, consensus, "n3")
    n1, n2, n3 = operator.nodes
    operator.kill(n1, n2)
    assert operator.request("PUT", n3, "/v1/kv/uncommitted?timeout=100ms", data=b"1").status >= 500
    operator.settle()
    status = operator.loop.run(operator.cluster.require_status(n3))
    assert status["last_index"] > status["commit_index"]
    if is_graceful:
        operator.loop.run(n3.terminate())
    else:
        operator.kill(n3)
    operator.start(n1, n2)
    operator.settle()
    operator.start(n3)
    operator.settle()
    operator.assert_healthy()
    assert operator.request("GET", n3, "/v1/kv/uncommitted").status == 404
