"""``raftkv status``: the table, JSON and ``--discover``."""

from __future__ import annotations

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
from tests.support.api.accounts import ROOT_TOKEN
from tests.support.api.node import RestNode
from tests.support.api.statuses import warnings_with
from tests.support.cli.faults import CUT, DEAD_URL, HANG, FaultyNode, StartNode
from tests.support.cli.reports import report
from tests.support.cli.run_commands import run, run_at
from tests.support.virtual_time import MemoryLoop

LEADER = report("n1", "leader", 3, "n1")
FOLLOWER = report("n2", "follower", 3, "n1")
WAITS = {"role": "bootstrapping", "waiting_for": {"n3": "connection refused"}}
NO_TLS = "this port expects TLS: use https:// instead of http:// in the endpoints"

Reporting = Callable[..., str]


@pytest.fixture
def reporting(start_node: StartNode, monkeypatch: pytest.MonkeyPatch) -> Reporting:
    """Starts a node for each status, or for each error instead of a status. Returns their endpoints."""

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


def test_a_line_a_node_dead_ones_too(reporting: Reporting, start_node: StartNode) -> None:
    endpoints = f"{reporting(FOLLOWER, LEADER)},{start_node(CUT).url},{start_node(HANG).url},{DEAD_URL}"
    result = run_at(endpoints, "status")
    assert result.exit_code == 0
    rows = [line.split()[:2] for line in result.stdout.splitlines()]
    assert rows[:3] == [["NODE", "ROLE"], ["n1", "leader"], ["n2", "follower"]]
    assert [row[1] for row in rows[3:]] == ["unreachable"] * 3


@pytest.mark.parametrize(("link", "name"), [({"url": DEAD_URL}, "n3"), ({}, DEAD_URL)], ids=["url", "none"])
def test_a_pipe_says_which_node_is_dead_and_that_no_more_may_fail(
    reporting: Reporting, link: dict[str, str], name: str
) -> None:
    links = {"n2": {"connected": True}, "n3": {"connected": False, **link}}
    result = run_at(f"{DEAD_URL},{reporting(LEADER | {'links': links}, FOLLOWER)}", "status")
    assert result.stdout.splitlines()[-1].split()[:2] == [name, "unreachable"]
    assert result.stderr.endswith("2 of 3 nodes up. No more nodes may fail. Start or reconnect n3.\n")


def test_a_dead_leader_that_is_still_followed_is_no_leader(reporting: Reporting) -> None:
    follower = FOLLOWER | {"links": {"n1": {"connected": False, "url": DEAD_URL}}}
    assert run_at(f"{DEAD_URL},{reporting(follower)}", "status").exit_code == 4


def test_a_leader_that_only_this_client_cannot_reach_is_still_the_leader(reporting: Reporting) -> None:
    follower = FOLLOWER | {"links": {"n1": {"connected": True, "url": DEAD_URL}}}
    assert run_at(f"{DEAD_URL},{reporting(follower)}", "status").exit_code == 0


def test_a_node_that_waits_for_initial_members_or_is_rejected_says_so(reporting: Reporting) -> None:
    rejected = report("n4", "follower", 3, None) | {"rejected_by": {"n1": "older copy"}}
    result = run_at(reporting(LEADER, WAITS | {"node": "n2"}, rejected), "status")
    assert result.stderr.splitlines() == [
        "n2 is waiting for n3: connection refused",
        "n4 is rejected by n1: older copy",
    ]
    assert len(result.stdout.splitlines()) == 4


@pytest.mark.parametrize(("used", "is_shown"), [(900, False), (950, True)])
def test_a_store_that_is_nearly_full(reporting: Reporting, used: int, is_shown: bool) -> None:
    quota = {"store_bytes": used, "quota_bytes": 1000, "quota_member": "n2"}
    warning = "The store uses 95% of its quota of 1,000 bytes: delete keys, or give n2 more memory\n"
    assert run_at(reporting(LEADER | quota), "status").stderr == warning * is_shown


@pytest.mark.parametrize(("found", "files"), [(0, []), (1, []), (1, ["wal.log"])])
def test_damage_is_shown_until_the_files_are_replaced(
    reporting: Reporting, found: int, files: list[str]
) -> None:
    said = run_at(reporting(LEADER | {"damage": {"found": found, "files": files}}), "status").stderr
    assert ("n1 has found damaged files" in said) == bool(files)


def test_a_condition_of_the_cluster_is_shown_once_whichever_nodes_are_asked(reporting: Reporting) -> None:
    leader = LEADER | {"warnings": {"new": "Now"}}
    follower = FOLLOWER | {"warnings": {"new": "Earlier"}}
    assert run_at(reporting(leader, follower), "status").stderr == "Now\n"
    assert run_at(reporting(follower), "status").stderr == "Earlier\n"


def test_initial_members_that_wait_are_not_taken_for_a_lost_majority(reporting: Reporting) -> None:
    waits = WAITS | {"node": "n1"}
    result = run_at(f"{reporting(waits)},{DEAD_URL}", "status")
    assert (result.exit_code, "no leader: the cluster isn't created yet" in result.stderr) == (4, True)
    result = run_at(reporting(waits, FOLLOWER | {"leader": None}), "status")
    assert "a majority of the nodes is unreachable" in result.stderr


def test_json_has_what_the_nodes_said(reporting: Reporting) -> None:
    leader = reporting(LEADER)
    assert json.loads(run_at(f"{leader},{DEAD_URL}", "status", "--output", "json").stdout) == [
        {"endpoint": leader, "reachable": True, **LEADER, "warnings": {}},
        {"endpoint": DEAD_URL, "reachable": False, "node": None, "error": "connection refused"},
    ]


def test_exit_codes(reporting: Reporting) -> None:
    assert run_at(reporting(FOLLOWER), "status").exit_code == 0, "it follows n1"
    assert run_at(reporting(FOLLOWER | {"leader": None}), "status").exit_code == 4
    assert run_at(DEAD_URL, "status").exit_code == 4


def test_a_rejected_request_is_explained(reporting: Reporting) -> None:
    assert NO_TLS in run_at(reporting(BadRequest(NO_TLS)), "status").stdout


def test_a_narrow_terminal_shows_the_whole_reason(
    reporting: Reporting, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("raftkv.cli.admin.status.is_stdout_terminal", lambda: True)
    monkeypatch.setenv("COLUMNS", "80")
    rejecting = reporting(BadRequest(NO_TLS))
    shown = run_at(f"{reporting(LEADER)},{rejecting}", "status").stdout
    assert f"{rejecting} is unreachable: {NO_TLS}" in " ".join(shown.split())


def test_missing_credentials_are_not_taken_for_a_stopped_cluster(command_loop: MemoryLoop) -> None:
    with closing(RestNode(command_loop, root_token=ROOT_TOKEN)) as node:
        result = run(node, "status")
    assert (result.exit_code, result.output.count("\n")) == (1, 1)
    assert result.output.endswith(". To send a token, use --token-file\n")


def with_peers(node: FaultyNode, own_url: str, *peer_urls: str | None) -> None:
    own = {"url": own_url, "peer_address": "n2:9001", "cluster_id": "", "leader_url": None}
    node.service.status_report = FOLLOWER | own
    node.service.peer_views = [
        PeerView(NodeId(f"p{number}"), "h:1", True, url, None, None) for number, url in enumerate(peer_urls)
    ]


def test_discover_asks_the_advertised_urls_too(reporting: Reporting, start_node: StartNode) -> None:
    """The node isn't asked again at its own advertised URL."""
    follower = start_node()
    with_peers(follower, "http://n2.example:8001", reporting(LEADER), None)
    nodes = json.loads(run_at(follower.url, "status", "--discover", "--output", "json").stdout)
    assert [node["node"] for node in nodes] == ["n2", "n1"]
    assert len(json.loads(run_at(follower.url, "status", "--output", "json").stdout)) == 1


def test_discover_sends_no_credentials_without_tls(start_node: StartNode) -> None:
    node = start_node()
    with_peers(node, "http://a:1", "https://b:1")
    with Client([node.url, "https://c:1"], learn=False) as client:
        assert client.nodes.urls() == (node.url, "https://c:1", "https://b:1")
    with Client(node.url, learn=False) as client:
        assert client.nodes.urls() == (node.url, "http://a:1", "https://b:1")
