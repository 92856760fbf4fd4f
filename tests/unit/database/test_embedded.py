"""``node.database`` turns its arguments into commands."""

from __future__ import annotations

from math import inf
from unittest.mock import patch

import pytest

from raftkv.database.embedded import EmbeddedDatabase
from raftkv.errors import ConditionFailed, NoSuchLease
from tests.support.api.node import FakeService


async def test_conditions_and_idempotency_keys() -> None:
    database = EmbeddedDatabase(FakeService().database)
    first, again = [
        await database.put(
            b"k", b"v", content_type="a/b", if_revision=0, idempotency_key="once", deadline=inf
        )
        for _ in range(2)
    ]
    assert first == again
    with pytest.raises(ConditionFailed, match="requires revision 7"):
        await database.delete(b"k", if_revision=7, deadline=inf)
    assert (await database.delete(b"k", if_revision=first.revision, deadline=inf)).deleted == 1
    item = await database.get(b"k", revision=first.revision, deadline=inf)
    assert item is not None
    assert (item.value, item.content_type) == (b"v", "a/b")


async def test_a_grant_keeps_its_key_because_the_store_may_just_have_been_sharded() -> None:
    service = FakeService()
    with patch.object(service, "propose", wraps=service.propose) as propose:
        await EmbeddedDatabase(service.database).grant_lease(5_000, key=b"queues/{mail}/", deadline=inf)
    assert b"queues/{mail}/" in propose.call_args.args[0]


async def test_a_grant_can_be_retried_at_a_node_of_0_2_0_which_drops_its_key() -> None:
    database = EmbeddedDatabase(FakeService().database)
    first, again = [
        await database.grant_lease(5_000, key=key, idempotency_key="i", deadline=inf) for key in (b"k", None)
    ]
    assert again.lease == first.lease


async def test_leases() -> None:
    database = EmbeddedDatabase(FakeService().database)
    assert (await database.grant_lease(5_000, lease=9, key=b"k", deadline=inf)).lease == 9
    await database.put(b"k", b"v", lease=9, deadline=inf)
    own = (await database.put(b"other", b"v", ttl_ms=7_000, deadline=inf)).lease
    assert [(await database.renew_lease(each, deadline=inf)).ttl_ms for each in (9, own)] == [5_000, 7_000]
    assert (await database.revoke_lease(9, deadline=inf)).deleted == 1
    with pytest.raises(NoSuchLease):
        await database.renew_lease(9, deadline=inf)
