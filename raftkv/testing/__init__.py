"""For tests of programs that use raftkv: ``simulate`` runs them with faults in virtual time, and
``LocalCluster`` is a cluster of real processes. ``plugin`` has fixtures and options for pytest.

Every run of pytest loads the plugin if raftkv is installed, so slow imports wait until they are needed.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from raftkv.sim.programs.host import NotSimulated
    from raftkv.sim.programs.services import ServiceError
    from raftkv.sim.programs.sim import Sim
    from raftkv.testing.cluster import LocalCluster
    from raftkv.testing.simulation import SimulationFailed, simulate

__all__ = ["LocalCluster", "NotSimulated", "ServiceError", "Sim", "SimulationFailed", "simulate"]

_MODULES = {
    "LocalCluster": "testing.cluster",
    "NotSimulated": "sim.programs.host",
    "ServiceError": "sim.programs.services",
    "Sim": "sim.programs.sim",
    "SimulationFailed": "testing.simulation",
    "simulate": "testing.simulation",
}


def __getattr__(name: str) -> Any:
    if name not in _MODULES:
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"raftkv.{_MODULES[name]}"), name)
