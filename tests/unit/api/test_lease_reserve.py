"""Tests for the lease reserve: keys with a TTL can't use up the leases that locks and workers need."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from dataclasses import replace

import pytest

from raftkv.database import lease_reserve
from raftkv.state_machine.engine import txn
from tests.support.api.accounts import ROOT_TOKEN, create_accounts
from tests.support.api.hold import Hold
from tests.support.api.node import RestNode
from tests.support.api.queues import Curl
from tests.support.virtual_time import MemoryLoop

REFUSED = "too_many_leases"


@pytest.fixture(autouse=True)
def few_leases(monkeypatch: pytest.MonkeyPatch) -> None:
    """Of 20 leases, 8 are reserved."""
    for module in (txn, lease_reserve):
        monkeypatch.setattr(module, "MAX_LEASES", 20)
    monkeypatch.setattr(lease_reserve, "RESERVED_LEASES", 8)


def puts(*keys: object) -> list[object]:
    return [{"put": {"key": str(key), "value": "", "ttl": "1h"}} for key in keys]


WRITES: dict[str, Callable[[Curl, int], object]] = {
    "put": lambda curl, key: curl.ask(f"PUT /v1/kv/{key}?ttl=1h"),
    "txn": lambda curl, key: curl.ask(
        "POST /v1/txn", if_=[{"key": "no", "target": "exists"}], else_=puts(key)
    ),
    "batch": lambda curl, key: curl.ask("POST /v1/batch", ops=puts(key)),
    "job": lambda curl, key: curl.ask("POST /jobs", value="", then=puts(key)),
}


@pytest.mark.parametrize("has_user", [False, True])
@pytest.mark.parametrize("write", WRITES)
def test_locks_services_and_workers_get_leases_after_ttl_keys_hit_limit(
    loop: MemoryLoop, write: str, *, has_user: bool
) -> None:
    with closing(RestNode(loop, root_token=ROOT_TOKEN if has_user else None)) as node:
        curl = Curl(node)
        if has_user:
            curl = replace(curl, headers=tuple(create_accounts(node).headers["everywhere"]))
        for key in range(21):
            WRITES[write](curl, key)
        assert len(node.service.machine.leases) == (6 if has_user else 12)
        curl.put("a")
        assert curl.take() is not None
        curl.do("POST /v1/locks/lock", ttl="1h")
        curl.do("POST /v1/services/service", id="i", address="a", ttl="1h")
        curl.do("POST /v1/leases", ttl="1h")


def test_ttl_key_limit_counts_all_keys_in_request_and_in_flight_writes(node: RestNode) -> None:
    curl = Curl(node)
    assert curl.refusal("POST /v1/txn", then=puts(*range(13))) == REFUSED
    with Hold(node, node.service, "propose") as hold:
        first = curl.send("POST /v1/batch", ops=puts(*range(10)))
        hold.wait()
        assert curl.refusal("POST /v1/batch", ops=puts(*"abc")) == REFUSED
    assert first.reply().status == 200
    curl.do("POST /v1/batch", ops=puts(*"ab"))


def test_ttl_renewal_and_idempotent_retry_succeed_at_ttl_key_limit(node: RestNode) -> None:
    curl = Curl(node)
    first = curl.once("key").do("PUT /v1/kv/gone?ttl=1h")
    curl.do("DELETE /v1/kv/gone")
    curl.do("POST /v1/txn", then=puts(*range(12)))
    assert curl.refusal("PUT /v1/kv/new?ttl=1h") == REFUSED
    curl.do("PUT /v1/kv/0?ttl=1h")
    assert curl.once("key").do("PUT /v1/kv/gone?ttl=1h") == first
