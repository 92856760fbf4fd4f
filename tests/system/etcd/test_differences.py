"""Differences from etcd. tests/unit/etcd/test_differences.py has the tests of each row in the guide."""

from __future__ import annotations

import json
import re
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from urllib.parse import quote

import pytest

from raftkv.config import MAX_KEY_BYTES
from raftkv.state_machine.commands.commands import TrimHistory, encode
from tests.support.api.node import RestNode
from tests.support.etcd.grpc_client import Grpc, fails
from tests.support.etcd.servers import Server
from tests.support.loop_thread import LoopThread

ALL = {"key": b"\0", "range_end": b"\0"}


def test_what_needs_the_history_in_memory(tmp_path: Path) -> None:
    with (
        closing(LoopThread()) as thread,
        closing(RestNode(thread, archive=tmp_path / "archive")) as node,
        (rpc := Grpc(node.port)).channel,
    ):
        old = {"key": b"k", "revision": rpc("Put", key=b"k", value=b"old").header.revision}
        node.run(node.service.propose(encode(TrimHistory(rpc("Put", key=b"k").header.revision))))
        (read,) = rpc("Txn", success=[{"request_range": old}]).responses
        assert read.response_range.kvs[0].value == b"old"
        with fails("OUT_OF_RANGE", "compacted"):
            rpc("Txn", success=[{"request_range": old}, {"request_put": {"key": b"other"}}])
        with fails("OUT_OF_RANGE", "compacted"):
            rpc("HashKV", revision=old["revision"])


def test_a_revision_changes_a_key_once(rpc: Grpc) -> None:
    put = {"request_put": {"key": b"k"}}
    delete = {"request_delete_range": {"key": b"k"}}
    nested = [{"request_txn": {"success": [each]}} for each in (put, delete)]
    for operations in ([{"request_delete_range": ALL}, put], nested):
        with fails("INVALID_ARGUMENT", "duplicate key"):
            rpc("Txn", success=operations)


@pytest.mark.parametrize("node", [{"max_key_bytes": MAX_KEY_BYTES}], indirect=True)
def test_the_longest_key_fits_into_a_url(gateway: Server, rpc: Grpc) -> None:
    key = b"\xff" * MAX_KEY_BYTES
    rpc("Put", key=key, value=b"v")
    assert gateway.send(f"/v1/kv/{quote(key)}", method="GET") == (200, "v")


def test_a_quiet_watch_reports_progress_with_each_heartbeat(node: RestNode, rpc: Grpc) -> None:
    stream = rpc.stream("Watch", {"create_request": {"key": b"k", "progress_notify": True}})
    assert next(stream).created
    for _ in range(2):
        revision = rpc("Put", key=b"other").header.revision
        node.loop.call(node.service.hub.wake_all_with_heartbeat)
        assert next(stream).header.revision == revision


def test_the_cluster_names_a_new_member(node: RestNode, rpc: Grpc) -> None:
    rpc("MemberAdd", peerURLs=["http://127.0.0.1:9004"])
    ((change, _),) = node.service.changes
    assert re.fullmatch("n[0-9a-f]{8}", change.node)


@pytest.mark.parametrize("header", [{"Origin": "https://example.com"}, {"Host": "example.com"}])
def test_web_pages_cannot_write(node: RestNode, header: dict[str, str]) -> None:
    with closing(HTTPConnection("127.0.0.1", node.port)) as client:
        client.request("POST", "/v3/kv/put", '{"key": "aw=="}', header | {"Content-Type": "application/json"})
        assert "--allow-" in json.load(client.getresponse())["message"]
    assert not len(node.store)


def test_what_is_not_served(gateway: Server, rpc: Grpc) -> None:
    assert gateway.send("/v2/keys", method="GET")[0] == 404
    with fails("UNIMPLEMENTED", "Downgrade"):
        rpc.channel.unary_unary("/etcdserverpb.Maintenance/Downgrade")(b"")


def test_an_alarm_stops_only_etcds_api(gateway: Server, rpc: Grpc) -> None:
    rpc("Alarm", action="ACTIVATE", alarm="NOSPACE")
    with fails("RESOURCE_EXHAUSTED", "space exceeded"):
        rpc("Put", key=b"k")
    assert gateway.send("/v1/kv/k", "v", "PUT")[0] == 201


def test_locks_of_rest_are_separate_and_take_revisions(gateway: Server, rpc: Grpc) -> None:
    stream = rpc.stream("Watch", {"create_request": ALL})
    assert next(stream).header.revision == 1
    assert gateway.send("/v1/locks/job", {"ttl": 600})[0] < 300
    key = rpc("Lock", name=b"job").key
    assert [(each.kv.key, each.kv.mod_revision) for each in next(stream).events] == [(key, 3)]


def test_a_role_has_each_range_once(rpc: Grpc) -> None:
    rpc("RoleAdd", name="r")
    rpc("RoleGrantPermission", name="r", perm={"key": b"k"})
    rpc("RoleGrantPermission", name="r", perm={"permType": 1, "key": b"k", "range_end": b"k\0"})
    assert [(each.permType, each.range_end) for each in rpc("RoleGet", role="r").perm] == [(1, b"")]


def test_requests_that_change_nothing(rpc: Grpc) -> None:
    rpc("LeaseGrant", ID=1, TTL=60)
    for value in (b"first", b"second"):
        rpc("Compact", revision=0)
        revision = rpc("Campaign", name=b"e", lease=1, value=value).header.revision
        assert revision == rpc("Range", key=b"k").header.revision


def test_an_invalid_unlock(rpc: Grpc) -> None:
    with fails("INVALID_ARGUMENT", "key is not provided"):
        rpc("Unlock")
