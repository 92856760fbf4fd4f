"""Tests that ``raftkv recover`` asks the old voters, and that the status notices a second cluster."""

import json
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from raftkv.protocol.diagnosis import Verdict
from tests.support.cluster.members import start_new_node
from tests.support.cluster.operator import StartCluster
from tools.harness.cluster import HarnessNode

pytestmark = pytest.mark.slow


def test_recover_refuses_while_a_majority_runs_and_changes_nothing(start_cluster: StartCluster) -> None:
    operator = start_cluster(3)
    n1, n2, n3 = operator.nodes
    operator.kill(n3)
    refusal = operator.run_recover(n3)
    assert refusal.exit_code == 1
    assert f"n1 at {n1.peer_address}, n2 at {n2.peer_address}" in refusal.stderr
    assert "stop them first" in refusal.stderr
    assert not Path(f"{n3.data_dir}-recovered").exists()
    dry_run = operator.run_recover(n3, "--output json")
    assert (dry_run.exit_code, json.loads(dry_run.stdout)["running_voters"]) == (0, ["n1", "n2"])
    assert "stop them first" in operator.run_recover(n3, "").stderr
    assert "Another cluster" not in operator.read_advice(Verdict.MEMBER_DOWN, 0)
    operator.assert_serves()


@pytest.mark.parametrize("state", ["down", "silent", "empty", "bootstrapping", "in another cluster"])
def test_recover_counts_only_voters_with_the_old_clusters_data(
    start_cluster: StartCluster, state: str
) -> None:
    operator = start_cluster(3)
    _, n2, n3 = operator.nodes
    learner = start_new_node(operator.cluster, "n4", n3)
    operator.must_run(f"member add n4 {learner.peer_address} --learner")
    operator.settle()
    if state == "silent":
        n2.pause()
    elif state == "empty":
        operator.start_empty(n2, add_self=False)
    else:
        operator.kill(n2)
        shutil.rmtree(n2.data_dir)
        if state != "down":
            n2.cluster = f"n2={n2.peer_address}" + (",n9=127.0.0.1:1" if state == "bootstrapping" else "")
            n2.options = ("--advertise-peer", n2.peer_address)
            if state == "in another cluster":
                n2.name = "x2"
                n2.cluster = f"x2={n2.peer_address}"
            operator.start(n2)
    operator.settle()
    operator.kill(n3)
    started_at_s = operator.loop.time()
    result = operator.run_recover(n3)
    assert result.exit_code == 0, result.output
    assert "can't be asked" not in result.stderr
    assert operator.loop.time() - started_at_s < 3


def test_recover_with_unusable_credentials_goes_on_only_without_a_majority(
    start_cluster: StartCluster,
) -> None:
    operator = start_cluster(3)
    _, n2, n3 = operator.nodes
    options = "--force-new-cluster --tls-cert gone --tls-key gone --tls-ca gone"
    operator.kill(n3)
    refusal = operator.run_recover(n3, options)
    assert (refusal.exit_code, "stop them first" in refusal.stderr) == (1, True)
    operator.kill(n2)
    assert operator.run_recover(n3, options).exit_code == 0


def test_node_warns_while_another_cluster_dials_it(start_cluster: StartCluster) -> None:
    """A second recovery from the same directory doesn't fence the first one's members."""
    operator = start_cluster(3)
    n1, n2, n3 = operator.nodes
    operator.kill(*operator.nodes)
    original_dir = n1.data_dir
    operator.recover(n1)
    operator.start_empty(n2, n3)
    operator.wait_for_voters(*operator.nodes)
    operator.kill(n1)
    shutil.rmtree(n1.data_dir)
    n1.data_dir = original_dir
    operator.recover(n1)
    operator.settle()
    assert f"n2 at {n2.url}, n3 at {n3.url}" in operator.read_advice(Verdict.HEALTHY, 0, n1)

    operator.start_empty(n2, n3)
    operator.loop.skip(15)
    assert "Another cluster" not in operator.run("status", n1).stderr


def test_status_fails_for_clones_of_all_disks(start_cluster: StartCluster, tmp_path: Path) -> None:
    operator = start_cluster(3)
    originals = list(operator.nodes)
    operator.kill(*originals)
    (tmp_path / "clones").mkdir()
    clones = HarnessNode.plan_cluster(tmp_path / "clones", 3)
    for original, clone in zip(originals, clones, strict=True):
        shutil.copytree(original.data_dir, clone.data_dir)
    operator.nodes.extend(clones)
    for nodes in (clones, originals):
        operator.start(*nodes)
        operator.settle()
    advice = operator.read_advice(Verdict.CLONED, 4)
    assert originals[0].peer_address in advice
    assert clones[0].peer_address in advice


def test_one_node_behind_two_endpoints_is_healthy(start_cluster: StartCluster) -> None:
    operator = start_cluster(3)
    aliases = [replace(node, host="localhost") for node in operator.nodes]
    assert operator.run("status", *operator.nodes, *aliases).exit_code == 0


def test_status_fails_until_a_recovered_group_is_confirmed(
    start_cluster: StartCluster, tmp_path: Path
) -> None:
    operator = start_cluster(1)
    (home,) = operator.nodes
    (tmp_path / "g2").mkdir()
    (other_group,) = HarnessNode.plan_cluster(tmp_path / "g2", 1)
    operator.nodes.append(other_group)
    operator.start(other_group)
    operator.settle()
    operator.must_run(f"shards add g2 {other_group.url} --yes", home)
    operator.kill(home)
    operator.recover(home)
    operator.settle()
    for nodes in ([home], [home, other_group]):
        assert operator.read_advice(Verdict.NOT_IN_STORE, 4, *nodes).count("raftkv shards confirm") == 1

    operator.must_run("shards confirm --replace", home)
    operator.settle()
    operator.read_advice(Verdict.HEALTHY, 0)
