"""Tests for the requests and results of the membership, readiness, snapshot and service list calls."""

import json
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from raftkv import AsyncClient, ChangeRefused, NoQuorum
from raftkv.client.calls.cluster import Member, Members, SnapshotTaken
from tests.support.client.stub import StubNode, StubResponse, make_problem

N1 = Member("n1", "h:9001", "leader", 5, 0, True)
N4 = Member("n4", "h:9004", "learner", None, None, False, promote=True, replaces="n2")
ROWS = [
    {"id": "n1", "address": "h:9001", "role": "leader", "match_index": 5, "lag": 0, "healthy": True},
    {
        "id": "n4",
        "address": "h:9004",
        "role": "learner",
        "match_index": None,
        "lag": None,
        "healthy": False,
        "promote": True,
        "replaces": "n2",
        "later": "releases say more",
    },
]
MEMBERS_RESPONSE = StubResponse(
    {"members": ROWS, "leader": "n1", "joint": False, "committed": True, "index": 3}
)
EXPECTED_MEMBERS = Members((N1, N4), "n1", joint=False, committed=True)
NEW_MEMBER = {"id": "n4", "address": "h:9004"}

Change = Callable[[AsyncClient], Awaitable[Members]]


@pytest.mark.parametrize(
    ("call", "asked", "body"),
    [
        (lambda client: client.members(), "GET ", None),
        (
            lambda client: client.add_member("n4", "h:9004"),
            "POST ",
            {**NEW_MEMBER, "promote": True, "force": False},
        ),
        (
            lambda client: client.add_member("n4", "h:9004", promote=False, force=True),
            "POST ",
            {**NEW_MEMBER, "promote": False, "force": True},
        ),
        (
            lambda client: client.replace_member("n2", "n4", "h:9004"),
            "POST ",
            {**NEW_MEMBER, "promote": True, "replaces": "n2", "force": False},
        ),
        (lambda client: client.promote_member("n4"), "POST /n4/promote", None),
        (lambda client: client.remove_member("n4", force=True), "DELETE /n4?force=true", None),
        (lambda client: client.move_member("n4", "h:9004"), "PUT /n4", {"address": "h:9004"}),
    ],
)
async def test_membership_call_sends_matching_request_and_parses_member_list(
    call: Change, asked: str, body: Any
) -> None:
    async with StubNode([MEMBERS_RESPONSE]) as node, AsyncClient(node.url) as client:
        members = await call(client)
        assert members == EXPECTED_MEMBERS
        assert members["n4"].replaces == "n2"
        request = node.requests[0]
        query = "?force=true" if "force" in request.query else ""
        path = request.path.removeprefix("/v1/cluster/members")
        assert f"{request.method} {path}{query}" == asked
        assert (json.loads(request.body) if request.body else None) == body


async def test_rejected_membership_change_raises_change_refused() -> None:
    async with StubNode([make_problem(409, "change_refused")]) as node, AsyncClient(node.url) as client:
        with pytest.raises(ChangeRefused):
            await client.remove_member("n4")


async def test_ready_returns_id_of_ready_node_or_raises_no_quorum() -> None:
    not_ready = StubResponse({"status": "no quorum", "node": "n1"}, 503)
    ready = StubResponse({"status": "ready", "node": "n2"})
    async with StubNode([not_ready]) as one, StubNode([ready]) as two:
        async with AsyncClient([one.url, two.url]) as client:
            assert await client.ready() == "n2"
        async with AsyncClient(one.url) as client:
            with pytest.raises(NoQuorum):
                await client.ready(timeout=1.0)


async def test_take_snapshot_sends_post_and_returns_index_term_and_size() -> None:
    response = StubResponse({"index": 7, "term": 2, "time_ms": 5, "bytes": 900})
    async with StubNode([response]) as node, AsyncClient(node.url) as client:
        assert await client.take_snapshot() == SnapshotTaken(7, 2, 900)
        assert (node.requests[0].method, node.requests[0].path) == ("POST", "/v1/snapshot")


async def test_non_utf8_service_name_is_decoded_with_surrogate_escapes() -> None:
    response = StubResponse({"services": [{"name": "web"}, {"name_base64": "/w=="}], "revision": 3})
    async with StubNode([response]) as node, AsyncClient(node.url) as client:
        assert await client.services() == ("web", "\udcff")
