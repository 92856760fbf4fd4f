"""Tests for the output and failover of ``raftkv watch``."""

import json

import pytest

from tests.support.api.node import RestNode
from tests.support.cli.run_commands import run, run_at
from tests.support.virtual_time import MemoryLoop, advance
from tools.harness.encoded import encode_compact, encode_put


def test_watch_prints_tab_separated_line_per_matching_event(node: RestNode) -> None:
    for write in (("put", "a", "x\ty"), ("put", "b", "v"), ("delete", "a")):
        run(node, *write)
    result = run(node, "watch", "--from", "1", "--limit", "3")
    assert (result.exit_code, result.stdout) == (0, "1\tput\ta\tx\\ty\n2\tput\tb\tv\n3\tdelete\ta\n")
    assert run(node, "watch", "--key", "a", "--from", "2", "--limit", "1").stdout == "3\tdelete\ta\n"
    assert run(node, "watch", "b", "--from", "1", "--limit", "1").stdout == "2\tput\tb\tv\n"


def test_json_event_includes_previous_value_with_prev_option(node: RestNode) -> None:
    for value in "12":
        run(node, "put", "a", value)
    event = json.loads(run(node, "watch", "--from", "2", "--limit", "1", "--prev", "--output", "json").stdout)
    assert (event["event"], event["id"], event["value"], event["prev"]["value"]) == ("put", "2", "2", "1")


def test_watch_and_get_at_compacted_revision_exit_1(node: RestNode) -> None:
    for value in "12":
        run(node, "put", "a", value)
    node.run(node.service.propose(encode_compact(2)))
    for command in (("watch", "--from", "1"), ("get", "a", "--revision", "1")):
        result = run(node, *command)
        assert (result.exit_code, "compacted" in result.stderr) == (1, True)


def test_key_option_combined_with_prefix_is_usage_error(node: RestNode) -> None:
    assert run(node, "watch", "--key", "a", "b").exit_code == 2


@pytest.mark.parametrize("stops", [True, False], ids=["stopped", "dead"])
def test_watch_fails_over_without_losing_or_repeating_events(
    command_loop: MemoryLoop, node: RestNode, stops: bool
) -> None:

    async def fail_over() -> None:
        await advance(1_000)
        await node.service.propose(encode_put(b"a", b"2"))
        if stops:
            first.drain(60)
            await advance(1_000)
        await first.aclose()
        await advance(1_000)
        await node.service.propose(encode_put(b"a", b"3"))

    first = RestNode(command_loop)
    for replica in (first, node):
        run(replica, "put", "a", "1")
    command_loop.create_task(fail_over())
    result = run_at(f"{first.url},{node.url}", "watch", "--from", "1", "--limit", "3")
    assert (result.exit_code, result.output) == (0, "1\tput\ta\t1\n2\tput\ta\t2\n3\tput\ta\t3\n")
