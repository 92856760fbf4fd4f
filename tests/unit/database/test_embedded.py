"""Tests for ``EmbeddedDatabase`` (``node.database``), which turns method calls into commands."""

from math import inf
from unittest.mock import patch

import pytest

from raftkv.database.embedded import EmbeddedDatabase
from raftkv.errors import ConditionFailed, NoSuchLease
from tests.support.api.node import FakeService


async def test_put_honors_idempotency_key_and_delete_honors_revision_condition() -> None:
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


async def test_lease_grant_proposes_routing_key_even_on_unsharded_store() -> None:
    """The store may have just been sharded."""
    service = FakeService()
    with patch.object(service, "propose", wraps=service.propose) as propose:
        await EmbeddedDatabase(service.database).grant_lease(5_000, key=b"queues/{mail}/", deadline=inf)
    assert b"queues/{mail}/" in propose.call_args.args[0]


async def test_lease_grant_retried_without_routing_key_returns_same_lease() -> None:
    """The fingerprints that earlier releases have stored omit the key."""
    database = EmbeddedDatabase(FakeService().database)
    first, again = [
        await database.grant_lease(5_000, key=key, idempotency_key="i", deadline=inf) for key in (b"k", None)
    ]
    assert again.lease == first.lease


async def test_lease_renewal_returns_ttl_and_revocation_deletes_attached_key() -> None:
    database = EmbeddedDatabase(FakeService().database)
    assert (await database.grant_lease(5_000, lease=9, key=b"k", deadline=inf)).lease == 9
    await database.put(b"k", b"v", lease=9, deadline=inf)
    implicit_lease = (await database.put(b"other", b"v", ttl_ms=7_000, deadline=inf)).lease
    assert [(await database.renew_lease(lease, deadline=inf)).ttl_ms for lease in (9, implicit_lease)] == [
        5_000,
        7_000,
    ]
    assert (await database.revoke_lease(9, deadline=inf)).deleted == 1
    with pytest.raises(NoSuchLease):
        await database.renew_lease(9, deadline=inf)
