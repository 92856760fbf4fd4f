"""What programs expect of a current etcd besides its store: its version, and compression."""

from __future__ import annotations

import json

from tests.api.node import RestNode
from tests.etcd.grpc_client import Grpc
from tests.etcd.servers import Server


def test_the_version_and_the_fields_of_3_6(node: RestNode, gateway: Server, rpc: Grpc) -> None:
    versions = json.loads(gateway.send("/version", method="GET")[1])
    assert versions == {"etcdserver": "3.6.14", "etcdcluster": "3.6.0", "storage": "3.6.0"}
    status = rpc("Status")
    assert (status.version, status.storageVersion, status.dbSizeQuota) == ("3.6.14", "3.6.0", 2**63 - 1)
    assert status.HasField("downgradeInfo")
    node.service.database.quota.limit_bytes = 5000
    status = gateway.call("maintenance/status")
    assert (status["dbSizeQuota"], status["downgradeInfo"]) == ("5000", {})
    revisions = [rpc("Put", key=b"k").header.revision for _ in range(2)]
    assert [rpc("HashKV", revision=each).hash_revision for each in (revisions[0], 0)] == revisions
    assert {each.version for each in rpc.stream("Snapshot", {})} == {"3.6.0"}
