"""Tests that the quota limits keys with a TTL, and that a store full of them still serves locks."""

from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from math import inf
from typing import Any

import pytest

from raftkv.database import quota_exemptions, types
from raftkv.database.types import Quota
from raftkv.protocol.quota import LEASE_OVERHEAD_BYTES
from raftkv.state_machine.engine import txn
from tests.support.api.accounts import ROOT_TOKEN, create_accounts
from tests.support.api.node import RestNode
from tests.support.api.paused_call import PausedCall
from tests.support.api.queues import RestQueueClient
from tests.support.virtual_time import MemoryLoop

QUOTA_BYTES = 40_000
FREE_KEY_TTLS = 20
# The number of leases that fit into a full store's reserve.
RESERVE_LEASES = 20
FULL = "quota_exceeded"


@pytest.fixture(autouse=True)
def small_limits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(txn, "MAX_LEASES", 60)
    monkeypatch.setattr(types, "FREE_KEY_TTLS", FREE_KEY_TTLS)
    monkeypatch.setattr(quota_exemptions, "_MIN_QUOTA_BYTES", RESERVE_LEASES * LEASE_OVERHEAD_BYTES * 50)


@pytest.fixture(params=["n1", None], ids=["quota from memory", "--quota-bytes"])
def node(loop: MemoryLoop, request: pytest.FixtureRequest) -> Iterator[RestNode]:
    """A secured node that updates its quota's overhead after each write, like ``MemoryMonitor``."""
    with closing(RestNode(loop, root_token=ROOT_TOKEN)) as node:
        service = node.service
        quota = service.database.quota
        quota.limit_bytes = QUOTA_BYTES
        quota.limiting_member = request.param
        propose = service.propose

        async def propose_and_measure(command: bytes, deadline: float = inf) -> Any:
            result = await propose(command, deadline)
            leases = service.machine.leases
            quota.update_overhead(len(node.store), len(leases), leases.key_ttl_count)
            return result

        service.propose = propose_and_measure  # type: ignore[method-assign]
        yield node


@pytest.fixture
def curl(node: RestNode) -> RestQueueClient:
    return replace(RestQueueClient(node), headers=tuple(create_accounts(node).headers["everywhere"]))


def as_root(curl: RestQueueClient) -> RestQueueClient:
    return replace(curl, headers=(("Authorization", f"Bearer {ROOT_TOKEN}"),))


def ttl_puts(*keys: object) -> list[object]:
    return [{"put": {"key": str(key), "value": "", "ttl": "1h"}} for key in keys]


def repeat_until_full(curl: RestQueueClient, request: str, **body: Any) -> int:
    """Return how many requests succeed. ``request`` may have a placeholder for their number."""
    for count in range(1_000):
        reply = curl.request(request.format(count), **body)
        if reply.status >= 300:
            assert reply.json["code"] == FULL
            return count
    raise AssertionError("there is no limit")


@pytest.mark.mostly_slow
def test_one_users_keys_with_a_ttl_fill_the_quota(node: RestNode, curl: RestQueueClient) -> None:
    first = curl.with_idempotency_key("key").request_ok("PUT /v1/kv/gone?ttl=1h")
    curl.request_ok("DELETE /v1/kv/gone")
    assert repeat_until_full(curl, "PUT /v1/kv/{}?ttl=1h") > 30
    assert node.service.database.admission.used_bytes == pytest.approx(QUOTA_BYTES, abs=700)
    assert curl.with_idempotency_key("key").request_ok("PUT /v1/kv/gone?ttl=1h") == first

    # Replacing a key needs no more leases, and deleting keys makes room.
    curl.request_ok("POST /v1/txn", then=ttl_puts(0))
    for key in (0, 1):
        curl.request_ok(f"DELETE /v1/kv/{key}")
    curl.request_ok("PUT /v1/kv/new?ttl=1h")


def test_leases_of_a_whole_request_and_of_in_flight_writes_count(
    node: RestNode, curl: RestQueueClient
) -> None:
    assert curl.request_error_code("POST /v1/txn", then=ttl_puts(*range(90))) == FULL
    with PausedCall(node, node.service, "propose") as hold:
        first = curl.send("POST /v1/txn", then=ttl_puts(*range(30)))
        hold.wait()
        assert curl.request_error_code("POST /v1/txn", then=ttl_puts(*range(30, 90))) == FULL
    assert first.read_response().status == 200
    curl.request_ok("POST /v1/txn", then=ttl_puts("a"))


@pytest.mark.mostly_slow
def test_full_store_serves_locks_and_workers(node: RestNode, curl: RestQueueClient) -> None:
    curl.put("a")
    repeat_until_full(curl, "PUT /v1/kv/{}?ttl=1h")
    repeat_until_full(curl, "PUT /v1/kv/plain{}")
    assert curl.take() is not None
    lease = curl.request_ok("POST /v1/leases", ttl="1h")["lease"]
    curl.request_ok("POST /v1/locks/a", ttl="1h")
    curl.request_ok("POST /v1/locks/b?wait=1s", lease=lease)
    assert curl.request_error_code("PUT /v1/kv/a-key-that-is-no-lock-and-does-not-fit-any-more") == FULL


@pytest.mark.mostly_slow
def test_one_user_cannot_use_up_a_full_stores_reserve(curl: RestQueueClient) -> None:
    repeat_until_full(curl, "PUT /v1/kv/{}?ttl=1h")
    repeat_until_full(curl, "PUT /v1/kv/plain{}")
    assert repeat_until_full(curl, "POST /v1/locks/{}", ttl="1h", value="v" * 200) >= 5
    as_root(curl).request_ok("POST /v1/leases", ttl="1h")
    as_root(curl).request_ok("POST /v1/locks/other", ttl="1h", value="v" * 2_000)


@pytest.mark.parametrize(("key_ttl_count", "counted"), [(0, 0), (FREE_KEY_TTLS, 0), (FREE_KEY_TTLS + 3, 3)])
def test_configured_quota_counts_only_the_leases_beyond_the_old_limit(
    key_ttl_count: int, counted: int
) -> None:
    quota = Quota(QUOTA_BYTES)
    quota.update_overhead(key_count=100, lease_count=key_ttl_count + 50, key_ttl_count=key_ttl_count)
    assert quota.overhead_bytes == counted * LEASE_OVERHEAD_BYTES
