"""``raftkv members`` and ``raftkv member``: requests, output and exit codes."""

from __future__ import annotations

import json
from typing import Any

import pytest
from click.testing import CliRunner, Result

from raftkv.cli import main
from tests.support.cli.stub import CUT, Stub, dead_url, problem, running

PATH = "/v1/cluster/members"


def member_row(node: str, role: str, **more: Any) -> dict[str, Any]:
    row = {"id": node, "address": f"{node}:9001", "role": role, "match_index": 7, "lag": 0, "healthy": True}
    return {**row, **more}


LIST = [
    member_row("n1", "leader"),
    member_row("n2", "voter", match_index=None, lag=None, healthy=False),
    member_row("n4", "learner", match_index=3, lag=4, promote=True, replaces="n2"),
    member_row("n5", "learner", promote=False, replaces=None),
    member_row("n6", "learner", promote=True, replaces=None),
    member_row("n7", "learner", promote=False, replaces=None, healthy=False),
]


def run(*arguments: str, endpoints: str) -> Result:
    return CliRunner().invoke(main, [*arguments, "--endpoints", endpoints])


def test_the_table() -> None:
    with running(Stub(members=LIST)) as (node,):
        result = run("members", endpoints=f"{dead_url()},{node.url}")
    assert result.exit_code == 0
    assert result.output.splitlines() == [
        "ID  ADDRESS  ROLE     LOG INDEX  LAG  HEALTHY  NOTE",
        "n1  n1:9001  leader   7          0    yes      -",
        "n2  n2:9001  voter    -          -    no       doesn't respond",
        "n4  n4:9001  learner  3          4    yes      replaces n2 once it has caught up",
        "n5  n5:9001  learner  7          0    yes      has no vote",
        "n6  n6:9001  learner  7          0    yes      votes once it has caught up",
        "n7  n7:9001  learner  7          0    no       has no vote; not reached yet: is it running, "
        "and is this its --peer-listen?",
    ]


def test_a_missing_leader_is_reported() -> None:
    with running(Stub(members=[member_row("n1", "voter"), member_row("n2", "voter")])) as (node,):
        result = run("members", endpoints=node.url)
    assert (result.exit_code, len(result.stdout.splitlines())) == (0, 3)
    assert result.stderr == (
        "No leader is known, so this list may be out of date. "
        f"To see which nodes are missing, run raftkv status --endpoints {node.url}\n"
    )


def test_json() -> None:
    with running(Stub(members=LIST)) as (node,):
        result = run("members", "--output", "json", endpoints=node.url)
    assert (result.exit_code, json.loads(result.output)["members"]) == (0, LIST)


CHANGES: list[tuple[tuple[str, ...], str, dict[str, Any] | None, str]] = [
    (
        ("add", "n4", "d:4"),
        f"POST {PATH}",
        {"id": "n4", "address": "d:4", "promote": True, "force": False},
        "n4 is a member; it votes once it has caught up",
    ),
    (
        ("add", "n4", "d:4", "--learner", "--force"),
        f"POST {PATH}",
        {"id": "n4", "address": "d:4", "promote": False, "force": True},
        "n4 is a member; it has no vote",
    ),
    (
        ("replace", "n2", "n4", "d:4"),
        f"POST {PATH}",
        {"id": "n4", "address": "d:4", "promote": True, "replaces": "n2", "force": False},
        "n4 is a member; once it has caught up it votes in the place of n2",
    ),
    (("promote", "n4"), f"POST {PATH}/n4/promote", None, "n4 is a voter"),
    (("promote", "n4", "--force"), f"POST {PATH}/n4/promote?force=true", None, "n4 is a voter"),
    (("remove", "n4"), f"DELETE {PATH}/n4", None, "n4 is no longer a member"),
    (("remove", "n4", "--force"), f"DELETE {PATH}/n4?force=true", None, "n4 is no longer a member"),
    (("move", "n4", "d:5"), f"PUT {PATH}/n4", {"address": "d:5"}, "the address of n4 is d:5"),
]


@pytest.mark.parametrize(("arguments", "asked", "body", "says"), CHANGES)
def test_a_change(arguments: tuple[str, ...], asked: str, body: dict[str, Any] | None, says: str) -> None:
    with running(Stub(members=LIST)) as (node,):
        result = run("member", *arguments, endpoints=node.url)
    assert result.exit_code == 0, result.output
    assert result.output.splitlines()[:2] == [says, "ID  ADDRESS  ROLE     LOG INDEX  LAG  HEALTHY  NOTE"]
    request = node.asked[-1]
    query = "&timeout=" if "?" in asked else "?timeout="
    assert request.startswith(asked + query)
    assert node.bodies == ([] if body is None else [body])


def test_only_a_member_can_be_removed() -> None:
    with running(Stub(members=LIST)) as (node,):
        result = run("member", "remove", "n9", endpoints=node.url)
        assert (result.exit_code, len(node.asked)) == (1, 1), "the list was read, and nothing was changed"
    assert result.output == "Error: n9 is not a member. The members are n1, n2, n4, n5, n6, n7\n"


def test_an_unknown_member_is_the_same_error_for_a_transfer() -> None:
    with running(Stub(members=LIST)) as (node,):
        removal = run("member", "remove", "n9", endpoints=node.url)
        transfer = run("transfer", "n9", endpoints=node.url)
    assert (transfer.exit_code, transfer.output) == (1, removal.output)


def test_a_new_member_that_the_others_reject(monkeypatch: pytest.MonkeyPatch) -> None:
    reason = "n1 rejects n2: another data directory is registered for it"
    rejected = [member_row("n1", "leader"), member_row("n2", "voter", healthy=False, rejected=reason)]
    with running(Stub(members=rejected)) as (node,):
        result = run("member", "add", "n2", "b:2", endpoints=node.url)
    assert result.exit_code == 1
    assert f"rejected: {reason}" in result.output
    assert "run raftkv member remove n2" in result.output
    monkeypatch.setattr("raftkv.cli.admin.members.CONTACT_S", 0.0)
    with running(Stub(members=LIST)) as (node,):
        result = run("member", "add", "n2", "b:2", endpoints=node.url)
    assert (result.exit_code, result.output.splitlines()[0][:14]) == (0, "n2 is a member"), "not started yet"


def test_a_change_as_json() -> None:
    with running(Stub(members=LIST)) as (node,):
        result = run("member", "remove", "n4", "--output", "json", endpoints=node.url)
    assert json.loads(result.output) == {"members": LIST, "index": 8}


@pytest.mark.parametrize(
    ("failure", "exit_code", "says"),
    [
        (problem(409, "change_refused", "n4 has not caught up", "not_applied"), 1, "n4 has not caught up"),
        (problem(503, "no_quorum", "no majority", "not_applied"), 4, "no majority"),
        (problem(504, "timeout", "not decided in time", "unknown"), 3, "safe to run this again"),
        (CUT, 3, "see raftkv members"),
        ((200, b"<html>"), 3, "may not be a raftkv node"),
    ],
    ids=["refused", "no quorum", "unknown", "cut", "no node"],
)
def test_exit_codes(failure: Any, exit_code: int, says: str) -> None:
    with running(Stub(fail=failure)) as (node,):
        result = run("member", "promote", "n4", "--timeout", "1s", endpoints=node.url)
    assert result.exit_code == exit_code, result.output
    assert says in result.output
    assert len(result.output.splitlines()) == 1


def test_usage() -> None:
    for arguments in (("add", "n4"), ("replace", "n2", "n4"), ("move", "n4"), ("demote", "n4")):
        assert run("member", *arguments, endpoints="http://127.0.0.1:1").exit_code == 2
