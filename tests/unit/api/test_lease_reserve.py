"""Tests that at feature level 1, keys with a TTL can't use up the leases that locks and workers need."""

from collections.abc import Callable
from contextlib import closing
from dataclasses import replace

import pytest

from raftkv.database import lease_reserve
from raftkv.state_machine.engine import txn
from tests.support.api.accounts import ROOT_TOKEN, create_accounts
from tests.support.api.node import RestNode
from tests.support.api.paused_call import PausedCall
from tests.support.api.queues import RestQueueClient
from tests.support.virtual_time import MemoryLoop

TOO_MANY_LEASES = "too_many_leases"


@pytest.fixture(autouse=True)
def few_leases(monkeypatch: pytest.MonkeyPatch) -> None:
    """Of 20 leases, 8 are reserved."""
    for module in (txn, lease_reserve):
        monkeypatch.setattr(module, "MAX_LEASES", 20)
    monkeypatch.setattr(lease_reserve, "RESERVED_LEASES", 8)


@pytest.fixture
def node(node: RestNode) -> RestNode:
    node.service.machine.feature_level = 1
    return node


def ttl_puts(*keys: object) -> list[object]:
    return [{"put": {"key": str(key), "value": "", "ttl": "1h"}} for key in keys]


WRITES: dict[str, Callable[[RestQueueClient, int], object]] = {
    "put": lambda curl, key: curl.request(f"PUT /v1/kv/{key}?ttl=1h"),
    "txn": lambda curl, key: curl.request(
        "POST /v1/txn", if_=[{"key": "no", "target": "exists"}], else_=ttl_puts(key)
    ),
    "batch": lambda curl, key: curl.request("POST /v1/batch", ops=ttl_puts(key)),
    "job": lambda curl, key: curl.request("POST /jobs", value="", then=ttl_puts(key)),
}


@pytest.mark.parametrize("has_user", [False, True])
@pytest.mark.parametrize("write", WRITES)
def test_locks_services_and_workers_get_leases_after_ttl_keys_hit_limit(
    loop: MemoryLoop, write: str, *, has_user: bool
) -> None:
    with closing(RestNode(loop, root_token=ROOT_TOKEN if has_user else None)) as node:
        node.service.machine.feature_level = 1
        curl = RestQueueClient(node)
        if has_user:
            curl = replace(curl, headers=tuple(create_accounts(node).headers["everywhere"]))
        for key in range(21):
            WRITES[write](curl, key)
        assert len(node.service.machine.leases) == (6 if has_user else 12)
        curl.put("a")
        assert curl.take() is not None
        curl.request_ok("POST /v1/locks/lock", ttl="1h")
        curl.request_ok("POST /v1/services/service", id="i", address="a", ttl="1h")
        curl.request_ok("POST /v1/leases", ttl="1h")


def test_ttl_key_limit_counts_all_keys_in_request_and_in_flight_writes(node: RestNode) -> None:
    curl = RestQueueClient(node)
    assert curl.request_error_code("POST /v1/txn", then=ttl_puts(*range(13))) == TOO_MANY_LEASES
    with PausedCall(node, node.service, "propose") as hold:
        first = curl.send("POST /v1/batch", ops=ttl_puts(*range(10)))
        hold.wait()
        assert curl.request_error_code("POST /v1/batch", ops=ttl_puts(*"abc")) == TOO_MANY_LEASES
    assert first.read_response().status == 200
    curl.request_ok("POST /v1/batch", ops=ttl_puts(*"ab"))


def test_ttl_renewal_and_idempotent_retry_succeed_at_ttl_key_limit(node: RestNode) -> None:
    curl = RestQueueClient(node)
    first = curl.with_idempotency_key("key").request_ok("PUT /v1/kv/gone?ttl=1h")
    curl.request_ok("DELETE /v1/kv/gone")
    curl.request_ok("POST /v1/txn", then=ttl_puts(*range(12)))
    assert curl.request_error_code("PUT /v1/kv/new?ttl=1h") == TOO_MANY_LEASES
    curl.request_ok("PUT /v1/kv/0?ttl=1h")
    assert curl.with_idempotency_key("key").request_ok("PUT /v1/kv/gone?ttl=1h") == first


def test_next_feature_level_lifts_the_limit_and_keeps_the_reserve(node: RestNode) -> None:
    curl = RestQueueClient(node)
    curl.request_ok("POST /v1/txn", then=ttl_puts(*range(12)))
    assert curl.request_error_code("PUT /v1/kv/new?ttl=1h") == TOO_MANY_LEASES
    node.service.machine.feature_level = 2
    curl.request_ok("POST /v1/txn", then=ttl_puts(*range(12, 50)))
    for _ in range(8):
        curl.request_ok("POST /v1/leases", ttl="1h")
    assert curl.request_error_code("POST /v1/leases", ttl="1h") == TOO_MANY_LEASES
