"""Tests for the output, retries and exit codes of ``raftkv transfer``."""

import json

import pytest

from raftkv.errors import BadRequest, NoQuorum, NoSuccessor, Outcome, TimedOut
from tests.support.cli.faults import CLOSE_BEFORE_EXECUTING, DEAD_URL, Fault, StartNode, build_proxy_response
from tests.support.cli.run_commands import run_at


def test_transfer_with_or_without_target_prints_new_leader(start_node: StartNode) -> None:
    node = start_node()
    result = run_at(f"{DEAD_URL},{node.url}", "transfer", "n2")
    assert (result.exit_code, result.output) == (0, "n2 is the leader (term 7)\n")
    result = run_at(node.url, "transfer", "--output", "json")
    assert (result.exit_code, json.loads(result.output)) == (0, {"leader": "n3", "term": 7})
    assert list(map(json.loads, node.bodies)) == [{"id": "n2"}, {}]


def test_bad_request_is_not_retried_on_another_node(start_node: StartNode) -> None:
    one = start_node(BadRequest("this port expects TLS"))
    two = start_node()
    result = run_at(f"{one.url},{two.url}", "transfer")
    assert (result.exit_code, result.output, two.requests) == (2, "Error: this port expects TLS\n", [])


def test_transfer_without_leader_tries_all_nodes_and_exits_4(start_node: StartNode) -> None:
    one, two = (start_node(NoQuorum("no leader is known")) for _ in range(2))
    result = run_at(f"{one.url},{two.url}", "transfer", "--timeout", "2s")
    assert (result.exit_code, "no leader is known" in result.output) == (4, True)
    assert one.requests
    assert two.requests


def test_transfer_without_successor_exits_1_without_retry(start_node: StartNode) -> None:
    """The lack of a successor doesn't indicate a lost quorum."""
    node = start_node(NoSuccessor("n2 has not caught up"))
    assert (run_at(node.url, "transfer").exit_code, len(node.requests)) == (1, 1)


@pytest.mark.parametrize(
    "fault", [TimedOut("n2 did not take over", outcome=Outcome.UNKNOWN), CLOSE_BEFORE_EXECUTING], ids=str
)
def test_transfer_with_unknown_outcome_exits_3_without_failover(start_node: StartNode, fault: Fault) -> None:
    one = start_node(fault)
    two = start_node()
    one.passes_reads = True
    result = run_at(f"{one.url},{two.url}", "transfer", "n2")
    assert result.exit_code == 3
    assert result.output.startswith("Error: outcome unknown: ")
    assert result.output.endswith(". It may still happen: see raftkv status\n")
    assert "write" not in result.output
    assert two.requests == [], "tried once: it holds up the writes"


def test_response_from_non_raftkv_server_exits_3_with_hint(start_node: StartNode) -> None:
    result = run_at(start_node(build_proxy_response(200, b"<html>")).url, "transfer")
    assert (result.exit_code, "may not be a raftkv node" in result.output) == (3, True)
