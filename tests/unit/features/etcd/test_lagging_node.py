"""Tests for the etcd API on a node that learns during a call that the store is sharded."""

import pytest

from raftkv.state_machine.commands import steps
from raftkv.state_machine.engine.sharding.moves import execute_sharding_step
from tests.support.api.node import RestNode
from tests.support.etcd.servers import GatewayClient


@pytest.mark.parametrize("path", ["lease/leases", "lease/timetolive", "auth/user/delete"])
def test_call_is_rejected_if_read_barrier_reveals_sharded_store(
    node: RestNode, gateway: GatewayClient, monkeypatch: pytest.MonkeyPatch, path: str
) -> None:
    async def catch_up(deadline: float) -> None:
        execute_sharding_step(node.service.machine, "its id", steps.BeginSharding("g1", []))

    monkeypatch.setattr(node.service, "read_barrier", catch_up)
    assert "shard" in gateway.call(path).get("message", "")
