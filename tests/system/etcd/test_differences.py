"""Tests for documented differences from etcd.

tests/unit/features/etcd/test_differences.py maps each row in the guide to its tests.
"""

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
from tests.support.etcd.grpc_client import GrpcClient, raises_rpc_error
from tests.support.etcd.servers import GatewayClient
from tests.support.loop_thread import LoopThread

ALL = {"key": b"\0", "range_end": b"\0"}


def test_archived_revision_is_readable_but_compacted_for_write_txn_and_hashkv(tmp_path: Path) -> None:
    with (
        closing(LoopThread()) as thread,
        closing(RestNode(thread, archive=tmp_path / "archive")) as node,
        (rpc := GrpcClient(node.port)).channel,
    ):
        old = {"key": b"k", "revision": rpc("Put", key=b"k", value=b"old").header.revision}
        node.run(node.service.propose(encode(TrimHistory(rpc("Put", key=b"k").header.revision))))
        (read,) = rpc("Txn", success=[{"request_range": old}]).responses
        assert read.response_range.kvs[0].value == b"old"
        with raises_rpc_error("OUT_OF_RANGE", "compacted"):
            rpc("Txn", success=[{"request_range": old}, {"request_put": {"key": b"other"}}])
        with raises_rpc_error("OUT_OF_RANGE", "compacted"):
            rpc("HashKV", revision=old["revision"])


def test_txn_that_puts_and_deletes_same_key_is_rejected(rpc: GrpcClient) -> None:
    put = {"request_put": {"key": b"k"}}
    delete = {"request_delete_range": {"key": b"k"}}
    nested = [{"request_txn": {"success": [operation]}} for operation in (put, delete)]
    for operations in ([{"request_delete_range": ALL}, put], nested):
        with raises_rpc_error("INVALID_ARGUMENT", "duplicate key"):
            rpc("Txn", success=operations)


@pytest.mark.parametrize("node", [{"max_key_bytes": MAX_KEY_BYTES}], indirect=True)
def test_maximum_length_key_is_readable_through_rest_url(gateway: GatewayClient, rpc: GrpcClient) -> None:
    key = b"\xff" * MAX_KEY_BYTES
    rpc("Put", key=key, value=b"v")
    assert gateway.send(f"/v1/kv/{quote(key)}", method="GET") == (200, "v")


def test_idle_watch_reports_progress_on_each_heartbeat(node: RestNode, rpc: GrpcClient) -> None:
    stream = rpc.stream("Watch", {"create_request": {"key": b"k", "progress_notify": True}})
    assert next(stream).created
    for _ in range(2):
        revision = rpc("Put", key=b"other").header.revision
        node.loop.call(node.service.hub.wake_all_with_heartbeat)
        assert next(stream).header.revision == revision


def test_member_add_generates_node_id(node: RestNode, rpc: GrpcClient) -> None:
    rpc("MemberAdd", peerURLs=["http://127.0.0.1:9004"])
    ((change, _),) = node.service.changes
    assert re.fullmatch("n[0-9a-f]{8}", change.node)


@pytest.mark.parametrize("header", [{"Origin": "https://example.com"}, {"Host": "example.com"}])
def test_gateway_rejects_write_with_foreign_origin_or_host_header(
    node: RestNode, header: dict[str, str]
) -> None:
    with closing(HTTPConnection("127.0.0.1", node.port)) as client:
        client.request("POST", "/v3/kv/put", '{"key": "aw=="}', header | {"Content-Type": "application/json"})
        assert "--allow-" in json.load(client.getresponse())["message"]
    assert not len(node.store)


def test_v2_api_and_downgrade_are_not_served(gateway: GatewayClient, rpc: GrpcClient) -> None:
    assert gateway.send("/v2/keys", method="GET")[0] == 404
    with raises_rpc_error("UNIMPLEMENTED", "Downgrade"):
        rpc.channel.unary_unary("/etcdserverpb.Maintenance/Downgrade")(b"")


def test_nospace_alarm_blocks_etcd_puts_but_not_rest_puts(gateway: GatewayClient, rpc: GrpcClient) -> None:
    rpc("Alarm", action="ACTIVATE", alarm="NOSPACE")
    with raises_rpc_error("RESOURCE_EXHAUSTED", "space exceeded"):
        rpc("Put", key=b"k")
    assert gateway.send("/v1/kv/k", "v", "PUT")[0] == 201


def test_rest_lock_is_invisible_to_etcd_api_but_consumes_revision(
    gateway: GatewayClient, rpc: GrpcClient
) -> None:
    stream = rpc.stream("Watch", {"create_request": ALL})
    assert next(stream).header.revision == 1
    assert gateway.send("/v1/locks/job", {"ttl": 600})[0] < 300
    key = rpc("Lock", name=b"job").key
    assert [(event.kv.key, event.kv.mod_revision) for event in next(stream).events] == [(key, 3)]


def test_granting_equivalent_range_replaces_existing_permission(rpc: GrpcClient) -> None:
    rpc("RoleAdd", name="r")
    rpc("RoleGrantPermission", name="r", perm={"key": b"k"})
    rpc("RoleGrantPermission", name="r", perm={"permType": 1, "key": b"k", "range_end": b"k\0"})
    assert [(permission.permType, permission.range_end) for permission in rpc("RoleGet", role="r").perm] == [
        (1, b"")
    ]


def test_repeated_compact_at_zero_succeeds_and_campaign_returns_current_revision(rpc: GrpcClient) -> None:
    rpc("LeaseGrant", ID=1, TTL=60)
    for value in (b"first", b"second"):
        rpc("Compact", revision=0)
        revision = rpc("Campaign", name=b"e", lease=1, value=value).header.revision
        assert revision == rpc("Range", key=b"k").header.revision


def test_unlock_without_key_fails_with_invalid_argument(rpc: GrpcClient) -> None:
    with raises_rpc_error("INVALID_ARGUMENT", "key is not provided"):
        rpc("Unlock")
