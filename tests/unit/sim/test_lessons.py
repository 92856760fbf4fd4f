"""Replays each lesson, and checks the facts of each part in every frame that shows it."""

from collections.abc import Iterable, Iterator
from typing import Any

import pytest

from raftkv.sim.explain.compare import ALGORITHMS, SCENARIOS, play_scenario
from raftkv.sim.explain.frames import build_frame
from raftkv.sim.explain.lessons import LESSONS, NODE_COUNT, Part
from raftkv.sim.explain.runs import NEXT, SKIP, Setup

RUNS = [(name, algorithm) for name, lesson in LESSONS.items() for algorithm in lesson.runs]


def join(words: Iterable[object]) -> str:
    return " ".join(map(str, words)) or "none"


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

    def list_facts(self) -> set[str]:
        """Return all that is true, in the words of the lessons' facts. A dead node's log is its disk."""
        nodes = self.frame["nodes"]
        facts = {
            f"leader: {join(node['name'] for node in nodes if node['role'] == 'leader')}",
            f"terms: {join(self.get('term'))}",
            f"in flight: {join(sorted(set(self.message_types)))}",
            f"cut: {join(map('-'.join, self.frame['cuts']))}",
        }
        logs = [[(entry["term"], entry["text"]) for entry in log] for log in self.get("log")]
        if logs == [logs[0]] * NODE_COUNT:
            facts.add("logs are equal")
        for node in nodes:
            name = node["name"]
            commit_index = sum(entry["is_committed"] for entry in node["log"])
            facts |= {
                f"{name} is {node['role']}",
                f"{name}'s term: {node['term']}",
                f"{name}'s vote: {node['vote']}",
                f"{name}'s log: {join(entry['term'] for entry in node['log'])}",
                f"{name}'s disk: {join(entry['term'] for entry in node['disk']['log'])}",
                f"{name}'s commit index: {commit_index}",
                *(f"{name}'s entry {index + 1} is committed" for index in range(commit_index)),
            }
        for write in self.frame["writes"]:
            text = write["text"]
            disks = [node["name"] for node in nodes if text in [e["text"] for e in node["disk"]["log"]]]
            facts |= {
                f"client of {text}: {write['answer']}",
                f"logs with {text}: {join(self.find_nodes_with(text))}",
                f"disks with {text}: {join(disks)}",
                f"{text} applied by: {join(self.find_nodes_with(text, 'is_committed'))}",
            }
        return facts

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


def replay_steps(name: str, algorithm: str = "raft") -> Iterator[tuple[Moment, Part, str | None]]:
    """Yield each frame of a lesson, with the part that it shows, and the action that follows."""
    lesson = LESSONS[name]
    moment = Moment(algorithm, tuple(lesson.prelude))
    for part in lesson.runs[algorithm]:
        for action in part.actions:
            yield moment, part, action
            moment = moment.then(action)
    yield moment, part, None


def list_moments(name: str, algorithm: str = "raft") -> list[Moment]:
    return [moment for moment, _, _ in replay_steps(name, algorithm)]


def find_moments(name: str, text: str, algorithm: str = "raft") -> list[Moment]:
    """Return the frames whose paragraph contains ``text``."""
    moments = [moment for moment, part, _ in replay_steps(name, algorithm) if text in part.text]
    assert moments
    return moments


@pytest.mark.mostly_slow
@pytest.mark.parametrize(("name", "algorithm"), RUNS)
def test_paragraph_is_true_in_every_frame_that_shows_it(name: str, algorithm: str) -> None:
    previous = None
    for step, (moment, part, _) in enumerate(replay_steps(name, algorithm)):
        assert bool(part.facts) != part.is_exercise, part.text
        announced = previous.outcome if previous and previous is not part else ()
        assert not {*part.facts, *announced} - moment.list_facts(), f"step {step}: {part.text}"
        previous = part
    assert NEXT not in moment.frame["actions"], "the lesson ends before its run does"


@pytest.mark.mostly_slow
@pytest.mark.parametrize(("name", "algorithm"), RUNS)
def test_oldest_message_or_disk_write_can_always_be_chosen_by_hand(name: str, algorithm: str) -> None:
    for start, _, action in replay_steps(name, algorithm):
        moment, taken = start, SKIP
        while action == NEXT and taken == SKIP and moment.frame["pending"]:
            oldest = moment.frame["pending"][0]
            by_hand = f"{'disk' if 'node' in oldest else 'deliver'}-{oldest['label']}"
            taken = moment.frame["same_as_next"][by_hand]
            assert moment.then(taken).frame == moment.then(by_hand).frame
            moment = moment.then(taken)
            assert (moment.then(NEXT) if taken == SKIP else moment).frame == start.then(NEXT).frame


def test_leader_reports_what_it_knows_and_not_what_the_disks_have() -> None:
    committed = find_moments("write", "A leader commits")[0]
    assert "disks with x=1: n1 n2 n3" in committed.list_facts()
    assert "2 of 3 disks have confirmed it" in committed.frame["sentence"]


def test_exercise_loses_only_the_write_that_was_not_answered() -> None:
    drops = ("drop-n1-n2-AppendEntries", "drop-n1-n3-AppendEntries")
    end = list_moments("write")[-1].then("write-n1", *drops, "kill-n1").play().then("restart-n1").play()
    assert (end.find_nodes_with("x=2"), end.answers) == ([], ["ok", "unknown"])
    assert [write["is_in_a_log"] for write in end.frame["writes"]] == [True, False]
    assert end.get("applied") == ["x=1"] * 3


@pytest.mark.slow
def test_split_vote_leaves_term_2_without_a_leader_and_the_old_leader_follows() -> None:
    end = list_moments("election")[-1]
    assert "leader of term 2" not in end.list_sentences()
    assert end.then("restart-n1").play().get("role") == ["follower", "leader", "follower"]


@pytest.mark.mostly_slow
@pytest.mark.parametrize(("receivers", "applied"), [(["n2"], "n1 n2 n3"), ([], "none")])
def test_empty_entry_commits_only_what_the_new_leader_has(receivers: list[str], applied: str) -> None:
    moment = Moment("raft", ("write-n1", "disk-n1", "drop-n1-n3-AppendEntries"))
    moment = moment.then(f"{'deliver' if receivers else 'drop'}-n1-n2-AppendEntries", "kill-n1", "timer-n2")
    assert f"x=1 applied by: {applied}" in moment.play().then("restart-n1").play().list_facts()


@pytest.mark.slow
def test_write_is_in_a_log_until_it_has_left_the_last_disk() -> None:
    for text, is_in_a_log in (("not yet on its disk", True), ("gone from n1's disk", False)):
        for moment in find_moments("partition", text):
            assert moment.frame["writes"][0]["is_in_a_log"] == is_in_a_log


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "applied"),
    [("only in its memory", "x=1"), ("could yet commit it", "x=1"), ("lost for good", None)],
)
def test_old_leader_of_figure_8_can_commit_its_write_until_the_new_term_has_a_majority(
    text: str, applied: str | None
) -> None:
    for shown in find_moments("figure-8", text):
        moment = shown.then("cut-n1-n3", "cut-n2-n3", "kill-n2", "restart-n2", "kill-n3")
        if "restart-n1" in moment.frame["actions"]:
            moment = moment.then("restart-n1")
        # n1 learns of term 4, and then tries before n2 does.
        moment = moment.then("timer-n1", "deliver-n1-n2-PreVote", "deliver-n2-n1-PreVoteReply", "timer-n1")
        end = moment.play()
        assert end.get("role")[:2] == (["leader", "follower"] if applied else ["follower", "leader"])
        assert end.get("applied")[:2] == [applied] * 2


@pytest.mark.slow
def test_figure_8_explains_the_refusals_and_the_entry_that_would_have_saved_the_write() -> None:
    for name, term in (("n1", 2), ("n3", 3)):
        sentences = [moment.frame["sentence"] for moment in find_moments("figure-8", f"bring back {name}")]
        assert f"n2 would refuse {name} its vote, because it is already in term {term}." in sentences
    on_majority = find_moments("figure-8", "Look:")[0]
    assert "although 2 of 3 disks have confirmed it" in on_majority.frame["sentence"]
    safe = on_majority.then(
        "deliver-n1-n2-AppendEntries", "disk-n2", "kill-n1", "restart-n3", "timer-n3"
    ).play()
    assert (safe.get("role")[1], safe.get("applied")[1:]) == ("leader", ["x=1"] * 2)


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("algorithm", "papers", "election_steps"),
    [("paxos", ("Paxos Made Simple",), range(4, 9)), ("zab", ("Zab paper", "Medeiros"), range(2, 13))],
)
def test_election_cites_its_own_paper_and_rules_from_raft_are_marked(
    algorithm: str, papers: tuple[str, ...], election_steps: range
) -> None:
    for step, moment in enumerate(list_moments("algorithms", algorithm)):
        rule = moment.frame["rule"]
        if step in election_steps:
            assert rule["source"].startswith(papers), step
        elif rule["function"]:
            assert rule["source"].endswith(f"reused for {algorithm.title()}"), step


@pytest.mark.mostly_slow
@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_each_algorithm_keeps_the_write_and_elects_the_same_node_as_in_raftkv_compare(algorithm: str) -> None:
    end = list_moments("algorithms", algorithm)[-1]
    leader = f"n{end.get('role').index('leader') + 1}"
    assert leader == play_scenario(SCENARIOS["lagging-successor"], algorithm).leader
    assert f"{leader} leads" in LESSONS["algorithms"].runs[algorithm][-2].text
    assert end.get("applied") == [None, "x=1", "x=1"]
    sentences = end.list_sentences()
    assert ("n3 would refuse n2" in sentences, "n2 rejects n3's request" in sentences) == (
        algorithm == "raft",
    ) * 2
    assert ("n2 adopts entry 2 (x=1)" in sentences) == (algorithm == "paxos")
    assert ("n2 changes its vote to n3" in sentences) == (algorithm == "zab")
