"""What a comparison with a healthy etcd can't show: failures, limits, and one store for both APIs."""

from __future__ import annotations

import json

import grpc
import pytest

from raftkv.errors import NoQuorum, Outcome, RaftkvError, ShuttingDown, TimedOut
from raftkv.etcd.formats.messages import DESCRIPTOR_POOL
from raftkv.state_machine.commands import steps
from tests.support.api.node import RestNode
from tests.support.etcd.grpc_client import METHODS, Grpc, fails
from tests.support.etcd.servers import Server
from tests.support.state_machine.encoded import encode_put, encode_step
from tests.support.waiting import DEADLINE_S

ALL = {"key": b"\0", "range_end": b"\0"}
WATCH = {"create_request": ALL}


def fill(node: RestNode, keys: int, value: bytes = b"v") -> None:
    node.store.apply_writes([(b"%06d" % at, value, None) for at in range(keys)])


def test_every_method_has_a_handler(rpc: Grpc) -> None:
    files = [
        DESCRIPTOR_POOL.FindFileByName(f"{name}.proto")
        for name in ("store", "administration", "locks", "elections")
    ]
    services = [service for file in files for service in file.services_by_name.values()]
    assert {method.name for service in services for method in service.methods} == set(METHODS)
    with fails("UNIMPLEMENTED", "unknown method Rename for service etcdserverpb.KV"):
        rpc.channel.unary_unary("/etcdserverpb.KV/Rename")(b"")


@pytest.mark.parametrize("chosen", [0, -5])
def test_one_store(node: RestNode, gateway: Server, rpc: Grpc, chosen: int) -> None:
    events = rpc.stream("Watch", WATCH)
    assert next(events).created
    lease = rpc("LeaseGrant", TTL=10, ID=chosen).ID
    assert lease == chosen or (lease > 1 << 53 and lease % (1 << 32) >= 1 << 30)
    assert gateway.call("/v1/locks/job", lease=lease)["lease"] == lease  # a reserved key, which stays hidden
    put = json.loads(gateway.send(f"/v1/kv/k?lease={lease}", "rest", "PUT")[1])
    (found,) = rpc("Range", **ALL).kvs
    assert (found.value, found.mod_revision, found.lease) == (b"rest", put["revision"], lease)
    assert [each.kv for each in next(events).events] == [found]
    assert rpc("LeaseTimeToLive", ID=lease, keys=True).keys == [b"k"]
    assert str(lease) in gateway.send("/v1/leases", method="GET")[1]
    rpc("Put", key=b"k", value=b"grpc", ignore_lease=True)
    assert gateway.send("/v1/kv/k", method="GET") == (200, "grpc")
    assert gateway.call("/v1/leases", ttl=1)["lease"] == 1
    assert rpc("DeleteRange", **ALL).deleted == len(node.store) == 1


@pytest.mark.parametrize(
    ("error", "text", "code"),
    [
        (ShuttingDown(""), "there is no connection available", 14),
        (NoQuorum(""), "there is no connection available", 14),
        (ShuttingDown("", outcome=Outcome.UNKNOWN), "etcdserver: server stopped", 2),
        (TimedOut("", outcome=Outcome.UNKNOWN), "etcdserver: request timed out", 2),
    ],
)
def test_only_unapplied_writes_are_repeated(
    node: RestNode, rpc: Grpc, error: RaftkvError, text: str, code: int
) -> None:
    node.service.propose_error = error
    with fails("UNAVAILABLE", text):
        rpc("Put", key=b"k")
    with Server(node.port).open("kv/put", {"key": b"k"}) as response:
        assert (response.status, response.headers["Connection"], json.load(response)["code"]) == (
            503,
            "close",
            code,
        )


def test_only_streams_that_ask_for_a_leader_end_without_one(node: RestNode, rpc: Grpc) -> None:
    patient = rpc.stream("Watch", WATCH)
    rpc.metadata["hasleader"] = "true"
    strict = rpc.stream("Watch", WATCH)
    assert next(patient).created == next(strict).created
    node.service.staleness = 4_000
    with fails("UNAVAILABLE", "etcdserver: no leader"):
        next(strict)
    node.service.staleness = 0
    rpc("Put", key=b"k")
    assert next(patient).events


def test_a_stopping_node_ends_streams_and_leaves_queues(node: RestNode, gateway: Server, rpc: Grpc) -> None:
    rpc("Lock", name=b"job")
    without_lease = rpc.stream("Lock", {"name": b"job"})
    waiter = rpc.stream("Lock", {"name": b"job", "lease": rpc("LeaseGrant").ID})
    events = rpc.stream("Watch", {"create_request": {"key": b"k"}})
    next(events)
    node.wait(lambda: len(node.store) == 3)
    with gateway.open("watch", WATCH) as response:
        node.drain(DEADLINE_S).result()
        assert json.loads(response.readlines()[-1])["error"]["grpc_code"] == 14
    for each in (waiter, without_lease, events):
        with fails("UNAVAILABLE", ""):
            next(each)
    assert len(node.store) == 1


def test_a_failing_node_ends_calls_so_that_clients_use_another(node: RestNode, rpc: Grpc) -> None:
    """It closes without notice, as when its disk fails."""
    rpc("Lock", name=b"job")
    waiter = rpc.stream("Lock", {"name": b"job"})
    events = rpc.stream("Watch", {"create_request": {"key": b"k"}})
    next(events)
    node.wait(lambda: len(node.store) == 2)
    node.close()
    for each in (waiter, events):
        with fails("UNAVAILABLE", ""):
            next(each)


def test_waiting_for_a_lock(node: RestNode, rpc: Grpc) -> None:
    calls = []
    for lease in range(1, 5):
        rpc("LeaseGrant", ID=lease, TTL=100)
        calls.append(rpc.stream("Campaign", {"name": b"job", "lease": lease}))
        node.wait(lambda: len(node.store) == len(calls))
    leaders = rpc.stream("Observe", {"name": b"job"})
    assert next(leaders).kv.key == next(calls[0]).leader.key == b"job/1"
    calls[2].cancel()
    rpc("LeaseRevoke", ID=2)
    with fails("UNKNOWN", "session is expired"):
        next(calls[1])
    node.wait(lambda: len(node.store) == 2)
    released = rpc("Unlock", key=b"job/1").header.revision
    assert next(calls[3]).header.revision == released
    assert next(leaders).kv.key == b"job/4"


def test_progress_never_overtakes_events(node: RestNode, rpc: Grpc) -> None:
    fill(node, 5_000)
    request = {"create_request": ALL | {"start_revision": 1, "progress_notify": True}}
    stream = rpc.stream("Watch", request, {"progress_request": {}})
    revisions = []
    while (message := next(stream)).watch_id != -1:
        assert len(message.events) <= 1_000
        revisions += [each.kv.mod_revision for each in message.events]
    assert revisions == list(range(2, message.header.revision + 1))


def test_fragments(node: RestNode, rpc: Grpc) -> None:
    fill(node, 3, bytes(1 << 20))
    request = ALL | {"start_revision": rpc("DeleteRange", **ALL).header.revision, "prev_kv": True}
    for fragment, expected in ((True, [(1, True), (1, True), (1, False)]), (False, [(3, False)])):
        stream = rpc.stream("Watch", {"create_request": request | {"fragment": fragment}})
        next(stream)
        assert [
            (len(each.events), each.fragment) for _, each in zip(expected, stream, strict=False)
        ] == expected


def test_large_ranges(node: RestNode, gateway: Server, rpc: Grpc) -> None:
    fill(node, keys := 3_500)
    newest_first = {"request_range": ALL | {"sort_target": "MOD", "sort_order": "DESCEND"}}
    found = rpc("Txn", success=[newest_first]).responses[0].response_range
    assert [int(each.key) for each in found.kvs] == list(reversed(range(keys)))
    assert len(gateway.call("kv/range", **ALL)["kvs"]) == keys
    deleted = rpc("DeleteRange", **ALL)
    assert (deleted.deleted, deleted.header.revision) == (keys, found.header.revision + 1)


def test_requests_are_limited(rpc: Grpc) -> None:
    with fails("RESOURCE_EXHAUSTED", "larger than max"):
        rpc("Put", key=b"k", value=bytes(3 << 20))


def test_the_quota_raises_an_alarm(node: RestNode, rpc: Grpc) -> None:
    node.service.database.quota.limit_bytes = 100
    for size_bytes in (200, 1):
        with fails("RESOURCE_EXHAUSTED", "database space exceeded"):
            rpc("Put", key=b"k", value=bytes(size_bytes))
    (alarm,) = rpc("Alarm").alarms
    rpc("Alarm", action="DEACTIVATE", memberID=alarm.memberID, alarm=alarm.alarm)
    rpc("Put", key=b"k")


def test_sharded_stores_are_rejected(node: RestNode, gateway: Server, rpc: Grpc) -> None:
    begin = encode_step("home", steps.BeginSharding, "g1", [])
    lease = rpc("LeaseGrant").ID
    with pytest.raises(RaftkvError, match="have leases here"):
        node.run(node.service.propose(begin))
    rpc("LeaseRevoke", ID=lease)
    node.run(node.service.propose(begin))
    with fails("FAILED_PRECONDITION", "needs a store with one group"):
        rpc("Put", key=b"k")
    assert "one group" in gateway.call("kv/range", key=b"k")["message"]


def test_an_invalid_authority_is_accepted(node: RestNode, rpc: Grpc) -> None:
    options = [("grpc.default_authority", "http://127.0.0.1:2379")]
    with grpc.insecure_channel(f"127.0.0.1:{node.port}", options) as rpc.channel:
        assert [rpc("Put", key=b"k", value=bytes(size)).header.revision for size in (1, 99_000, 1)] == [
            2,
            3,
            4,
        ]


def test_a_late_cancellation_releases_no_lock(node: RestNode, rpc: Grpc) -> None:
    """The client has got the lock through another node, while this one was behind."""
    first = rpc("Lock", name=b"job").key
    waiter = rpc.stream("Lock", {"name": b"job", "lease": rpc("LeaseGrant", TTL=100).ID})
    node.wait(lambda: len(node.service.hub) > 0)
    node.store.delete(first)
    commands = len(node.service.commands)
    waiter.cancel()
    node.wait(lambda: len(node.service.commands) > commands)
    assert len(node.store) == 1


def test_a_header_is_not_ahead_of_a_short_message(node: RestNode, rpc: Grpc) -> None:
    fill(node, 100, bytes(40_000))
    stream = rpc.stream("Watch", {"create_request": ALL | {"start_revision": 1}})
    _ = next(stream)
    message = next(stream)
    assert message.header.revision == message.events[-1].kv.mod_revision < node.store.revision


@pytest.mark.parametrize("node", [{"max_watch_stall_ms": 50}], indirect=True)
def test_an_unread_watch_ends_alone(node: RestNode, rpc: Grpc) -> None:
    """... if there is no memory to pause it."""
    node.budget.max_paused_stream_bytes = 0
    other, unread = (rpc.stream("Watch", {"create_request": keys}) for keys in ({"key": b"k"}, ALL))
    assert next(other).created == next(unread).created
    for number in range(40):
        node.run(node.service.propose(encode_put(b"%d" % number, bytes(1 << 20))))
    node.wait(lambda: len(node.service.hub) == 1)
    with fails("INTERNAL", ""):
        list(unread)
    rpc("Put", key=b"k")
    assert next(other).events
    assert len(rpc("DeleteRange", **ALL, prev_kv=True).prev_kvs) == 41


def test_the_key_of_a_watch_is_limited(rpc: Grpc) -> None:
    assert (
        "--max-key-bytes" in next(rpc.stream("Watch", {"create_request": {"key": b"k" * 65}})).cancel_reason
    )
