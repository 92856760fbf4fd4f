"""Tests for ``raftkv trace``, which prints simulations saved with ``--record``."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from raftkv.cli import main
from raftkv.sim.report import record_simulation
from raftkv.sim.world.story import (
    ClusterSummary,
    NodeSummary,
    RecordedTrace,
    StoryEvent,
    decode_traces,
    encode_traces,
)

STORY = encode_traces([RecordedTrace("title", ["a"], [StoryEvent(1, "a", "a starts")])])


@pytest.mark.deep
@pytest.mark.parametrize("command", ["compare killed-leader", "simulate --seeds 1 --from 3"])
def test_no_messages_option_prints_recorded_events_but_not_rpcs(tmp_path: Path, command: str) -> None:
    file = str(tmp_path / "run.json")
    assert CliRunner().invoke(main, [*command.split(), "--record", file]).exit_code == 0
    assert "RequestVote" in Path(file).read_text()
    stdout = CliRunner().invoke(main, ["trace", "--no-messages", file]).stdout
    assert "is elected leader of term" in stdout
    assert "RequestVote" not in stdout


@pytest.mark.deep
def test_recorded_simulation_has_roles_terms_and_cut_links() -> None:
    trace = record_simulation(3, None, "raft", group_count=1)
    election = next(step for step in trace.steps if "is elected leader of term" in step.text)
    assert election.cluster.nodes[election.node] == NodeSummary("leader", int(election.text.split()[-1]))
    assert any(step.cluster.cuts for step in trace.steps)
    assert trace.caption


def test_trace_file_has_cluster_only_where_it_changes() -> None:
    whole = ClusterSummary({"a": NodeSummary("leader", 1)}, cuts=())
    split = ClusterSummary({"a": NodeSummary("looking", 1, vote="a")}, cuts=(("a", "b"),))
    steps = [StoryEvent(1, "a", "", cluster=cluster) for cluster in (whole, split, None, split, whole)]
    (trace,) = decode_traces(encode_traces([RecordedTrace("", ["a"], steps, first_cluster=whole)]).encode())
    assert trace.first_cluster == whole
    assert [step.cluster for step in trace.steps] == [None, split, None, None, whole]


@pytest.mark.parametrize(
    "content",
    ["", "[]", "{}", STORY.replace("/1", "/2"), STORY.replace('["a"]', "[]"), STORY.replace(": 1", ': "1"')],
    ids=["empty", "list", "no fields", "newer", "unknown lane", "wrong type"],
)
def test_malformed_or_newer_trace_file_is_usage_error(content: str) -> None:
    result = CliRunner().invoke(main, ["trace", "-"], input=content)
    assert result.exit_code == 2
    assert "not a recorded simulation" in result.stderr
