"""Replays each lesson, and checks what the text of each part claims."""

from __future__ import annotations

from typing import Any

import pytest

from raftkv.sim.explain.compare import ALGORITHMS, SCENARIOS, play_scenario
from raftkv.sim.explain.frames import build_frame
from raftkv.sim.explain.lessons import LESSONS, NODE_COUNT
from raftkv.sim.explain.runs import NEXT, Setup


class Moment:
    """A run after some actions."""

    def __init__(self, algorithm: str, actions: tuple[str, ...]) -> None:
        self._algorithm = algorithm
        self.actions = actions
        self.frame = build_frame(Setup(algorithm, NODE_COUNT), actions)
        self.answers = [write["answer"] for write in self.frame["writes"]]
        self.message_types = [item["type"] for item in self.frame["pending"] if "type" in item]

    def get(self, field: str) -> list[Any]:
        return [node.get(field) for node in self.frame["nodes"]]

    def find_nodes_with(self, text: str, flag: str = "text") -> list[str]:
        return [
            node["name"]
            for node in self.frame["nodes"]
            if any(entry["text"] == text and entry[flag] for entry in node["log"])
        ]

    def then(self, *actions: str) -> Moment:
        return Moment(self._algorithm, (*self.actions, *actions))

    def play(self) -> Moment:
        moment = self
        while NEXT in moment.frame["actions"]:
            moment = moment.then(NEXT)
        return moment

    def list_sentences(self) -> str:
        counts = range(len(self.actions) + 1)
        return " ".join(Moment(self._algorithm, self.actions[:count]).frame["sentence"] for count in counts)


def replay_parts(name: str, algorithm: str = "raft") -> list[Moment]:
    """Return the moments at which the lesson's parts begin."""
    lesson = LESSONS[name]
    moments = [Moment(algorithm, tuple(lesson.prelude))]
    for part in lesson.runs[algorithm][:-1]:
        moments.append(moments[-1].then(*part.actions))
    return moments


def test_write_is_answered_once_the_leader_knows_that_a_majority_has_it_on_disk() -> None:
    start, appended, stored, committed, end = replay_parts("write")
    assert start.get("role") == ["leader", "follower", "follower"]
    assert (appended.find_nodes_with("x=1"), appended.find_nodes_with("x=1", "is_on_disk")) == (["n1"], [])
    assert appended.message_types == ["AppendEntries"] * 2
    assert stored.find_nodes_with("x=1", "is_on_disk") == ["n1", "n2", "n3"]
    assert (stored.message_types, stored.answers) == (["AppendEntriesReply"] * 2, ["waiting"])
    assert stored.get("applied") == [None] * 3
    assert (committed.get("applied"), committed.answers) == (["x=1", None, None], ["ok"])
    assert end.get("applied") == ["x=1"] * 3


def test_exercise_loses_only_the_write_that_was_not_answered() -> None:
    drops = ("drop-n1-n2-AppendEntries", "drop-n1-n3-AppendEntries")
    end = replay_parts("write")[-1].then("write-n1", *drops, "kill-n1").play().then("restart-n1").play()
    assert (end.find_nodes_with("x=2"), end.answers) == ([], ["ok", "unknown"])
    assert [write["is_in_a_log"] for write in end.frame["writes"]] == [True, False]
    assert end.get("applied") == ["x=1"] * 3


def test_split_vote_leaves_term_2_without_a_leader() -> None:
    _, expired, candidates, split, elected, end = replay_parts("election")
    assert (expired.get("role")[1:], expired.get("term")) == (["pre_candidate"] * 2, [1] * 3)
    for moment in (candidates, split):
        assert (moment.get("role")[1:], moment.get("term")[1:]) == (["candidate"] * 2, [2, 2])
        assert moment.get("vote")[1:] == ["n2", "n3"]
    assert (candidates.message_types, split.frame["pending"]) == ([], [])
    assert (elected.get("role")[1], elected.get("term")[1:], elected.get("vote")[1:]) == (
        "leader",
        [3, 3],
        ["n2"] * 2,
    )
    assert "leader of term 2" not in end.list_sentences()
    assert all(entry["is_committed"] for entry in end.get("log")[1])
    assert end.then("restart-n1").play().get("role") == ["follower", "leader", "follower"]


def test_partition_replaces_the_entry_of_the_minority() -> None:
    _, stepped_down, elected, written, end = replay_parts("partition")
    assert (stepped_down.get("role")[0], stepped_down.find_nodes_with("x=1")) == ("follower", ["n1"])
    assert "write-n1" not in stepped_down.frame["actions"]
    assert (elected.get("role")[2], elected.get("term")[2]) == ("leader", 2)
    second_entries = [(log[1]["text"], log[1]["is_committed"]) for log in elected.get("log")]
    assert second_entries == [("x=1", False), ("no-op", True), ("no-op", True)]
    assert written.answers == ["waiting", "ok"]
    assert (end.find_nodes_with("x=1"), end.answers) == ([], ["failed", "ok"])
    assert end.get("log") == [end.get("log")[2]] * 3


def test_figure_8_replaces_an_entry_that_a_majority_had() -> None:
    _, first_death, second_death, on_majority, returned, end = replay_parts("figure-8")
    assert first_death.find_nodes_with("x=1", "is_on_disk") == ["n1"]
    assert [[entry["term"] for entry in log] for log in second_death.get("log")] == [[1, 1], [1], [1, 2]]
    assert (on_majority.get("role")[0], on_majority.get("term")[0]) == ("leader", 3)
    assert on_majority.find_nodes_with("x=1", "is_on_disk") == ["n1", "n2"]
    assert on_majority.find_nodes_with("x=1", "is_committed") == []
    assert "although 2 of 3 disks have it" in on_majority.frame["sentence"]
    assert [log[-1]["term"] for log in returned.get("log")[1:]] == [1, 2]
    assert (end.get("role")[2], end.find_nodes_with("x=1")) == ("leader", ["n1"])

    safe = on_majority.then(
        "deliver-n1-n2-AppendEntries", "disk-n2", "kill-n1", "restart-n3", "timer-n3"
    ).play()
    assert (safe.get("role")[1], safe.get("applied")[1:]) == ("leader", ["x=1"] * 2)


@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_each_algorithm_keeps_the_write_and_elects_the_same_node_as_in_raftkv_compare(algorithm: str) -> None:
    start, *_, elected, end = replay_parts("algorithms", algorithm)
    assert (start.find_nodes_with("x=1", "is_on_disk"), start.answers) == (["n1", "n3"], ["ok"])
    leader = f"n{elected.get('role').index('leader') + 1}"
    assert leader == play_scenario(SCENARIOS["lagging-successor"], algorithm).leader
    assert f"{leader} leads" in LESSONS["algorithms"].runs[algorithm][-2].text
    assert end.get("applied") == [None, "x=1", "x=1"]
    sentences = end.list_sentences()
    assert ("n3 would refuse n2" in sentences, "n2 rejects n3's request" in sentences) == (
        algorithm == "raft",
    ) * 2
    assert ("n2 adopts entry 2 (x=1)" in sentences) == (algorithm == "paxos")
    assert ("n2 changes its vote to n3" in sentences) == (algorithm == "zab")
