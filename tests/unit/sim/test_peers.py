"""Tests for the simulated peer transport."""

import pytest

from raftkv.consensus.types import Incarnation
from raftkv.sim.run import Simulation


@pytest.mark.slow
def test_peer_dropped_for_wrong_incarnation_reconnects_once_allowed_again() -> None:
    sim = Simulation(next(seed for seed in range(100) if is_quiet(Simulation(seed))))
    for server in sim.servers.values():
        server.start()
    sim.network.is_reliable = True
    sim.world.run(5_000.0)
    one, other = list(sim.servers.values())[:2]
    assert one.peer_transport is not None
    addresses = {name: f"{name}:1" for name in sim.servers if name != one.name}
    one.peer_transport.set_peers(addresses, incarnations={other.name: Incarnation("another disk", 9, "id")})
    links = {view.node: view.connected for view in one.peer_transport.get_peer_views()}
    assert not links[other.name]
    one.peer_transport.set_peers(addresses)
    sim.world.run(10_000.0)
    assert all(view.connected for view in one.peer_transport.get_peer_views())
    sim.close()


def is_quiet(sim: Simulation) -> bool:
    """Return whether the plan has three nodes, no spares and no bootstrap phase."""
    return sim.plan.size == 3 and not sim.plan.spare_count and not sim.plan.bootstrap_window_ms
