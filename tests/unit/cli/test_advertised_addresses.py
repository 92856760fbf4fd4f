"""Tests that an advertised URL gets credentials only after a node of the cluster has answered there."""

import json
from collections.abc import Iterator
from contextlib import AsyncExitStack, closing
from dataclasses import replace
from typing import NamedTuple
from unittest.mock import MagicMock

import pytest

from raftkv import Client, Unreachable
from raftkv.backup.group_reader import GroupReader
from tests.support.api.groups import GroupPair
from tests.support.cli.faults import CLOSE_BEFORE_EXECUTING, DEAD_URL, FaultyNode
from tests.support.cli.reports import make_status_report
from tests.support.cli.run_commands import run_at
from tests.support.client.stub import StubNode, StubResponse, make_proxy_response
from tests.support.virtual_time import MemoryLoop


class Servers(NamedTuple):
    """``entry`` advertises the others. ``member`` is in its cluster, and ``program`` isn't a node."""

    entry: StubNode
    member: StubNode
    foreign: StubNode
    program: StubNode


def has_got_token(stub: StubNode) -> bool:
    """Return whether the stub got credentials, or a request other than those of the check."""
    checks_have_token = any("Authorization" in headers for headers in stub.address_checks)
    return checks_have_token or bool(stub.requests) or "/v1/shards" in stub.discovery_paths


@pytest.fixture
def servers(command_loop: MemoryLoop, monkeypatch: pytest.MonkeyPatch) -> Iterator[Servers]:
    monkeypatch.setenv("RAFTKV_TOKEN", "secret")
    servers = Servers(
        StubNode([StubResponse(make_status_report("n1", "leader", 3, "n1"))], cluster="ours"),
        StubNode([StubResponse(make_status_report("n2", "follower", 3, "n1"))], cluster="ours"),
        StubNode([StubResponse(make_status_report("n3", "leader", 3, "n3"))], cluster="theirs"),
        StubNode([make_proxy_response(404)], is_node=False),
    )
    stack = AsyncExitStack()
    for stub in servers:
        command_loop.run(stack.enter_async_context(stub))
    servers.entry.members = [*(stub.url for stub in servers), DEAD_URL]
    yield servers
    command_loop.run(stack.aclose())
    assert not has_got_token(servers.foreign)
    assert not has_got_token(servers.program)


@pytest.fixture
def groups(command_loop: MemoryLoop) -> Iterator[GroupPair]:
    with closing(GroupPair(command_loop)) as groups:
        yield groups


def test_status_shows_why_advertised_url_was_not_queried(servers: Servers) -> None:
    nodes = json.loads(run_at(servers.entry.url, "status", "--discover", "--output", "json").stdout)
    assert [node["reachable"] for node in nodes] == [True, True, False, False, False]
    assert nodes[2]["error"] == "not a node of cluster ours"
    assert "refused" in nodes[4]["error"]
    assert has_got_token(servers.member)


def test_probe_repeats_check_until_member_answers(servers: Servers) -> None:
    with Client(servers.entry.url, learn=False) as client:
        servers.member.is_node = False
        assert [client.nodes.status(url).ok for url in client.nodes.urls()] == [True, *[False] * 4]
        assert not has_got_token(servers.member)
        servers.member.is_node = True
        assert client.nodes.status(servers.member.url).ok


def test_backup_reads_only_from_checked_urls(servers: Servers, groups: GroupPair) -> None:
    urls = [servers.program.url, servers.foreign.url, groups.other.url]
    with (
        Client(groups.home.url, token="", learn=False) as client,
        closing(GroupReader(client, groups.other.service.cluster_id, urls)) as reader,
    ):
        assert reader.fetch_shard_table().endpoint == groups.other.url


def test_backup_waits_for_group_that_fails_first_check(groups: GroupPair, command_loop: MemoryLoop) -> None:
    with (
        closing(FaultyNode(groups.other, CLOSE_BEFORE_EXECUTING)) as relay,
        Client(groups.home.url) as client,
        closing(GroupReader(client, groups.other.service.cluster_id, [relay.url])) as reader,
    ):
        with pytest.raises(Unreachable, match=relay.url):
            reader.fetch_shard_table()
        command_loop.call_later(3, setattr, relay, "fault", None)
        assert reader.fetch_shard_table().endpoint == relay.url


def test_group_removal_polls_only_checked_urls(
    servers: Servers, groups: GroupPair, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Client(groups.other.url, token="") as client:
        table = client.shards.table()
    home = replace(table.group("g1"), urls=(servers.program.url, servers.foreign.url))
    table = replace(table, groups=(home, table.group("g2")))
    monkeypatch.setattr(type(client.shards), "remove_group", MagicMock(return_value=table))
    result = run_at(groups.other.url, "shards", "remove", "g2")
    assert f"the home cluster can't be polled at {servers.program.url}" in result.stderr
