"""Tests for the requests, output and exit codes of ``raftkv members`` and ``raftkv member``."""

import json
from typing import Any

import pytest

from raftkv.errors import BadRequest, ChangeRefused, NoQuorum, Outcome, TimedOut
from tests.support.cli.faults import (
    CLOSE_BEFORE_EXECUTING,
    DEAD_URL,
    Fault,
    FaultyNode,
    StartNode,
    build_proxy_response,
)
from tests.support.cli.reports import make_member_list, make_member_row
from tests.support.cli.run_commands import run_at

PATH = "/v1/cluster/members"


MEMBER_LIST = [
    make_member_row("n1", "leader", version="0.1.0"),
    make_member_row("n2", "voter", match_index=None, lag=None, healthy=False),
    make_member_row("n4", "learner", match_index=3, lag=4, promote=True, replaces="n2", version="0.1.0"),
    make_member_row("n5", "learner", promote=False, replaces=None),
    make_member_row("n6", "learner", promote=True, replaces=None),
    make_member_row("n7", "learner", promote=False, replaces=None, healthy=False),
]


@pytest.fixture
def node(start_node: StartNode, monkeypatch: pytest.MonkeyPatch) -> FaultyNode:
    node = start_node()
    monkeypatch.setattr(node.service, "members", lambda: make_member_list(*MEMBER_LIST))
    return node


def test_members_table_shows_role_lag_health_and_note_per_member(node: FaultyNode) -> None:
    result = run_at(f"{DEAD_URL},{node.url}", "members")
    assert result.exit_code == 0
    assert result.output.splitlines() == [
        "ID  ADDRESS  ROLE     LOG INDEX  LAG  HEALTHY  VERSION  NOTE",
        "n1  n1:9001  leader   7          0    yes      0.1.0    -",
        "n2  n2:9001  voter    -          -    no       -        doesn't respond",
        "n4  n4:9001  learner  3          4    yes      0.1.0    replaces n2 once it has caught up",
        "n5  n5:9001  learner  7          0    yes      -        has no vote",
        "n6  n6:9001  learner  7          0    yes      -        votes once it has caught up",
        "n7  n7:9001  learner  7          0    no       -        has no vote; not reached yet: "
        "is it running, and is this its --peer-listen?",
    ]


def test_members_warns_of_stale_list_when_no_leader_is_known(
    node: FaultyNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        node.service,
        "members",
        lambda: make_member_list(make_member_row("n1", "voter"), make_member_row("n2", "voter")),
    )
    result = run_at(node.url, "members")
    assert (result.exit_code, len(result.stdout.splitlines())) == (0, 3)
    assert result.stderr == (
        "No leader is known, so this list may be out of date. "
        f"To see which nodes are missing, run raftkv status --endpoints {node.url}\n"
    )


def test_members_json_output_contains_unmodified_member_list(node: FaultyNode) -> None:
    result = run_at(node.url, "members", "--output", "json")
    assert (result.exit_code, json.loads(result.output)["members"]) == (0, MEMBER_LIST)


def members_with_replacement(**fields: Any) -> dict[str, Any]:
    return make_member_list(
        make_member_row("n1", "leader"),
        make_member_row("n4", "learner", promote=True, replaces="n1", version="1", **fields),
    )


def test_replace_waits_for_promotion_of_new_member_and_prints_reason_once(
    node: FaultyNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    lists = [
        *[members_with_replacement(waiting="n4 is fetching")] * 4,
        make_member_list(make_member_row("n4", "leader")),
    ]
    monkeypatch.setattr(node.service, "members", lambda: lists.pop(0))
    result = run_at(node.url, "member", "replace", "n1", "n4", "d:4")
    assert (result.exit_code, lists, result.stderr.count("Waiting: n4 is fetching")) == (0, [], 1)


def test_replace_exits_1_with_reason_if_new_member_cannot_be_promoted(
    node: FaultyNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(node.service, "members", lambda: members_with_replacement(blocked="no room"))
    result = run_at(node.url, "member", "replace", "n1", "n4", "d:4")
    assert result.exit_code == 1
    assert result.stderr == "Error: n4 is a learner, but doesn't replace n1 yet: no room\n"


def test_add_waits_for_report_of_new_member_and_exits_1_if_its_release_is_too_old(
    node: FaultyNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    def list_with(**fields: Any) -> dict[str, Any]:
        learner = make_member_row("n4", "learner", promote=True, **fields)
        return make_member_list(make_member_row("n1", "leader"), learner)

    lists = [list_with(), list_with(), list_with(healthy=False, blocked="Upgrade n4")]
    monkeypatch.setattr(node.service, "members", lambda: lists.pop(0))
    result = run_at(node.url, "member", "add", "n4", "d:4")
    assert (result.exit_code, result.stderr) == (
        1,
        "Error: n4 is a learner, but can't vote yet: Upgrade n4\n",
    )
    assert result.stdout.endswith("can't vote yet: Upgrade n4\n")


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
        "n4 is a member; once it has caught up it votes in place of n2",
    ),
    (("promote", "n4"), f"POST {PATH}/n4/promote", None, "n4 is a voter"),
    (("promote", "n4", "--force"), f"POST {PATH}/n4/promote?force=true", None, "n4 is a voter"),
    (("remove", "n4"), f"DELETE {PATH}/n4", None, "n4 is no longer a member"),
    (("remove", "n4", "--force"), f"DELETE {PATH}/n4?force=true", None, "n4 is no longer a member"),
    (("move", "n4", "d:5"), f"PUT {PATH}/n4", {"address": "d:5"}, "the address of n4 is d:5"),
]


@pytest.mark.parametrize(("arguments", "asked", "body", "says"), CHANGES)
def test_member_subcommand_sends_matching_request_and_prints_confirmation(
    node: FaultyNode, arguments: tuple[str, ...], asked: str, body: dict[str, Any] | None, says: str
) -> None:
    result = run_at(node.url, "member", *arguments)
    assert result.exit_code == 0, result.output
    assert result.output.splitlines()[:2] == [
        says,
        "ID  ADDRESS  ROLE     LOG INDEX  LAG  HEALTHY  VERSION  NOTE",
    ]
    request = node.requests[-1]
    query = "&timeout=" if "?" in asked else "?timeout="
    assert request.startswith(asked + query)
    assert list(map(json.loads, node.bodies)) == ([] if body is None else [body])


def test_removing_unknown_member_fails_and_lists_members(node: FaultyNode) -> None:
    result = run_at(node.url, "member", "remove", "n9")
    assert (result.exit_code, len(node.requests)) == (1, 1), "the list was read, and nothing was changed"
    assert result.output == "Error: n9 is not a member. The members are n1, n2, n4, n5, n6, n7\n"


def test_transfer_and_remove_print_same_error_for_unknown_member(node: FaultyNode) -> None:
    removal = run_at(node.url, "member", "remove", "n9")
    node.service.transfer_error = BadRequest("'n9' is not a member")
    transfer = run_at(node.url, "transfer", "n9")
    assert (transfer.exit_code, transfer.output) == (1, removal.output)


def test_add_fails_for_rejected_member_but_not_for_unreachable_member(
    node: FaultyNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    reason = "n1 rejects n2: another data directory is registered for it"
    rejected = [
        make_member_row("n1", "leader"),
        make_member_row("n2", "voter", healthy=False, rejected=reason),
    ]
    monkeypatch.setattr(node.service, "members", lambda: make_member_list(*rejected))
    result = run_at(node.url, "member", "add", "n2", "b:2")
    assert result.exit_code == 1
    assert f"rejected: {reason}" in result.output
    assert "run raftkv member remove n2" in result.output
    monkeypatch.setattr(node.service, "members", lambda: make_member_list(*MEMBER_LIST))
    result = run_at(node.url, "member", "add", "n2", "b:2")
    assert (result.exit_code, result.output.splitlines()[0][:14]) == (0, "n2 is a member"), "not started yet"


def test_remove_json_output_contains_members_and_log_index(node: FaultyNode) -> None:
    result = run_at(node.url, "member", "remove", "n4", "--output", "json")
    assert json.loads(result.output) == make_member_list(*MEMBER_LIST) | {"index": 8}


@pytest.mark.parametrize(
    ("failure", "exit_code", "says"),
    [
        (ChangeRefused("n4 has not caught up"), 1, "n4 has not caught up"),
        (NoQuorum("no majority"), 4, "no majority"),
        (TimedOut("not decided in time", outcome=Outcome.UNKNOWN), 3, "safe to run this again"),
        (CLOSE_BEFORE_EXECUTING, 3, "see raftkv members"),
        (build_proxy_response(200, b"<html>"), 3, "may not be a raftkv node"),
    ],
    ids=["refused", "no quorum", "unknown", "cut", "no node"],
)
def test_failed_promotion_prints_single_line_with_error_specific_exit_code(
    start_node: StartNode, failure: Fault, exit_code: int, says: str
) -> None:
    node = start_node(failure)
    result = run_at(node.url, "member", "promote", "n4", "--timeout", "1s")
    assert result.exit_code == exit_code, result.output
    assert says in result.output
    assert len(result.output.splitlines()) == 1


def test_missing_argument_or_unknown_subcommand_is_usage_error(node: FaultyNode) -> None:
    for arguments in (("add", "n4"), ("replace", "n2", "n4"), ("move", "n4"), ("demote", "n4")):
        assert run_at(node.url, "member", *arguments).exit_code == 2
