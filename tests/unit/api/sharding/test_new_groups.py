"""Tests for adding a group: validation, and then large accounts and batches."""

import asyncio
from collections.abc import Iterator
from math import inf

import pytest

from raftkv.database.auth.permissions import Action, Permission
from tests.support.api.groups import KEY, GroupPair
from tests.support.virtual_time import MemoryLoop


@pytest.fixture
def clusters(loop: MemoryLoop) -> Iterator[GroupPair]:
    groups = GroupPair(loop, is_joined=False)
    yield groups
    groups.close()


@pytest.mark.parametrize("fault", ["no answer", "keys", "leases", "itself", "name"])
def test_rejected_group_addition_leaves_both_clusters_unsharded(clusters: GroupPair, fault: str) -> None:
    home = clusters.home
    other = clusters.other
    url = {"no answer": "http://127.0.0.1:1", "itself": home.url}.get(fault, other.url)
    if fault == "keys":
        assert clusters.request(other, "PUT", "/v1/kv/a", b"").status == 201
    if fault == "leases":
        assert clusters.request(other, "POST", "/v1/leases", {"ttl": "1h"}).status == 201
    group = {"name": "g1" if fault == "name" else "g2", "urls": [url]}
    reply = clusters.request(home, "POST", f"/v1/groups?timeout={2 if fault == 'no answer' else 30}s", group)
    assert (reply.status, reply.json["outcome"]) == (503 if fault == "no answer" else 409, "not_applied")
    assert url in reply.json["detail"] or fault in ("itself", "name")
    assert [node.service.machine.shards for node in (home, other)] == [None, None]


def test_large_roles_are_copied_to_new_group(clusters: GroupPair) -> None:
    home = clusters.home
    other = clusters.other
    permissions = [Permission(frozenset({Action.READ}), b"%3000d" % number, None) for number in range(100)]
    put_role = home.service.database.accounts.put_role

    async def create() -> None:
        await asyncio.gather(*(put_role(f"r{number}", permissions, deadline=inf) for number in range(10)))

    home.run(create())
    assert clusters.request(home, "POST", "/v1/groups", {"name": "g2", "urls": [other.url]}).status == 200
    clusters.move("g2")
    assert len(list(other.service.database.accounts.iter_roles())) == 10


@pytest.mark.slow
def test_sharded_batch_of_3000_operations_needs_under_300_raft_proposals(clusters: GroupPair) -> None:
    home = clusters.home
    other = clusters.other
    assert clusters.request(home, "POST", "/v1/groups", {"name": "g2", "urls": [other.url]}).status == 200
    clusters.move("g2")
    keys = [KEY, *map(str, range(999))]
    puts = [{"put": {"key": key, "value": key}} for key in keys]
    operations = [
        *puts,
        *({"get": {"key": key}} for key in keys),
        *({"delete": {"key": key}} for key in keys),
    ]
    before = home.service.seq
    results = clusters.request(home, "POST", "/v1/batch", {"ops": operations}).json["results"]
    assert [result["get"]["item"]["value"] for result in results[1_000:2_000]] == keys
    assert results[2_000:] == [{"delete": {"deleted": 1}}] * 1_000
    assert home.service.seq - before < 300
