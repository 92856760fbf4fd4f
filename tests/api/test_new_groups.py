"""A group is added only after it was checked, and gets the accounts however large they are."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from math import inf

import pytest

from raftkv.database.permissions import Action, Permission
from tests.api.node import LoopThread
from tests.api.test_groups import Groups, url_of


class Clusters(Groups):
    """``home`` and ``other``, which hasn't joined yet."""

    def __init__(self, thread: LoopThread) -> None:
        self._thread, self.headers = thread, []
        self.home, self.other = (self._node(name, None) for name in ("0" * 16, "1" * 16))


@pytest.fixture
def clusters(loop_thread: LoopThread) -> Iterator[Clusters]:
    made = Clusters(loop_thread)
    yield made
    made.close()


@pytest.mark.parametrize("fault", ["no answer", "keys", "leases", "itself", "name"])
def test_a_group_that_is_refused_changes_nothing(clusters: Clusters, fault: str) -> None:
    home, other = clusters.home, clusters.other
    url = {"no answer": "http://127.0.0.1:1", "itself": url_of(home)}.get(fault, url_of(other))
    if fault == "keys":
        assert clusters.ask(other, "PUT", "/v1/kv/a", b"").status == 201
    if fault == "leases":
        assert clusters.ask(other, "POST", "/v1/leases", {"ttl": "1h"}).status == 201
    group = {"name": "g1" if fault == "name" else "g2", "urls": [url]}
    reply = clusters.ask(home, "POST", "/v1/groups?timeout=2s", group)
    assert (reply.status, reply.json["outcome"]) == (409, "not_applied")
    assert url in reply.json["detail"] or fault in ("itself", "name")
    assert [node.service.machine.shards for node in (home, other)] == [None, None]


def test_large_roles_are_copied(clusters: Clusters) -> None:
    home, other = clusters.home, clusters.other
    permissions = [Permission(frozenset({Action.READ}), b"%3000d" % number, None) for number in range(100)]
    put_role = home.service.database.accounts.put_role

    async def create() -> None:
        await asyncio.gather(*(put_role(f"r{number}", permissions, deadline=inf) for number in range(10)))

    home.run(create())
    assert clusters.ask(home, "POST", "/v1/groups", {"name": "g2", "urls": [url_of(other)]}).status == 200
    clusters.move("g2")
    assert len(list(other.service.database.accounts.roles())) == 10
