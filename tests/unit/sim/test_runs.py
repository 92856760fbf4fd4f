"""Tests for the runs that a student drives: replays, errors, invariants and explanations."""

import importlib
import inspect
import json
import random
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import reduce
from types import CodeType
from typing import Any
from unittest import mock

import pytest

from raftkv.consensus.election import RaftElection
from raftkv.consensus.replication import LogReplicator
from raftkv.consensus.types import InvariantViolation
from raftkv.sim.explain import runs
from raftkv.sim.explain.compare import ALGORITHMS
from raftkv.sim.explain.explanations import Rule
from raftkv.sim.explain.frames import build_frame
from raftkv.sim.explain.lessons import LESSONS
from raftkv.sim.explain.runs import MAX_ACTIONS, NEXT, Run, RunError, Setup, replay
from tests.support.scale import sample_cases

RAFT = Setup("raft", 3)
WEIGHTS = {"deliver": 8, "disk": 8, "drop": 1, "timer": 1.5, "write": 3, "kill": 0.3, "restart": 3, "heal": 1}


@pytest.fixture(autouse=True)
def _forget_checkpoints() -> Iterator[None]:
    """Some tests change the algorithm."""
    runs._make_checkpoint.cache_clear()
    yield
    runs._make_checkpoint.cache_clear()


@contextmanager
def recording_calls() -> Iterator[set[CodeType]]:
    called: set[CodeType] = set()
    sys.setprofile(lambda frame, event, argument: called.add(frame.f_code))
    try:
        yield called
    finally:
        sys.setprofile(None)


def look_up_function(rule: Rule) -> CodeType:
    module = importlib.import_module(f"raftkv.consensus.{rule.file.removesuffix('.py').replace('/', '.')}")
    function: Any = reduce(getattr, rule.function.split("."), module)
    assert inspect.getmodule(function) is module
    return function.__code__


def perform_and_check_explanation(run: Run, action: str) -> None:
    with recording_calls() as called:
        run.perform(action)
    sentence, rule = run.explanation
    assert sentence.endswith("."), sentence
    assert ". " not in sentence, sentence
    assert "because ." not in sentence, sentence
    assert "None" not in sentence, sentence
    if rule.function:
        assert look_up_function(rule) in called, sentence
    else:
        assert action.startswith(("drop", "kill", "cut", "heal"))


@pytest.mark.mostly_slow
@pytest.mark.parametrize("seed", sample_cases(range(300), 20))
def test_random_run_is_safe_replays_exactly_and_names_functions_that_have_run(seed: int) -> None:
    rng = random.Random(seed)
    setup = Setup(ALGORITHMS[seed % 3], rng.choice((3, 5)))
    run = Run(setup)
    actions: list[str] = []
    for _ in range(100):
        choices = list(run.list_actions())
        weights = [WEIGHTS.get(choice.split("-")[0], 0.1) for choice in choices]
        can_go_on = not all(map(runs._is_heartbeat, run.cluster.pending))
        action = NEXT if can_go_on and rng.random() < 0.5 else rng.choices(choices, weights)[0]
        perform_and_check_explanation(run, action)
        actions.append(action)
    replayed = replay(setup, tuple(actions))
    assert (replayed.explanation, replayed.writes) == (run.explanation, run.writes)
    assert (replayed.cluster.disks, replayed.cluster.pending) == (run.cluster.disks, run.cluster.pending)
    json.dumps(build_frame(setup, tuple(actions)))


@pytest.mark.mostly_slow
@pytest.mark.parametrize("name", LESSONS)
def test_steps_of_lessons_name_functions_that_have_run(name: str) -> None:
    for algorithm, parts in LESSONS[name].runs.items():
        run = replay(Setup(algorithm, 3), tuple(LESSONS[name].prelude))
        for part in parts:
            for action in part.actions:
                perform_and_check_explanation(run, action)


def test_going_back_is_exact() -> None:
    actions = ("write-n1", "next", "kill-n1", *["next"] * 12)
    frames = [build_frame(RAFT, actions[:count]) for count in range(len(actions) + 1)]
    assert [build_frame(RAFT, actions[:count]) for count in reversed(range(len(frames)))] == frames[::-1]


def test_step_of_a_long_run_replays_only_its_last_actions() -> None:
    actions = ("cut-n1-n2", "heal-n1-n2") * 250
    replay(RAFT, actions)
    with mock.patch.object(Run, "perform", autospec=True, side_effect=Run.perform) as perform:
        replay(RAFT, (*actions, "write-n1"))
    assert perform.call_count <= runs._CHECKPOINT_ACTIONS + 1


@pytest.mark.parametrize(
    ("setup", "actions", "message"),
    [
        (Setup("raft", 4), (), "3 or 5 nodes"),
        (Setup("chubby", 3), (), "raft, paxos, zab"),
        (RAFT, ("write-n1", "write-n2"), "action 2 of this run, 'write-n2', is invalid"),
        (RAFT, ("dance",), "no such action"),
        (RAFT, ("next",), "nothing more happens"),
        (RAFT, ("skip",), "no such action"),
        (RAFT, ("write-n1", "skip"), "only a heartbeat that changes nothing"),
        (RAFT, ("write-n1",) * (MAX_ACTIONS + 1), "at most 1,000 actions"),
    ],
)
def test_invalid_run_gets_a_clear_error(setup: Setup, actions: tuple[str, ...], message: str) -> None:
    with pytest.raises(RunError, match=message):
        replay(setup, actions)


def test_next_skips_heartbeats_that_change_nothing() -> None:
    assert NEXT not in build_frame(RAFT, ("timer-n1",))["actions"]
    assert (
        "n2 restarts its election timer"
        in build_frame(RAFT, ("timer-n1", "deliver-n1-n2-Heartbeat"))["sentence"]
    )
    assert "n2 appends entry 2" in build_frame(RAFT, ("timer-n1", "write-n1", "next"))["sentence"]


def test_kill_loses_exactly_what_is_not_on_disk() -> None:
    actions = ("write-n1", "disk-n1", "write-n1")
    log = build_frame(RAFT, actions)["nodes"][0]["log"]
    assert [(entry["text"], entry["is_on_disk"]) for entry in log[1:]] == [("x=1", True), ("x=2", False)]
    frame = build_frame(RAFT, (*actions, "kill-n1", "restart-n1"))
    assert [entry["text"] for entry in frame["nodes"][0]["log"]] == ["no-op", "x=1"]
    assert [write["answer"] for write in frame["writes"]] == ["unknown", "unknown"]


def test_later_message_can_overtake_an_earlier_one() -> None:
    frame = build_frame(RAFT, ("write-n1", "write-n1", "deliver-n1-n2-AppendEntries-2"))
    assert "n2 rejects n1's request" in frame["sentence"]


def test_commit_without_a_majority_is_caught_at_its_step() -> None:
    with (
        mock.patch.object(LogReplicator, "highest_reached_by_quorum", lambda self, leader, own, get: own),
        pytest.raises(InvariantViolation, match="durability"),
    ):
        replay(RAFT, ("write-n1", "disk-n1"))


def test_vote_for_an_outdated_log_is_caught_at_its_step() -> None:
    actions = (*LESSONS["algorithms"].prelude, "kill-n1", "timer-n2", *["next"] * 6)
    with (
        mock.patch.object(RaftElection, "_is_candidate_log_acceptable", return_value=True),
        pytest.raises(InvariantViolation, match="leader completeness"),
    ):
        replay(RAFT, actions)


@pytest.mark.parametrize(
    ("algorithm", "actions", "text"),
    [
        ("raft", "timer-n1", "sends heartbeats"),
        (
            "raft",
            "write-n1 next next next next next next timer-n1",
            "tells its followers the new commit index",
        ),
        ("raft", "write-n1 next next next next next next write-n1 timer-n1", "sends nothing"),
        ("raft", "write-n1 next kill-n1 disk-n2", "can't reach anyone"),
        (
            "raft",
            "write-n1 next next next next next next write-n1 next next",
            "it also applies entry 2 (x=1)",
        ),
        (
            "zab",
            "kill-n1 timer-n3 timer-n2 timer-n2 deliver-n3-n2-Notification",
            "n3's older vote doesn't count",
        ),
        ("zab", "kill-n1 timer-n3 timer-n2 timer-n2 deliver-n2-n3-Notification-2", "moves on to round 2"),
    ],
)
def test_sentence_tells_similar_steps_apart(algorithm: str, actions: str, text: str) -> None:
    assert text in build_frame(Setup(algorithm, 3), tuple(actions.split()))["sentence"]


def test_timers_and_writes_wait_while_too_much_is_in_flight() -> None:
    frame = build_frame(RAFT, ("write-n1",) * (runs._MAX_PENDING // 3))
    assert not {"write-n1", "timer-n1"} & set(frame["actions"])
