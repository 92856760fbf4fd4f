"""``raftkv transfer``: the new leader, or the reason for a failure."""

from __future__ import annotations

import json

from click.testing import CliRunner, Result

from raftkv.cli import main
from tests.support.cli.stub import CUT, Stub, dead_url, problem, running


def transfer(*arguments: str, endpoints: str) -> Result:
    return CliRunner().invoke(main, ["transfer", *arguments, "--endpoints", endpoints])


def test_to_a_node_and_to_any() -> None:
    with running(Stub()) as (node,):
        result = transfer("n2", endpoints=f"{dead_url()},{node.url}")
        assert (result.exit_code, result.output) == (0, "n2 is the leader (term 7)\n")
        result = transfer("--output", "json", endpoints=node.url)
        assert (result.exit_code, json.loads(result.output)) == (0, {"leader": "n3", "term": 7})
        assert node.bodies == [{"id": "n2"}, {}]


def test_a_bad_request_is_not_sent_to_other_nodes() -> None:
    bad = problem(400, "bad_request", "this port expects TLS", "not_applied")
    with running(Stub(fail=bad), Stub()) as (one, two):
        result = transfer("n2", endpoints=f"{one.url},{two.url}")
        assert (result.exit_code, result.output) == (2, "Error: this port expects TLS\n")
        assert two.asked == []


def test_nobody_could_try() -> None:
    nobody = problem(503, "no_quorum", "no leader is known", "not_applied")
    with running(Stub(fail=nobody), Stub(fail=nobody)) as (one, two):
        result = transfer("--timeout", "2s", endpoints=f"{one.url},{two.url}")
        assert result.exit_code == 4
        assert "no leader is known" in result.output
        assert one.asked
        assert two.asked


def test_no_other_node_can_lead() -> None:
    """That is no reason to ask again, and no sign of a missing quorum."""
    alone = problem(503, "no_successor", "n2 has not caught up", "not_applied")
    with running(Stub(fail=alone)) as (node,):
        assert transfer(endpoints=node.url).exit_code == 1
        assert len(node.asked) == 1


def test_tried_and_not_done_in_time() -> None:
    late = problem(504, "timeout", "n2 did not take over in time", "unknown")
    for failure in (late, CUT):
        with running(Stub(fail=failure), Stub()) as (one, two):
            result = transfer("n2", endpoints=f"{one.url},{two.url}")
            assert result.exit_code == 3
            assert result.output.startswith("Error: outcome unknown: ")
            assert result.output.endswith(". It may still happen: see raftkv status\n")
            assert "write" not in result.output
            assert two.asked == [], "tried once: it holds up the writes"


def test_who_answers_is_no_node() -> None:
    with running(Stub(fail=(200, b"<html>"))) as (node,):
        result = transfer(endpoints=node.url)
        assert result.exit_code == 3
        assert "may not be a raftkv node" in result.output
