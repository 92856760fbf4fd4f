"""Tests for ``GET /v1/activity``: request counts by user, client and prefix, and the slow request log."""

import asyncio
import json
from collections.abc import Iterator
from contextlib import closing
from dataclasses import replace
from math import inf
from time import perf_counter
from typing import Any

import pytest

from raftkv.api.audit import AuditRecord
from raftkv.api.stats import request_stats
from raftkv.api.stats.request_stats import DIMENSIONS, MAX_SLOW_REQUESTS, RequestStats
from raftkv.base.metrics import NodeMetrics
from raftkv.client.async_client import AsyncClient
from raftkv.protocol.cluster_id import FORWARDED_HEADER
from raftkv.state_machine.commands.commands import ErasePrefix
from tests.support.api.accounts import ROOT_TOKEN, bearer, create_accounts
from tests.support.api.client import Connection
from tests.support.api.groups import KEY, GroupPair
from tests.support.api.node import RestNode
from tests.support.api.statuses import LEADER_STATUS
from tests.support.api.watch_stream import RawWatchStream
from tests.support.virtual_time import MemoryLoop
from tools.harness.api_limits import LIMITS

ROOT = bearer(ROOT_TOKEN)
JSON = [("Content-Type", "application/json")]


@pytest.fixture
def node(loop: MemoryLoop) -> Iterator[RestNode]:
    limits = replace(LIMITS, trusted_proxy=("127.0.0.1", "10.9.0.0/16"))
    with closing(RestNode(loop, limits, root_token=ROOT_TOKEN)) as node:
        yield node


@pytest.fixture
def zero_slow_threshold(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(request_stats, "SLOW_THRESHOLD_S", 0)
    monkeypatch.setattr(request_stats, "_SLOW_REQUESTS_PER_S", MAX_SLOW_REQUESTS)


def send(node: RestNode, method: str, path: str, body: Any = None, headers: Any = ROOT) -> Any:
    with Connection(node) as client:
        data = None if body is None else json.dumps(body).encode()
        return client.request(method, path, [*headers, *JSON], data)


def fetch_activity(node: RestNode) -> Any:
    return json.loads(send(node, "GET", "/v1/activity").body)


def finish_request(
    stats: RequestStats, key: bytes, address: str = "", *, record: AuditRecord | None = None
) -> bool:
    """Record a finished request, and return whether it was sampled."""
    record = record or AuditRecord("", "PUT", "/", started_at_s=perf_counter() + 3600)
    if (weight := stats.sample_request(record.started_at_s)) is not None:
        fields: Any = {
            "request": "PUT",
            "status": 200,
            "is_read": False,
            "is_long_running": False,
            "forwarded_for": "",
        }
        stats.record_request(record, weight, address=address, key=key, **fields)
    return weight is not None


PUT = {"put": {"key": "a/b/k", "value": "v"}}
ETCD_PUT = {"key": "YS9iL2s=", "value": "dg=="}


@pytest.mark.mostly_slow
@pytest.mark.parametrize(
    ("method", "path", "body", "prefixes"),
    [
        ("PUT", "/v1/kv/a%2Fb/k", 1, {"a/b/": 1}),
        ("GET", "/v1/kv/a:b:c:d:e", None, {"a:b:c:": 1}),
        ("GET", "/v1/kv/k", None, {"k": 1, "(no prefix)": 1}),
        ("GET", "/v1/named/kv/-?name=%2Fa%2Fk", None, {"/a/": 1}),
        ("GET", "/v1/kv?prefix=a%2F", None, {"a/": 1}),
        ("POST", "/v1/txn", {"then": [PUT, PUT, {"get": {"key": "c/k"}}]}, {"a/b/": 1, "c/": 1}),
        ("POST", "/v1/batch", {"ops": [PUT, PUT]}, {"a/b/": 1}),
        ("GET", "/v1/locks/jobs%2Fnightly", None, {"jobs/": 1}),
        ("GET", "/v1/queues/mail", None, {"queues/{mail}/": 1}),
        ("POST", "/v3/kv/put", ETCD_PUT, {"a/b/": 1}),
    ],
)
@pytest.mark.usefixtures("zero_slow_threshold")
def test_request_is_counted_once_per_user_client_and_prefix(
    node: RestNode, method: str, path: str, body: Any, prefixes: dict[str, int]
) -> None:
    assert send(node, method, path, body, [*ROOT, ("X-Forwarded-For", "10.0.0.7")]).status in (200, 201, 404)
    activity = fetch_activity(node)
    requests = max(prefixes.values())
    assert activity["prefixes"] == prefixes
    assert (activity["users"], activity["clients"]) == ({"root": requests}, {"10.0.0.7": requests})
    assert [entry["key"].startswith(next(iter(prefixes))) for entry in activity["slow"]] == [True] * requests


async def test_websocket_calls_are_counted_by_key_prefix(loop: MemoryLoop) -> None:
    async with RestNode(loop) as node, AsyncClient(node.url) as client:
        for number in range(20):
            await client.put(f"a/{number}", "v")
        assert node.service.metrics.websocket_calls
        assert (await client.nodes.activity())["prefixes"] == {"a/": 20}


@pytest.mark.parametrize(
    ("header", "client"),
    [("1.1.1.1, 10.0.0.7, 10.9.0.1", "10.0.0.7"), ("nonsense", "127.0.0.1"), ("", "127.0.0.1")],
)
def test_client_address_is_last_untrusted_x_forwarded_for_hop_or_else_socket_peer(
    node: RestNode, header: str, client: str
) -> None:
    send(node, "GET", "/v1/kv/k", headers=[*ROOT, ("X-Forwarded-For", header)])
    assert fetch_activity(node)["clients"] == {client: 1}


async def test_ipv6_zone_is_stripped_from_forwarded_address() -> None:
    stats = RequestStats("n1", NodeMetrics(), ["10.9.0.1"])
    fields: Any = {"request": "PUT", "status": 200, "is_read": False, "is_long_running": False, "key": None}
    record = AuditRecord("", "PUT", "/")
    assert stats.sample_request(record.started_at_s) == 1
    stats.record_request(record, 1, address="10.9.0.1", forwarded_for="fe80::1%any text", **fields)
    assert stats.get_top_counts("clients") == {"fe80::1": 1}


def test_forwarding_headers_from_untrusted_client_do_not_change_counted_address(loop: MemoryLoop) -> None:
    with closing(RestNode(loop, root_token=ROOT_TOKEN)) as node:
        writer = create_accounts(node).headers["writer"]
        send(node, "PUT", "/v1/kv/k", 1, [*writer, ("X-Forwarded-For", "1.1.1.1")])
        send(node, "PUT", "/v1/kv/k", 1, [*writer, (FORWARDED_HEADER, "1.1.1.1")])
        activity = fetch_activity(node)
    assert (activity["users"], activity["clients"]) == ({"writer": 1, "(none)": 1}, {"127.0.0.1": 2})


@pytest.mark.usefixtures("zero_slow_threshold")
def test_long_polls_and_watches_are_not_listed_as_slow_requests(node: RestNode) -> None:
    lease = json.loads(send(node, "POST", "/v1/leases", {"ttl": "60s"}).body)["lease"]
    send(node, "GET", "/v1/kv/a/k?wait=1s&since=0")
    assert send(node, "POST", "/v1/locks/a%2Fl?wait=1s", {"lease": lease}).status < 300
    assert send(node, "POST", "/v1/queues/q/take?wait=1s", {"lease": lease}).status < 300
    stream = RawWatchStream(node, "?prefix=a/", ROOT)
    stream.read_event()
    stream.close()
    node.wait(lambda: node.is_idle)
    activity = fetch_activity(node)
    assert activity["nodes"] == {"n1": 5}
    assert [entry["request"] for entry in activity["slow"]] == ["POST /v1/leases"]


@pytest.mark.usefixtures("zero_slow_threshold")
def test_erasure_removes_its_keys_from_the_slow_log_and_the_counts(node: RestNode) -> None:
    for key in ("acme/ada@example.com/name", "acme2/ben/name"):
        send(node, "PUT", f"/v1/kv/{key}", 1)
    assert "ada@" in str(fetch_activity(node))
    node.loop.run(node.service.database.execute(ErasePrefix("acme/", may_finish=True), deadline=inf))
    activity = fetch_activity(node)
    assert "ada@" not in str(activity)
    assert "acme2/ben/name" in [entry["key"] for entry in activity.pop("slow")]
    assert "acme2/ben/" in str(activity)


@pytest.mark.usefixtures("zero_slow_threshold")
def test_key_and_user_names_appear_in_activity_but_not_in_metrics_or_status(node: RestNode) -> None:
    node.service.status_report = dict(LEADER_STATUS)
    send(node, "PUT", "/v1/kv/hidden/k", 1, create_accounts(node).headers["everywhere"])
    for path, is_shown in (("/v1/activity", True), ("/metrics", False), ("/v1/status", False)):
        reply = send(node, "GET", path)
        assert reply.status == 200
        assert (b"hidden" in reply.body) == (b"everywhere" in reply.body) == is_shown


@pytest.mark.mostly_slow
@pytest.mark.parametrize("token", [None, ROOT_TOKEN])
@pytest.mark.usefixtures("zero_slow_threshold")
def test_request_forwarded_to_another_group_is_counted_only_on_node_client_contacted(
    loop: MemoryLoop, token: str | None
) -> None:
    with closing(GroupPair(loop, token)) as groups:
        groups.move("g2")
        loop.skip(70)
        assert groups.request(groups.home, "PUT", f"/v1/kv/{KEY}", b"v").status == 201
        activity = json.loads(groups.request(groups.other, "GET", "/v1/activity").body)
        assert (activity["prefixes"][KEY], activity["nodes"]["g1/n1"], activity["warnings"]) == (1, 1, [])
        assert [entry["node"] for entry in activity["slow"] if entry["key"] == KEY] == ["g1/n1"]

        groups.other.close()
        activity = json.loads(groups.request(groups.home, "GET", "/v1/activity").body)
        assert activity["prefixes"][KEY] == 1
        assert [
            f"{groups.other.url} of group g2 are missing" in warning for warning in activity["warnings"]
        ] == [True]


@pytest.mark.slow
async def test_sampling_finds_busiest_prefix_and_client_with_bounded_memory(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(request_stats, "perf_counter", asyncio.get_running_loop().time)
    stats = RequestStats("n1", NodeMetrics(), ())
    sampled_count = 0
    for number in range(120_000):
        # The flood begins late, and has a regular pattern.
        if number >= 40_000 and number % 4 == 0:
            sampled_count += finish_request(stats, b"flood/%d/k" % number, "10.0.0.7")
        else:
            sampled_count += finish_request(stats, b"%d/%s/" % (number, b"\xff" * 500), f"noise {number}")
    assert sampled_count < 2_000
    assert stats.count_recent_requests() == pytest.approx(120_000, rel=0.01)
    for kind, name in (("prefixes", "flood/"), ("clients", "10.0.0.7")):
        assert next(iter(stats.get_top_counts(kind).items())) == (name, pytest.approx(20_000, rel=0.25))
    for kind in DIMENSIONS:
        assert all(len(slot.counts_by_dimension[kind]) <= 200 for slot in stats._buckets)
        assert max(map(len, stats.get_top_counts(kind))) <= 128
    await asyncio.sleep(50)
    assert stats.count_recent_requests()
    await asyncio.sleep(11)
    assert (stats.count_recent_requests(), stats.get_top_counts("prefixes")) == (0, {})

    # After the flood, every request is sampled again, with a weight of 1.
    for _ in range(3):
        finish_request(stats, b"quiet/k")
    assert stats.get_top_counts("prefixes") == {"quiet/": 3}


async def test_slow_request_log_bypasses_sampling_but_is_rate_limited_and_bounded() -> None:
    stats = RequestStats("n1", NodeMetrics(), ())
    for _ in range(10_000):
        finish_request(stats, b"fast")
    for age_s in [1000] * 50 + [9000]:
        finish_request(
            stats, b"%d" % age_s, record=AuditRecord("", "", "", started_at_s=perf_counter() - age_s)
        )
    assert [entry.key for entry in stats.slow_requests] == ["1000"] * 5 + ["9000"]
    for _ in range(2 * MAX_SLOW_REQUESTS):
        await asyncio.sleep(1)
        finish_request(stats, b"k", record=AuditRecord("", "", "", started_at_s=perf_counter() - 1))
    assert len(stats.slow_requests) == MAX_SLOW_REQUESTS


async def test_slow_request_duration_is_split_into_login_commit_and_busy_phases(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(request_stats, "perf_counter", lambda: 11.0)
    histograms = NodeMetrics()
    histograms.loop_stalls += [(1.0, 2.0), (10.2, 10.4)]
    stats = RequestStats("n1", histograms, ())
    finish_request(
        stats, b"k", record=AuditRecord("", "", "", started_at_s=10.0, phase_end_times=(("login", 10.25),))
    )
    assert stats.slow_requests[0].phases_ms == {"commit": 600, "busy": 200, "login": 200}
