"""Tests for ``raftkv status``: the table, warnings, exit codes, JSON output and ``--discover``."""

import json
from collections.abc import Callable
from contextlib import closing
from typing import Any
from unittest.mock import Mock

import pytest

from raftkv import Client
from raftkv.consensus.types import NodeId
from raftkv.errors import BadRequest
from raftkv.replica.interfaces import PeerView
from raftkv.server.warnings import build_catch_up_warnings
from tests.support.api.accounts import ROOT_TOKEN
from tests.support.api.node import RestNode
from tests.support.api.statuses import warnings_with
from tests.support.cli.faults import CLOSE_BEFORE_EXECUTING, DEAD_URL, HANG, FaultyNode, StartNode
from tests.support.cli.reports import make_status_report
from tests.support.cli.run_commands import run, run_at
from tests.support.virtual_time import MemoryLoop

LEADER = make_status_report("n1", "leader", 3, "n1")
FOLLOWER = make_status_report("n2", "follower", 3, "n1")
BOOTSTRAPPING = {"role": "bootstrapping", "waiting_for": {"n3": "connection refused"}}
HEALTHY = "Leader n1, term 3. 3 of 3 nodes up. The cluster tolerates the loss of 1 node."
NO_TLS = "this port expects TLS: use https:// instead of http:// in the endpoints"

Reporting = Callable[..., str]


@pytest.fixture
def reporting(start_node: StartNode, monkeypatch: pytest.MonkeyPatch) -> Reporting:
    """Provide a function that starts a node per given status or error, and returns the endpoints."""

    def start(status: dict[str, Any] | Exception) -> str:
        node = start_node()
        if isinstance(status, dict):
            status = {"warnings": warnings_with(status)} | status
        monkeypatch.setattr(
            node.service,
            "status",
            Mock(return_value=status, side_effect=None if type(status) is dict else status),
        )
        return node.url

    return lambda *statuses: ",".join(map(start, statuses))


def test_table_has_row_per_node_including_unreachable_nodes(
    reporting: Reporting, start_node: StartNode
) -> None:
    failing_urls = f"{start_node(CLOSE_BEFORE_EXECUTING).url},{start_node(HANG).url},{DEAD_URL}"
    endpoints = f"{reporting(FOLLOWER, LEADER)},{failing_urls}"
    result = run_at(endpoints, "status")
    assert result.exit_code == 0
    rows = [line.split()[:2] for line in result.stdout.splitlines()]
    assert rows[:3] == [["NODE", "ROLE"], ["n1", "leader"], ["n2", "follower"]]
    assert [row[1] for row in rows[3:]] == ["unreachable"] * 3


@pytest.mark.parametrize(("link", "name"), [({"url": DEAD_URL}, "n3"), ({}, DEAD_URL)], ids=["url", "none"])
def test_piped_output_names_unreachable_node_and_warns_that_no_more_nodes_may_fail(
    reporting: Reporting, link: dict[str, str], name: str
) -> None:
    links = {"n2": {"connected": True}, "n3": {"connected": False, **link}}
    follower = FOLLOWER | {"links": {"n1": {"connected": True}, "n3": links["n3"]}}
    result = run_at(f"{DEAD_URL},{reporting(LEADER | {'links': links}, follower)}", "status")
    assert result.stdout.splitlines()[-1].split()[:2] == [name, "unreachable"]
    assert result.stderr.endswith(
        "2 of 3 nodes up. The cluster has no node to spare.\n"
        "Start or reconnect n3. Its log may name the cause. "
        "If it won't return, replace it: start a new node with an empty data directory and --join, "
        "and run raftkv member replace n3 NEW_ID HOST:PORT\n"
    )


def test_status_exits_4_if_neither_client_nor_follower_reaches_leader(reporting: Reporting) -> None:
    follower = FOLLOWER | {"links": {"n1": {"connected": False, "url": DEAD_URL}}}
    assert run_at(f"{DEAD_URL},{reporting(follower)}", "status").exit_code == 4


def test_status_exits_0_if_only_client_cannot_reach_leader(reporting: Reporting) -> None:
    follower = FOLLOWER | {"links": {"n1": {"connected": True, "url": DEAD_URL}}}
    assert run_at(f"{DEAD_URL},{reporting(follower)}", "status").exit_code == 0


@pytest.mark.parametrize("report", [LEADER, FOLLOWER], ids=["leader", "follower"])
def test_stuck_log_is_reported_in_pipe_and_exits_4(reporting: Reporting, report: dict[str, Any]) -> None:
    endpoint = reporting(report | {"log_stuck": True})
    result = run_at(endpoint, "status")
    assert result.exit_code == 4
    assert "The log is stuck, and writes time out." in result.stderr
    result = run_at(endpoint, "status", "--output", "json")
    assert result.exit_code == 4
    assert json.loads(result.stdout)[0]["log_stuck"]


@pytest.mark.parametrize("current", [LEADER, make_status_report("n3", "follower", 4, "n1")])
def test_outdated_report_of_stuck_log_is_ignored(reporting: Reporting, current: dict[str, Any]) -> None:
    result = run_at(reporting(current, FOLLOWER | {"log_stuck": True}), "status")
    assert (result.exit_code, "stuck" in result.stderr) == (0, False)


def test_bootstrapping_and_rejected_nodes_are_reported_with_reason(reporting: Reporting) -> None:
    rejected = make_status_report("n4", "follower", 3, None) | {"rejected_by": {"n1": "older copy"}}
    result = run_at(reporting(LEADER, BOOTSTRAPPING | {"node": "n2"}, rejected), "status")
    assert result.stderr.splitlines() == [
        HEALTHY,
        "n2 is waiting for n3: connection refused",
        "n4 is rejected by n1: older copy",
    ]
    assert len(result.stdout.splitlines()) == 4


@pytest.mark.parametrize(("used", "is_shown"), [(900, False), (950, True)])
def test_quota_warning_is_shown_at_95_but_not_90_percent(
    reporting: Reporting, used: int, is_shown: bool
) -> None:
    quota = {"store_bytes": used, "quota_bytes": 1000, "quota_member": "n2"}
    warning = "The store uses 95% of its quota of 1,000 bytes: delete keys, or give n2 more memory\n"
    assert run_at(reporting(LEADER | quota), "status").stderr == f"{HEALTHY}\n{warning * is_shown}"


@pytest.mark.parametrize(("found", "files"), [(0, []), (1, []), (1, ["wal.log"])])
def test_corruption_warning_is_shown_only_while_corrupt_files_remain(
    reporting: Reporting, found: int, files: list[str]
) -> None:
    stderr = run_at(reporting(LEADER | {"damage": {"found": found, "files": files}}), "status").stderr
    assert ("n1 has found corrupt files" in stderr) == bool(files)


def test_cluster_warning_is_shown_once_preferring_text_from_leader(reporting: Reporting) -> None:
    leader = LEADER | {"warnings": {"new": "Now"}}
    follower = FOLLOWER | {"warnings": {"new": "Earlier"}}
    assert run_at(reporting(leader, follower), "status").stderr == f"{HEALTHY}\nNow\n"
    assert run_at(reporting(follower), "status").stderr.endswith("\nEarlier\n")


def test_bootstrapping_is_reported_as_lost_majority_only_if_cluster_already_exists(
    reporting: Reporting,
) -> None:
    bootstrapping = BOOTSTRAPPING | {"node": "n1"}
    result = run_at(f"{reporting(bootstrapping)},{DEAD_URL}", "status")
    assert (result.exit_code, "No leader: the cluster isn't created yet" in result.stderr) == (4, True)
    links = {"n1": {"connected": False}, "n3": {"connected": False}}
    result = run_at(reporting(bootstrapping, FOLLOWER | {"leader": None, "links": links}), "status")
    assert "only 1 of 3 voters can be reached" in result.stderr


def test_json_output_contains_status_or_error_per_endpoint(reporting: Reporting) -> None:
    leader = reporting(LEADER)
    limits = {"max_key_bytes": 64, "max_value_bytes": 4096}
    assert json.loads(run_at(f"{leader},{DEAD_URL}", "status", "--output", "json").stdout) == [
        {"endpoint": leader, "reachable": True, **LEADER, "limits": limits, "warnings": {}},
        {"endpoint": DEAD_URL, "reachable": False, "node": None, "error": "connection refused"},
    ]


def test_status_exits_0_with_known_leader_and_4_without(reporting: Reporting) -> None:
    assert run_at(reporting(FOLLOWER), "status").exit_code == 0, "it follows n1"
    assert run_at(reporting(FOLLOWER | {"leader": None}), "status").exit_code == 4
    assert run_at(DEAD_URL, "status").exit_code == 4


def test_rejected_status_request_shows_error_from_node(reporting: Reporting) -> None:
    assert NO_TLS in run_at(reporting(BadRequest(NO_TLS)), "status").stdout


def test_unreachable_reason_is_not_truncated_at_80_columns(
    reporting: Reporting, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftkv.cli.admin.status.is_stdout_terminal", lambda: True)
    monkeypatch.setenv("COLUMNS", "80")
    rejecting = reporting(BadRequest(NO_TLS))
    stdout = run_at(f"{reporting(LEADER)},{rejecting}", "status").stdout
    assert f"{rejecting} is unreachable: {NO_TLS}" in " ".join(stdout.split())


def test_missing_credentials_exit_1_with_token_file_hint(command_loop: MemoryLoop) -> None:
    with closing(RestNode(command_loop, root_token=ROOT_TOKEN)) as node:
        result = run(node, "status")
    assert (result.exit_code, result.output.count("\n")) == (1, 1)
    assert result.output.endswith(". To send a token, use --token-file\n")


def set_peers(node: FaultyNode, own_url: str, *peer_urls: str | None) -> None:
    identity = {"url": own_url, "peer_address": "n2:9001", "cluster_id": "", "leader_url": None}
    node.service.status_report = FOLLOWER | identity
    node.service.peer_views = [
        PeerView(NodeId(f"p{number}"), "h:1", True, url, None, None) for number, url in enumerate(peer_urls)
    ]


def test_discover_also_queries_advertised_peer_urls(reporting: Reporting, start_node: StartNode) -> None:
    """The first node isn't queried again at its own advertised URL."""
    follower = start_node()
    set_peers(follower, "http://n2.example:8001", reporting(LEADER), None)
    nodes = json.loads(run_at(follower.url, "status", "--discover", "--output", "json").stdout)
    assert [node["node"] for node in nodes] == ["n2", "n1"]
    assert len(json.loads(run_at(follower.url, "status", "--output", "json").stdout)) == 1


def test_discovery_skips_http_urls_when_https_endpoint_is_configured(start_node: StartNode) -> None:
    """Otherwise, credentials would be sent without TLS."""
    node = start_node()
    set_peers(node, "http://a:1", "https://b:1")
    with Client([node.url, "https://c:1"], learn=False) as client:
        assert client.nodes.urls() == (node.url, "https://c:1", "https://b:1")
    with Client(node.url, learn=False) as client:
        assert client.nodes.urls() == (node.url, "http://a:1", "https://b:1")


def test_member_that_is_catching_up_is_no_spare(reporting: Reporting) -> None:
    result = run_at(reporting(LEADER | {"catching_up": {"n3": {}}}), "status")
    assert result.exit_code == 0
    assert "3 of 3 nodes up. The cluster has no node to spare." in result.stderr


def test_summary_says_that_writes_wait_if_the_majority_needs_a_catch_up(reporting: Reporting) -> None:
    result = run_at(reporting(LEADER | {"catching_up": {"n2": {}, "n3": {}}}), "status")
    assert "3 of 3 nodes up. Writes wait until a node has caught up." in result.stderr


def test_stuck_log_is_explained_by_catch_up(reporting: Reporting) -> None:
    warnings = build_catch_up_warnings({}, [NodeId("n3")])
    result = run_at(reporting(LEADER | {"log_stuck": True, "warnings": warnings}), "status")
    assert "time out.\nThe majority needs a voter that is catching up: n3" in result.stderr


def test_members_notes_catch_up(start_node: StartNode, monkeypatch: pytest.MonkeyPatch) -> None:
    node = start_node()
    member = {"id": "n3", "address": "c:1", "role": "voter", "match_index": 1, "lag": 9, "healthy": True}
    membership = {"leader": "n1", "joint": False, "index": 1, "committed": True}
    monkeypatch.setattr(
        node.service, "members", lambda: {**membership, "members": [member | {"catching_up": True}]}
    )
    assert "catching up" in run_at(node.url, "members").stdout
