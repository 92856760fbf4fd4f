"""Tests for ``raftkv trace``, which prints simulations saved with ``--record``."""

from __future__ import annotations

from pathlib import Path

import pytest
from click.testing import CliRunner

from raftkv.cli import main
from raftkv.sim.world.story import RecordedTrace, StoryEvent, encode_traces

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


@pytest.mark.parametrize(
    "content",
    ["", "[]", "{}", STORY.replace("/1", "/2"), STORY.replace('["a"]', "[]"), STORY.replace(": 1", ': "1"')],
    ids=["empty", "list", "no fields", "newer", "unknown lane", "wrong type"],
)
def test_malformed_or_newer_trace_file_is_usage_error(content: str) -> None:
    result = CliRunner().invoke(main, ["trace", "-"], input=content)
    assert result.exit_code == 2
    assert "not a recorded simulation" in result.stderr
