"""``node.database`` turns its arguments into commands."""

from __future__ import annotations

from math import inf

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


async def test_leases() -> None:
    database = EmbeddedDatabase(FakeService().database)
    assert (await database.grant_lease(5_000, lease=9, key=b"k", deadline=inf)).lease == 9
    await database.put(b"k", b"v", lease=9, deadline=inf)
    own = (await database.put(b"other", b"v", ttl_ms=7_000, deadline=inf)).lease
    assert [(await database.renew_lease(each, deadline=inf)).ttl_ms for each in (9, own)] == [5_000, 7_000]
    assert (await database.revoke_lease(9, deadline=inf)).deleted == 1
    with pytest.raises(NoSuchLease):
        await database.renew_lease(9, deadline=inf)
