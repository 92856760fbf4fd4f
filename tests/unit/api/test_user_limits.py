"""Tests for per-user limits on request rate, connections and watches."""

from collections.abc import Iterator
from math import inf

import pytest

from raftkv.database.auth.usage import UsageLimiter, UserLimits
from raftkv.errors import UserLimitExceeded
from tests.support.api.accounts import ROOT_TOKEN, AccountHeaders, create_accounts
from tests.support.api.client import Connection
from tests.support.api.node import RestNode
from tests.support.api.watch_stream import RawWatchStream
from tests.support.virtual_time import MemoryLoop


@pytest.fixture
def node(loop: MemoryLoop) -> Iterator[RestNode]:
    node = RestNode(loop, root_token=ROOT_TOKEN)
    node.store.put(b"k", b"v", None)
    yield node
    node.close()


@pytest.fixture
def accounts(node: RestNode) -> AccountHeaders:
    return create_accounts(node)


def set_user_limits(node: RestNode, user: str, **limits: int) -> None:
    accounts = node.service.database.accounts
    node.run(accounts.put_user(user, roles=None, password_hash=None, limits=limits, deadline=inf))


def test_limiter_allows_burst_then_refills_at_configured_rate() -> None:
    usage = UsageLimiter()
    usage.limits = UserLimits(requests_per_s=8)
    for now_s, allowed in ((5.0, 8), (5.125, 1), (5.1875, 0), (5.25, 1), (60.0, 8)):
        for _ in range(allowed):
            usage.admit_request("a", now_s)
        with pytest.raises(UserLimitExceeded) as caught:
            usage.admit_request("a", now_s)
        assert caught.value.retry_after_ms in (62, 125)


def test_user_over_rate_limit_gets_429_without_affecting_other_users(
    node: RestNode, accounts: AccountHeaders
) -> None:
    set_user_limits(node, "reader", requests_per_s=1)
    with Connection(node) as client:
        statuses = [client.request("GET", "/v1/kv/k", accounts.headers["reader"]).status for _ in range(20)]
        assert statuses[0] == 200
        assert statuses.count(429) >= 15
        reply = client.request("GET", "/v1/kv/k?timeout=1s", accounts.headers["reader"])
        assert (reply.json["code"], reply.headers["retry-after"]) == ("user_limit", "1")
        assert client.request("GET", "/v1/kv/k", accounts.headers["watcher"]).status == 200
        set_user_limits(node, "reader", requests_per_s=0)
        assert client.request("GET", "/v1/kv/k", accounts.headers["reader"]).status == 200


def test_accepted_and_invalid_requests_are_not_counted_twice_toward_rate_limit(
    node: RestNode, accounts: AccountHeaders
) -> None:
    set_user_limits(node, "writer", requests_per_s=3)
    writer = accounts.headers["writer"]
    with Connection(node) as client:
        assert client.request("PUT", "/v1/kv/k", writer, b"v").status == 200
        assert client.request("PUT", "/v1/kv/k?consistency=stale", writer, b"v").status == 400
        assert client.request("PUT", "/v1/kv/k", writer, b"v").status == 200


def test_connection_counts_toward_user_limit_until_closed_or_used_by_another_user(
    node: RestNode, accounts: AccountHeaders
) -> None:
    set_user_limits(node, "reader", connections=2)
    reader = accounts.headers["reader"]
    watcher = accounts.headers["watcher"]
    with Connection(node) as first, Connection(node) as third:
        with Connection(node) as second:
            for _ in range(3):
                assert first.request("GET", "/v1/kv/k", reader).status == 200
                assert second.request("GET", "/v1/kv/k", reader).status == 200
                assert third.request("GET", "/v1/kv/k", reader).status == 429
        usage = node.service.database.accounts.refresh_usage_limiter("reader")
        assert usage is not None
        node.wait(lambda: len(usage._connections) == 1)
        assert third.request("GET", "/v1/kv/k", reader).status == 200
        set_user_limits(node, "watcher", connections=5)
        assert first.request("GET", "/v1/kv/k", watcher).status == 200  # now counts for "watcher"
        with Connection(node) as fourth:
            assert fourth.request("GET", "/v1/kv/k", reader).status == 200


def test_watch_counts_toward_user_limit_until_closed(node: RestNode, accounts: AccountHeaders) -> None:
    set_user_limits(node, "watcher", watches=1)
    watcher = accounts.headers["watcher"]
    stream = RawWatchStream(node, "?key=k", watcher)
    assert stream.read_event()["event"] == "progress"
    with Connection(node) as client:
        for path in ("/v1/watch?key=k", "/v1/kv/k?wait=1ms", "/v1/services/k?watch=true"):
            assert client.request("GET", path, watcher).json["code"] == "user_limit"
        stream.close()
        usage = node.service.database.accounts.refresh_usage_limiter("watcher")
        assert usage is not None
        node.wait(lambda: not usage._watch_count)
        for _ in range(2):
            assert client.request("GET", "/v1/kv/k?wait=1ms", watcher).status == 304
