"""Tests that build a failure, follow the advice of ``raftkv status`` or a log, and check the result."""

import re
import shutil
from itertools import product
from pathlib import Path

import pytest

from raftkv.protocol.diagnosis import Verdict
from tests.support.cluster.members import start_new_node
from tests.support.cluster.operator import Operator, StartCluster
from tools.harness.cluster import HarnessNode

pytestmark = pytest.mark.slow

MAJORITY_LOST = "Too many members have lost their data"


def replace_as_advised(operator: Operator, advice: str, by: HarnessNode) -> None:
    (old,) = operator.find_nodes("Stop NODES. Replace the member", advice)
    operator.kill(old)
    run_replacement(operator, advice, old, by)


def run_replacement(operator: Operator, advice: str, old: HarnessNode, by: HarnessNode) -> None:
    new = start_new_node(operator.cluster, "n9", by)
    (command,) = re.findall(r"raftkv member replace \w+ NEW_ID HOST:PORT", advice)
    operator.must_run(command.replace("NEW_ID HOST:PORT", f"{new.name} {new.peer_address}"), by)
    operator.wait_for_voters(*operator.cluster.others(old))


def test_too_few_voters(start_cluster: StartCluster) -> None:
    operator = start_cluster(5)
    operator.kill(*operator.nodes[:3])
    operator.settle()
    advice = operator.read_advice(Verdict.TOO_FEW_VOTERS, 4)
    assert "may still have its data" in advice
    assert "Only if their data is permanently lost" in advice
    assert not operator.find_nodes_that_log_recovery()
    for option in ("", "--force"):
        refusal = operator.run(f"member remove n1 --timeout 2s {option}")
        assert refusal.exit_code == 4
        assert advice.removeprefix("Error: ") in refusal.stderr

    operator.start(operator.find_nodes("Start or reconnect 1 of NODES.", advice)[-1])
    operator.assert_serves()


def test_running_learners_do_not_make_a_quorum(start_cluster: StartCluster) -> None:
    operator = start_cluster(3)
    n1, n2, n3 = operator.nodes
    for name in ("n4", "n5"):
        learner = start_new_node(operator.cluster, name, n1)
        operator.must_run(f"member add {name} {learner.peer_address} --learner")
    operator.settle()
    operator.kill(n2, n3)
    operator.settle()
    advice = operator.read_advice(Verdict.TOO_FEW_VOTERS, 4)
    assert "only 1 of 3 voters" in advice
    assert re.findall(r"(n\d) +learner", operator.run("status").stdout) == ["n4", "n5"]

    operator.start(*operator.find_nodes("Start or reconnect 1 of NODES.", advice))
    operator.assert_healthy()


@pytest.mark.parametrize(("size", "exit_code"), [(4, 4), (5, 0)])
def test_broken_links(start_cluster: StartCluster, size: int, exit_code: int) -> None:
    operator = start_cluster(size, has_relays=True)
    links = list(product(operator.nodes[:2], operator.nodes[2:]))
    for link in links:
        operator.network.disconnect(*link)
    operator.settle()
    advice = operator.read_advice(Verdict.LINKS_BROKEN, exit_code)
    assert re.findall(r"(n\d) <-> (n\d)", advice) == [(one.name, other.name) for one, other in links]
    assert "Start" not in advice
    assert "may have a leader" in operator.read_advice(Verdict.TOO_FEW_VOTERS, 4, operator.nodes[0])

    operator.network.heal()
    operator.assert_healthy()


def test_majority_has_lost_its_data(start_cluster: StartCluster) -> None:
    operator = start_cluster(5)
    n1, n2, n3, n4, n5 = operator.nodes
    # n4 gets the longest log, and n5 the highest term.
    operator.must_run("transfer n4")
    operator.kill(n1, n2, n3, n5)
    for number in range(20):
        operator.request("PUT", n4, f"/v1/kv/uncommitted-{number}?timeout=5ms", data=b"")
    operator.kill(n4)
    operator.start(n1, n2, n3, n5)
    operator.settle()
    operator.write("without-n4")
    operator.kill(n1, n2, n3, n5)
    operator.start(n4)
    operator.start_empty(n1, n2, n3)
    operator.settle()
    advice = operator.read_advice(Verdict.MAJORITY_LOST, 4)

    operator.start(*operator.find_nodes("No report from NODES, which may be ahead", advice))
    operator.settle()
    last_indexes = [operator.request("GET", node, "/v1/status").body["last_index"] for node in (n4, n5)]
    assert last_indexes[0] > last_indexes[1]
    advice = operator.read_advice(Verdict.MAJORITY_LOST, 4)
    assert "may be ahead" not in advice
    (survivor,) = operator.find_nodes("run raftkv recover on NODES.", advice)
    (other,) = operator.find_nodes("don't start NODES with the old data", advice)
    assert "run" not in other.events(MAJORITY_LOST)[-1]
    operator.kill(survivor)
    operator.settle()
    assert "run" not in other.events(MAJORITY_LOST)[-1]

    operator.kill(*operator.nodes)
    line = survivor.events(MAJORITY_LOST)[-1]
    operator.must_run(line["run"])
    survivor.data_dir = Path(re.findall(r"--data-dir (\S+)", line["then"])[0])
    operator.start(survivor)
    operator.start_empty(*operator.cluster.others(survivor))
    operator.wait_for_voters(*operator.nodes)
    operator.assert_healthy()


def test_majority_only_seems_lost_because_volumes_are_not_mounted(start_cluster: StartCluster) -> None:
    operator = start_cluster(3)
    _, n2, n3 = operator.nodes
    operator.kill(n2, n3)
    volumes = {node: shutil.copytree(node.data_dir, node.data_dir.with_suffix(".real")) for node in (n2, n3)}
    operator.start_empty(n2, n3)
    operator.settle()
    assert "If that data still exists" in operator.read_advice(Verdict.MAJORITY_LOST, 4)

    operator.kill(n2, n3)
    operator.settle()
    operator.read_advice(Verdict.TOO_FEW_VOTERS, 4)
    for node, volume in volumes.items():
        node.data_dir = volume
    operator.start(n2, n3)
    operator.assert_healthy()


def test_outdated_member(start_cluster: StartCluster) -> None:
    operator = start_cluster(5)
    n1, *others = operator.nodes
    operator.kill(n1)
    operator.write("without-n1")
    for node in others:
        operator.start_empty(node)
        operator.wait_for_voters(node, *operator.cluster.others(node))
    operator.start(n1)
    operator.settle()
    advice = operator.read_advice(Verdict.MEMBER_OUTDATED, 0)
    assert "rejected by" not in advice
    assert "member replace n1" in operator.read_advice(Verdict.MEMBER_OUTDATED, 4, n1)
    assert "member replace n1" in n1.events("This node may be outdated")[0]["advice"]
    assert "raftkv recover" not in n1.log_path.read_text()

    replace_as_advised(operator, advice, by=others[0])
    operator.assert_healthy()


def test_outdated_member_is_no_survivor_and_no_broken_link(start_cluster: StartCluster) -> None:
    operator = start_cluster(5)
    n1, n2, n3, n4, n5 = operator.nodes
    operator.kill(n1)
    operator.write("without-n1")
    for node in (n2, n3):
        operator.start_empty(node)
        operator.wait_for_voters(node, *operator.cluster.others(node))
    operator.kill(n4, n5)
    operator.start(n1)
    operator.settle()
    assert "Broken links" not in operator.read_advice(Verdict.TOO_FEW_VOTERS, 4)

    operator.start_empty(n4, n5)
    operator.settle()
    advice = operator.read_advice(Verdict.MAJORITY_LOST, 4)
    (survivor,) = operator.find_nodes("run raftkv recover on NODES.", advice)
    operator.kill(*operator.nodes)
    operator.recover(survivor)
    operator.start_empty(*operator.cluster.others(survivor))
    operator.wait_for_voters(*operator.nodes)
    operator.assert_healthy()


@pytest.mark.parametrize("are_copies_longer", [True, False])
def test_majority_runs_from_old_copies(start_cluster: StartCluster, are_copies_longer: bool) -> None:
    operator = start_cluster(3)
    n1, n2, n3 = operator.nodes
    operator.kill(n1, n2)
    latest = {node: node.data_dir for node in (n1, n2)}
    copies = {node: shutil.copytree(path, path.with_suffix(".copy")) for node, path in latest.items()}
    operator.start(n1, n2)
    operator.settle()
    for number in range(10):
        operator.write(f"after-the-copy-{number}")
    operator.kill(n1, n2, n3)
    for node, copy in copies.items():
        node.data_dir = copy
    operator.start(n1, n2)
    operator.settle()
    for _ in range(30 if are_copies_longer else 1):
        operator.must_run("put on copies")
    operator.start(n3)
    operator.settle()
    assert "only n3 has the writes" in operator.read_advice(Verdict.MEMBER_OUTDATED, 0, n1, n2)
    if are_copies_longer:
        assert "only n3 has the writes" in operator.read_advice(Verdict.MEMBER_OUTDATED, 4, n3)
        assert not operator.find_nodes_that_log_recovery()
    else:
        warning = "as on n1, n2, may have elected a leader"
        assert warning in operator.read_advice(Verdict.MAJORITY_LOST, 4, n3)
        assert warning in n3.events(MAJORITY_LOST)[-1]["advice"]

    operator.kill(n1, n2)
    for node, path in latest.items():
        node.data_dir = path
    operator.start(n1, n2)
    operator.assert_healthy()


def test_one_member_has_lost_its_data(start_cluster: StartCluster) -> None:
    operator = start_cluster(3)
    n1, _, n3 = operator.nodes
    operator.start_empty(n3, add_self=False)
    operator.settle()
    replace_as_advised(operator, operator.read_advice(Verdict.MEMBER_OUTDATED, 0), by=n1)
    operator.assert_healthy()


@pytest.mark.parametrize("returns", [True, False])
def test_voter_stays_away(start_cluster: StartCluster, returns: bool) -> None:
    operator = start_cluster(5)
    operator.kill(operator.nodes[0])
    operator.write("without-n1")
    operator.settle()
    advice = operator.read_advice(Verdict.MEMBER_DOWN, 0)
    if returns:
        operator.start(*operator.find_nodes("Start or reconnect NODES.", advice))
    else:
        run_replacement(operator, advice, operator.nodes[0], operator.nodes[1])
    operator.assert_healthy()


def test_two_voters_that_stay_away_are_replaced_in_turn(start_cluster: StartCluster) -> None:
    operator = start_cluster(5)
    n1, n2, n3, *_ = operator.nodes
    operator.kill(n1, n2)
    operator.settle()
    advice = operator.read_advice(Verdict.MEMBER_DOWN, 0)
    commands = re.findall(r"raftkv member replace \w+ NEW_ID HOST:PORT", advice)
    for command, name in zip(commands, ("n8", "n9"), strict=True):
        new = start_new_node(operator.cluster, name, n3)
        operator.must_run(command.replace("NEW_ID HOST:PORT", f"{name} {new.peer_address}"), n3)
    operator.wait_for_voters(*operator.cluster.others(n1, n2))


def test_learner_that_stays_away_is_removed(start_cluster: StartCluster) -> None:
    operator = start_cluster(3)
    learner = start_new_node(operator.cluster, "n9", operator.nodes[0])
    operator.must_run(f"member add n9 {learner.peer_address} --learner")
    operator.kill(learner)
    operator.settle()
    (command,) = re.findall("raftkv member .*", operator.read_advice(Verdict.MEMBER_DOWN, 0))
    assert command == "raftkv member remove n9"
    operator.must_run(command)
    operator.assert_healthy()


@pytest.mark.parametrize("is_mistake", [False, True])
def test_replaced_majority_returns(start_cluster: StartCluster, is_mistake: bool) -> None:
    operator = start_cluster(5)
    *others, n5 = operator.nodes
    operator.kill(*operator.nodes)
    dir_before_recovery = n5.data_dir
    operator.recover(n5)
    operator.start(*others)
    operator.settle()
    advice = operator.read_advice(Verdict.TWO_CLUSTERS, 4)
    assert re.search(r"\(n5\) has replaced \w+ \(n1, n2, n3, n4\)", advice)
    assert f"stop the node at {n5.peer_address}" in operator.read_advice(Verdict.REPLACED, 4, *others)

    if is_mistake:
        operator.kill(*operator.find_nodes("mistake, stop NODES and", advice))
        to_restart = operator.find_nodes("and restart NODES and", advice)
        operator.kill(*to_restart)
        assert "including the survivor, with their data from before the recovery" in advice
        n5.data_dir = dir_before_recovery
        operator.start(*to_restart, n5)
        operator.assert_healthy()
    else:
        operator.write("through-all-endpoints")
        operator.start_empty(*operator.find_nodes("start NODES with --join URL --add-self", advice))
        operator.wait_for_voters(*operator.nodes)
        operator.assert_healthy()


def test_unrelated_clusters(start_cluster: StartCluster, tmp_path: Path) -> None:
    operator = start_cluster(3)
    (tmp_path / "other").mkdir()
    (stranger,) = HarnessNode.plan_cluster(tmp_path / "other", 1)
    operator.nodes.append(stranger)
    operator.start(stranger)
    operator.settle()
    assert "don't show that one has replaced" in operator.read_advice(Verdict.TWO_CLUSTERS, 4)
    assert "old leader" not in operator.run("status").stdout
    operator.read_advice(Verdict.HEALTHY, 0, *operator.cluster.others(stranger))

    operator.must_run(f"shards add g2 {stranger.url} --yes", *operator.cluster.others(stranger))
    assert "Group g2: Leader n1" in operator.read_advice(Verdict.HEALTHY, 0)


def test_empty_node_adds_itself_although_the_first_join_url_is_cut_off(start_cluster: StartCluster) -> None:
    operator = start_cluster(5, has_relays=True)
    n1, *others = operator.nodes
    for node in others:
        operator.network.disconnect(n1, node)
    operator.settle()
    operator.start_empty(others[-1])
    operator.loop.skip(30)
    assert others[-1].events("Added this node to the cluster")
