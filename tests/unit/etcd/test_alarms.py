"""etcd's alarms, and the health that they affect."""

from __future__ import annotations

from raftkv.state_machine.commands import steps
from raftkv.state_machine.engine.sharding.moves import execute_sharding_step
from tests.support.api.node import RestNode
from tests.support.etcd.servers import Server


def test_sharding_ends_alarms(node: RestNode, gateway: Server) -> None:
    """They couldn't be disarmed without etcd's API."""
    gateway.call("maintenance/alarm", action="ACTIVATE", alarm="CORRUPT")
    assert not gateway.is_healthy()
    execute_sharding_step(node.service.machine, "its id", steps.BeginSharding("g1", []))
    assert gateway.is_healthy()
