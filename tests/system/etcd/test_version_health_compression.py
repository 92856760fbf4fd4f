"""Tests for the etcd API's version reporting, gRPC health checks and compression."""

import json
from typing import Any

import grpc
import pytest

from raftkv.errors import NoQuorum
from raftkv.state_machine.commands import steps
from raftkv.state_machine.engine.sharding.moves import execute_sharding_step
from tests.support.api.node import RestNode
from tests.support.etcd.grpc_client import GrpcClient, raises_rpc_error
from tests.support.etcd.servers import GatewayClient
from tools.harness.waiting import DEADLINE_S


def test_responses_report_etcd_3_6_version_and_include_3_6_fields(
    node: RestNode, gateway: GatewayClient, rpc: GrpcClient
) -> None:
    versions = json.loads(gateway.send("/version", method="GET")[1])
    assert versions == {"etcdserver": "3.6.14", "etcdcluster": "3.6.0", "storage": "3.6.0"}
    status = rpc("Status")
    assert (status.version, status.storageVersion, status.dbSizeQuota) == ("3.6.14", "3.6.0", 2**63 - 1)
    assert status.HasField("downgradeInfo")
    node.service.database.quota.limit_bytes = 5000
    status = gateway.call("maintenance/status")
    assert (status["dbSizeQuota"], status["downgradeInfo"]) == ("5000", {})
    revisions = [rpc("Put", key=b"k").header.revision for _ in range(2)]
    assert [rpc("HashKV", revision=revision).hash_revision for revision in (revisions[0], 0)] == revisions
    assert {chunk.version for chunk in rpc.stream("Snapshot", {})} == {"3.6.0"}


# -- health checks -----------------------------------------------------------------------------------------

SERVING = b"\x08\x01"
NOT_SERVING = b"\x08\x02"
SERVICE_UNKNOWN = b"\x08\x03"
OTHER_SERVICE = b"\x0a\x01x"


def health(rpc: GrpcClient, name: str, request: bytes = b"") -> Any:
    return rpc.channel.unary_stream(f"/grpc.health.v1.Health/{name}")(request, timeout=DEADLINE_S)


def test_health_check_reports_serving_until_shutdown_despite_auth_sharding_and_quorum_loss(
    node: RestNode, rpc: GrpcClient
) -> None:
    rpc("UserAdd", name="root", options={"no_password": True})
    rpc("UserGrantRole", user="root", role="root")
    rpc("AuthEnable")
    execute_sharding_step(node.service.machine, "its id", steps.BeginSharding("g1", []))
    node.service.barrier_error = NoQuorum("there is none")
    assert list(health(rpc, "Check")) == [SERVING]
    with raises_rpc_error("NOT_FOUND", "unknown service"):
        next(health(rpc, "Check", OTHER_SERVICE))
    assert next(health(rpc, "Watch", OTHER_SERVICE)) == SERVICE_UNKNOWN
    node.service.stopping = True
    assert list(health(rpc, "Check")) == [NOT_SERVING]


def test_health_check_of_a_fenced_node_reports_not_serving(node: RestNode, rpc: GrpcClient) -> None:
    node.service.fence_reason = "its cluster was replaced"
    assert list(health(rpc, "Check")) == [NOT_SERVING]


@pytest.mark.parametrize("node", [{"max_connections": 10}], indirect=True)
def test_health_watches_are_limited_in_number_and_closed_on_shutdown(node: RestNode, rpc: GrpcClient) -> None:
    first = health(rpc, "Watch")
    assert next(first) == SERVING
    with raises_rpc_error("UNIMPLEMENTED", "too many"):
        next(health(rpc, "Watch"))
    first.cancel()
    node.wait(lambda: node.is_idle)
    second = health(rpc, "Watch")
    assert next(second) == SERVING
    draining = node.drain(DEADLINE_S)
    assert next(second) == NOT_SERVING
    with raises_rpc_error("UNAVAILABLE", "server stopped"):
        next(second)
    draining.result(DEADLINE_S)


# -- gzip --------------------------------------------------------------------------------------------------


def test_gzip_requests_are_accepted_and_limited_by_decompressed_size(node: RestNode, rpc: GrpcClient) -> None:
    key = b"k" * 60
    value = bytes(1 << 20)
    with grpc.insecure_channel(f"127.0.0.1:{node.port}", compression=grpc.Compression.Gzip) as rpc.channel:
        events = rpc.stream("Watch", {"create_request": {"key": key}})
        assert next(events).created
        rpc("Put", key=key, value=value)
        assert next(events).events[0].kv.value == value
        assert rpc("Range", key=b"x").count == 0  # grpcio doesn't compress so short a message
        with raises_rpc_error("INVALID_ARGUMENT", "request is too large"):
            rpc("Put", key=key, value=bytes(1_600_000))
