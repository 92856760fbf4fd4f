"""Tests for the effect of etcd alarms on the health check."""

from raftkv.state_machine.commands import steps
from raftkv.state_machine.engine.sharding.moves import execute_sharding_step
from tests.support.api.node import RestNode
from tests.support.etcd.servers import GatewayClient


def test_alarm_stops_failing_health_check_once_store_is_sharded(
    node: RestNode, gateway: GatewayClient
) -> None:
    """A sharded store has no etcd API with which to disarm the alarm."""
    gateway.call("maintenance/alarm", action="ACTIVATE", alarm="CORRUPT")
    assert not gateway.is_healthy()
    execute_sharding_step(node.service.machine, "its id", steps.BeginSharding("g1", []))
    assert gateway.is_healthy()
